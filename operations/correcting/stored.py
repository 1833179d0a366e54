"""Reads the selected outcomes from the lake, each with all its versions."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final, Literal, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration, Instant
from contracts.flags import Contract
from contracts.wire.columns import TIMESTAMP
from contracts.wire.markers import CORRECTED_MARKER, DELETED_MARKER, VERSION_MARKER
from contracts.wire.positions import Position
from operations.correcting.changes import OutcomeFields
from operations.correcting.selection import OutcomeSelection
from pipeline.join.stored_values import to_records
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import (
    Booleans,
    DictionaryColumn,
    Integers,
    expand_ranges,
    is_run_start,
    map_lookup,
    to_microseconds,
)
from sinks.formats.positions import POSITION_COLUMNS
from sinks.snapshot import longest_window_of
from sinks.storage import open_storage
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set
from unit_metrics.kernel.corrections import Corrected, Versions, has_own_time, hash_subjects, read_marker
from unit_metrics.kernel.duplicates import COPY_KEY_SQL, Copies, rank_versions, read_positions
from unit_metrics.lake.connection import translated_errors
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.lake.templates import UNIT_EVENT_KEY
from unit_metrics.views import connect

Obstacle = Literal["own_time", "no_id", "old_format", "attribute"]
"""Why a stored outcome cannot be corrected."""

NO_VERSION: Final = -1.0

_VERSIONS_QUERY: Final = (
    Path(__file__)
    .with_name("versions.sql")
    .read_text(encoding="utf-8")
    .format(copy_key=COPY_KEY_SQL, unit_event_key=UNIT_EVENT_KEY)
)
_VERSION_STEP: Final = 0.001


class StoredVersion(NamedTuple):
    """A record of an outcome."""

    position: Position
    version: float
    fields: OutcomeFields
    """With the outcome's time, and without the version."""
    is_from_command: bool
    """Whether `evidence correct` has published it."""


class StoredOutcome(NamedTuple):
    """An outcome under one flag."""

    records: Sequence[StoredVersion]
    """By version. The last record counts."""
    obstacle: Obstacle | None = None


def next_version(version: float) -> float:
    """Return the version that corrects a version. It is only slightly higher, so a service's next version beats it."""
    step = round(max(version, 0) + _VERSION_STEP, 9)
    return step if step > version else float(np.nextafter(version, np.inf))


@dataclass(frozen=True)
class StoredOutcomes:
    """The selected outcomes in the order of their times, so that all variations are corrected at the same pace."""

    manifests: Sequence[Manifest]
    """The lake has at least the records that these manifests have read."""
    records: pa.Table
    """The rows of `versions.sql`, outcome by outcome."""
    ends: Integers
    """The row after each outcome's last record."""
    obstacles: Sequence[Obstacle | None]

    def __len__(self) -> int:
        return len(self.ends)

    def batches(self, size: int) -> Iterator[list[StoredOutcome]]:
        bounds = [0, *self.ends.tolist()]
        for first in range(0, len(self), size):
            limits = bounds[first : first + size + 1]
            records = _to_versions(self.records[limits[0] : limits[-1]])
            yield [
                StoredOutcome(records[start - limits[0] : end - limits[0]], obstacle)
                for (start, end), obstacle in zip(pairwise(limits), self.obstacles[first : first + size], strict=True)
            ]


