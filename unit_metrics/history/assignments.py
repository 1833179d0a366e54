"""Reads which variations of any flag the units have had, so that a readout can tell whether its split is its own."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import accumulate, chain
from typing import Final

import numpy as np

from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.arrays import DictionaryColumn, Integers, to_microseconds
from sinks.formats.flag_tags import flag_tag
from sinks.snapshot import LakeSnapshot, known_flag_keys, only_partitions
from unit_metrics.history.period import list_all_flags, read_once
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.hashing import hash_ids
from unit_metrics.lake.record_selection import RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.reader import SnapshotReader

Assignments = Mapping[str, Mapping[str, Integers]]
"""For each flag, the ascending hashes of the units that have had each of its variations."""

_ROWS_WITHOUT_SAMPLING: Final = 20_000_000
"""Beyond these rows, only a share of the units is kept, so that their hashes take at most 160 MB."""

_SAMPLED_ROWS: Final = 300_000
"""Flags that split alike show that in a few hundred units, so a readout need not read all traffic of other flags."""

_EXPOSURES: Final = RecordSelection(None, ["exposure"], ["flag_key", "variation", "unit_id", "event_time"])

_REFUSED: Final = """
    SELECT flag_key, variation, unit_id, coalesce(event_time, record_time) AS event_time
    FROM refused
    WHERE reason = 'unknown_flag' AND flag_key IS NOT NULL AND variation IS NOT NULL AND unit_id IS NOT NULL
"""


def read_assignments(reader: SnapshotReader, span: TimeSpan) -> Assignments:
    """Return the variations of all flags in a span. A flag without a flag file has them in rejected records."""
    return _read(reader, list_all_flags(reader, span, "refused"), span)


def sample_other_flags(reader: SnapshotReader, flag_key: str, span: TimeSpan) -> Assignments:
    """Return the variations of other flags in a span, from the newest files of as few partitions as possible."""
    others = known_flag_keys(reader.flag.snapshot.manifests) - {flag_key}
    if not others:
        return {}
    snapshot = list_all_flags(reader, span).with_files_of(others)
    files = [file for file in snapshot.files if file.flag_tags != flag_tag(flag_key)]
    sample = _sample(replace(snapshot, files=files))
    return {flag: units for flag, units in _read(reader, sample, span).items() if flag != flag_key}


def _sample(snapshot: LakeSnapshot) -> LakeSnapshot:
    """Return about `_SAMPLED_ROWS` rows of table files, and as many of segments."""
    partition_count = len(snapshot.manifests) * _SAMPLED_ROWS // max(snapshot.rows, 1) + 1
    snapshot = only_partitions(snapshot, range(partition_count))
    segments = _newest(segment for _, segment in snapshot.segments)
    return replace(
        snapshot,
        files=_newest(snapshot.files),
        segments=[(manifest, segment) for manifest, segment in snapshot.segments if segment in segments],
    )


def _newest[File: (FileRef, SegmentRef)](files: Iterable[File]) -> list[File]:
    ordered = sorted(files, key=lambda file: (file.max_event_time or 0, file.name), reverse=True)
    newer_rows = accumulate((file.rows for file in ordered), initial=0)
    return [file for file, rows in zip(ordered, newer_rows, strict=False) if rows < _SAMPLED_ROWS]


def _read(reader: SnapshotReader, snapshot: LakeSnapshot, span: TimeSpan) -> Assignments:
    if not snapshot.rows:
        return {}
    read_part = partial(_read_part, span, snapshot.rows // _ROWS_WITHOUT_SAMPLING + 1)
    return read_once(reader, snapshot, "assignments", lambda files: _merge(files.stream(read_part)))


def _merge(parts: Iterable[Mapping[tuple[str, str], Integers]]) -> Assignments:
    by_flag = defaultdict[str, dict[str, Integers]](dict)
    for part in parts:
        for (flag, variation), units in part.items():
            by_flag[flag][variation] = np.union1d(by_flag[flag].get(variation, units), units)
    return dict(by_flag)


def _read_part(span: TimeSpan, divisor: int, records: LakeRecords) -> dict[tuple[str, str], Integers]:
    batches = defaultdict[tuple[str, str], list[Integers]](list)
    refused = records.query(_REFUSED) if records.has_files("refused") else ()
    for rows in chain((rows for _, rows in records.read(_EXPOSURES)), refused):
        units = hash_ids(rows["unit_id"]).view(np.int64)
        is_kept = span.contains(to_microseconds(rows["event_time"])) & (units % divisor == 0)
        names = DictionaryColumn.encode(rows["flag_key"]).zip_with(DictionaryColumn.encode(rows["variation"]))
        for code in np.unique(names.codes[is_kept]).tolist():
            batches[names.values[code]].append(np.unique(units[is_kept & (names.codes == code)]))
    return {name: np.unique(np.concatenate(units)) for name, units in batches.items()}