def read_outcomes(lake: str, selection: OutcomeSelection) -> StoredOutcomes:
    """Return the selected outcomes, under all of their flags. Raises the errors of `connect`."""
    storage = open_storage(lake)
    read_lake_id(storage)
    manifests = newest_manifests(storage)
    contracts = stored_contracts(storage, manifests)
    # A selected record may be a retry or a correction of an earlier outcome.
    look_back = max(map(longest_window_of, contracts), default=0)
    records = retry_on_compaction(lambda: _read_records(lake, selection, max(selection.since - look_back, 0)))
    if not len(records):
        return StoredOutcomes(manifests, records, np.zeros(0, np.int64), [])

    records, starts = _group_by_outcome(records)
    sizes = np.diff(starts, append=len(records))
    counted = starts + sizes - 1
    outcomes = records.drop_columns("listed_calls").take(counted)
    first_numbers = records["numbers"].to_numpy().view(np.int64)[starts]

    is_selected = _under_all_flags(outcomes, first_numbers, selection.matches(outcomes))
    is_unknown = ~is_selected & _may_have_lost_attributes(outcomes, selection, contracts)
    obstacles: Mapping[Obstacle, Booleans] = {
        "attribute": is_unknown,
        "own_time": has_own_time(partial(read_marker, outcomes)),
        "old_format": (_has_flag(outcomes) & is_set(outcomes["checksum"].is_null())),
        "no_id": ~_would_be_matched(records, counted),
    }
    obstacle = np.select([*obstacles.values()], [np.array(name, object) for name in obstacles], np.array(None))

    is_deleted = ~np.isnan(read_marker(outcomes, DELETED_MARKER))
    chosen = np.flatnonzero((is_selected | is_unknown) & ~is_deleted)
    chosen = chosen[np.argsort(to_microseconds(outcomes["event_time"])[chosen], kind="stable")]
    rows = expand_ranges(starts[chosen], sizes[chosen])
    return StoredOutcomes(manifests, records.take(rows), np.cumsum(sizes[chosen]), obstacle[chosen].tolist())


def _read_records(lake: str, selection: OutcomeSelection, since: Instant) -> pa.Table:
    parameters = {"events": [*selection.event_names], "since": selection.since, "until": selection.until}
    with closing(connect(lake, flag_views=False, records_since=since)) as connection, translated_errors(lake):
        return connection.sql(_VERSIONS_QUERY, params=parameters).to_arrow_table().combine_chunks()


def _group_by_outcome(records: pa.Table) -> tuple[pa.Table, Integers]:
    """Return the records outcome by outcome, with their outcome's time and `copy`, and the first row of each outcome.

    The record that counts is its outcome's last. Corrections without a certain original are left out.
    """
    versions = _to_kernel(records)
    reused_after = records["reused_after"].to_numpy()
    corrected = _correct(versions, reused_after)
    rows = np.flatnonzero(~corrected.is_unmatched)

    rows = rows[np.lexsort([corrected.time[rows], corrected.copy[rows]])]
    time = corrected.time[rows]
    is_first = is_run_start(corrected.copy[rows]) | (np.diff(time, prepend=0) >= reused_after[rows])
    outcome = np.cumsum(is_first) - 1

    checksum = records["checksum"].fill_null(0).to_numpy()
    position = read_positions(records)
    copies = Copies(outcome, versions.version[rows], time, checksum[rows], position[rows], versions.has_flag[rows])
    order = copies.sort(np.arange(len(rows)))[::-1]

    records = records.take(rows[order])
    shared = {
        "event_time": pa.array(time[is_first][outcome[order]]).view(TIMESTAMP),
        "copy": pa.array(corrected.copy[rows[order]].view(np.uint64)),
    }
    for name, column in shared.items():
        records = records.set_column(records.column_names.index(name), name, column)
    return records, np.flatnonzero(is_run_start(outcome[order]))


def _would_be_matched(records: pa.Table, counted: Integers) -> Booleans:
    """Return for which outcomes readers would find the original of a correction, given the records that count."""
    stored = _to_kernel(records)
    old_versions = np.nan_to_num(read_marker(records, VERSION_MARKER)[counted], nan=NO_VERSION)
    distinct, index = np.unique(old_versions, return_inverse=True)
    new_versions = np.array([*map(next_version, distinct.tolist())])[index]

    rows = np.concatenate([np.arange(len(records)), counted])
    versions = Versions._make(column[rows] for column in stored)
    versions.version[len(records) :] = rank_versions(new_versions)
    corrected = _correct(versions, records["reused_after"].to_numpy()[rows])
    return (corrected.is_correction & corrected.counts)[len(records) :]


def _correct(versions: Versions, reused_after: Integers) -> Corrected:
    """Apply the corrections, given for each record after how many µs its ID may be used again."""
    result = Corrected(versions.copy.copy(), versions.time.copy(), *np.zeros((3, len(reused_after)), bool))
    windows: list[Duration] = np.unique(reused_after).tolist()
    for within in windows:
        rows = np.flatnonzero(reused_after == within)
        part = Versions._make(column[rows] for column in versions).correct(within)
        for column, changed in zip(result, part, strict=True):
            column[rows] = changed
    return result


def _under_all_flags(outcomes: pa.Table, numbers: Integers, is_selected: Booleans) -> Booleans:
    """Add the outcomes that a service has published for a further flag of a selected outcome.

    They have the same name, time and ID. They also have the same unit, or else an ID and the same numbers, since
    one flag may assign users and the other conversations. `numbers` are hashes of the values before any correction.
    """
    has_flag = _has_flag(outcomes)
    has_id = is_set(outcomes["event_id"].is_valid())
    names = hash_rows(hash_texts(outcomes["event"]), to_microseconds(outcomes["event_time"]))
    identity = hash_subjects(outcomes["event_id"], names)
    units = hash_texts(outcomes["unit_id"])

    flags = DictionaryColumn.encode(outcomes["flag_key"]).codes
    is_source = is_selected & has_flag
    others = np.flatnonzero(~is_selected & has_flag)
    result = is_selected.copy()
    for key in (hash_rows(identity, units, numbers * ~has_id), hash_rows(identity, units * ~has_id, numbers)):
        key_in_flag = hash_rows(key, flags)
        is_in_same_flag = is_set(pc.is_in(key_in_flag[others], pa.array(key_in_flag[is_source])))
        result[others] |= is_set(pc.is_in(key[others], pa.array(key[is_source]))) & ~is_in_same_flag
    return result


def _may_have_lost_attributes(
    outcomes: pa.Table, selection: OutcomeSelection, contracts: Sequence[Contract]
) -> Booleans:
    """Return which outcomes may have matched until their window closed, and dropped the attributes of the selection."""
    is_possible = selection.matches_except_attributes(outcomes)
    closed_under = DictionaryColumn.encode(outcomes["closed_under"])
    for name, value in selection.attributes.items():
        dropping = {
            contract.version
            for contract in contracts
            if contract.attributes is not None and name not in {*contract.attributes, *contract.named_fields}
        }
        has_value = DictionaryColumn.encode(map_lookup(outcomes["attributes"], name)).where({value}.__contains__)
        is_possible &= has_value | closed_under.where(dropping.__contains__)
    return is_possible


def _to_kernel(records: pa.Table) -> Versions:
    subject = hash_subjects(records["event_id"], records["scope"].to_numpy().view(np.int64))
    return Versions(
        subject=subject * ~has_own_time(partial(read_marker, records)),
        version=rank_versions(read_marker(records, VERSION_MARKER)),
        copy=records["copy"].to_numpy().view(np.int64),
        time=to_microseconds(records["event_time"]),
        has_flag=_has_flag(records),
    )


def _to_versions(records: pa.Table) -> list[StoredVersion]:
    positions = zip(*(records[name].to_numpy(zero_copy_only=False).tolist() for name in POSITION_COLUMNS), strict=True)
    versions = []
    for position, fields in zip(positions, to_records(records), strict=True):
        if not fields["flagKey"]:
            del fields["flagKey"]
        version = max(fields.pop(VERSION_MARKER), 0) if VERSION_MARKER in fields else NO_VERSION
        is_from_command = fields.pop(CORRECTED_MARKER, None) is not None
        versions.append(StoredVersion(position, version, fields, is_from_command))
    return versions


def _has_flag(records: pa.Table) -> Booleans:
    return DictionaryColumn.encode(records["flag_key"]).where(bool)
