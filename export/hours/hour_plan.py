"""Derives from the tables' inputs which digest each hour's file should have, and what must be read for it. Pure."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY
from contracts.errors import DamagedFile
from export.destination.layout import hours_of, is_whole_day
from export.hours.file_plan import DIGEST_DIGITS, PlannedFile, find_small_days, plan_files
from export.hours.known_hours import KnownHours, checksum_of
from export.hours.tables import HOURLY_TABLES, SEGMENTS, FromCalls, HourlyTable
from export.index.file_summaries import SUM, LakeFile, Part, Sums, add_up, possible_hours, with_only
from export.index.lake_index import IndexedShard
from export.index.links import LINK
from export.index.record_hashes import HOURS_PER_DAY, Hashes
from export.index.shards import NEAR_DAYS
from export.rows.file_rows import hours_of_rows
from export.rows.gap_rows import gap_rows
from sinks.committing.manifest import SegmentRef
from sinks.formats.arrays import Booleans
from sinks.formats.digests import digest_of
from sinks.formats.flag_tags import flag_tag, may_have_flag
from sinks.formats.tables import day_of
from sinks.snapshot import LakeSnapshot
from sinks.time_selection import event_times_of
from unit_metrics.kernel.arrays import hash_rows, is_set
from unit_metrics.lake.absent_values import AbsentValues, MetricKey


@dataclass(frozen=True)
class Damage:
    """A file of the lake that cannot be read. Its flags keep their earlier rows in the hours that it may have."""

    name: str
    error: DamagedFile
    tables: Collection[HourlyTable]
    hours: range
    flag_tags: str | None

    @classmethod
    def of(cls, file: LakeFile, error: DamagedFile, snapshot: LakeSnapshot) -> Self:
        flag_tags: str | None
        if isinstance(file, SegmentRef):
            lake_table, flag_tags = SEGMENTS, " ".join(map(flag_tag, file.flags))
        else:
            lake_table, flag_tags = file.table, file.flag_tags
        tables = [table for table in HOURLY_TABLES if lake_table in table.lake_tables]
        return cls(file.name, error, tables, possible_hours(file, snapshot), flag_tags)

    def affects(self, rows: pa.Table) -> Booleans:
        flags = rows["flag_key"].unique().to_pylist()
        affected = [flag for flag in flags if may_have_flag(self.flag_tags, flag)]
        hours = hours_of_rows(rows)
        is_in_hours = (hours >= self.hours.start) & (hours < self.hours.stop)
        return is_in_hours & is_set(pc.is_in(rows["flag_key"], pa.array(affected, pa.string())))


class HourPlan:
    """The digests that the files of the daily tables should have, and what each file is computed from."""

    def __init__(
        self, snapshot: LakeSnapshot, shards: Sequence[IndexedShard], erasure: str, *, was_ever_swept: bool
    ) -> None:
        self._snapshot = snapshot
        self._shards = shards
        self._was_ever_swept = was_ever_swept
        damaged = {file.name: (file, error) for shard in shards for file, error in shard.damaged}
        self.damage = [Damage.of(file, error, snapshot) for file, error in damaged.values()]
        first_known_day = math.ceil(max((shard.first_known_hour for shard in shards), default=0) / HOURS_PER_DAY)
        self.first_known_hour = (first_known_day + (0 if was_ever_swept else NEAR_DAYS)) * HOURS_PER_DAY
        """Earlier days stay as they are, because the index does not know all their records or links yet."""

        absent = AbsentValues.of(snapshot)
        unjoined_metrics = _find_unjoined_metrics(absent, snapshot, shards)
        self.known = KnownHours(
            totals=add_up([*(shard.totals for shard in shards), _sum_gaps(snapshot)]),
            all_links=np.frombuffer(b"".join(shard.links.tobytes() for shard in shards), LINK),
            traits=_unite(shard.traits for shard in shards),
            answers=[answer for shard in shards for answer in shard.answers],
            versioned=_unite(shard.versioned for shard in shards),
            contracts=snapshot.contracts,
            damage=_damage_checksums(self.damage, erasure),
            flagless_times=[
                event_times_of(file, snapshot.fact_window) for file in snapshot.files if file.table == "unit_events"
            ],
            unjoined_metrics=unjoined_metrics,
            absent_values=_absent_checksums(absent, unjoined_metrics, _unite(s.flags_with_facts for s in shards)),
        )

    def files(self, table: HourlyTable, existing: Collection[str], *, with_whole_days: bool) -> dict[str, PlannedFile]:
        """Return the known files that a table should have, given the keys that it has.

        A day keeps its layout while the lake cannot give all its rows: before the first sweep, or with a damaged file.
        """
        keys = [key for key in existing if key != table.spec.empty_key]
        damage = self.known.damage.get(table.spec.name, {})
        damaged = {hour for key in keys for hour in hours_of(key) if hour in damage} if damage else set()
        digests = self._digests(table, damaged)

        if self._was_ever_swept:
            fixed_days = _days_of(damaged)
        else:
            fixed_days = _days_of(hour for key in keys for hour in hours_of(key))
        whole_days = fixed_days & _days_of(hours_of(key).start for key in keys if is_whole_day(key))
        if with_whole_days:
            whole_days |= find_small_days(self.known.counts(table.part), _days_of(digests) - fixed_days)
        return plan_files(digests, whole_days)

    def _digests(self, table: HourlyTable, damaged: set[int]) -> dict[int, str]:
        """Return the digest of each known hour with rows, given the hours that keep rows of a damaged file."""
        hours = [hour for hour in damaged.union(self.known.counts(table.part)) if hour >= self.first_known_hour]
        digests = digests_of(table, self.known, hours)
        if self.first_known_hour and isinstance(table.rows, FromCalls):
            # The events of unknown hours may be outdated, so these digests must change once the hours are known.
            uncertain = [
                hour for hour in hours if min(hours_to_read(table, self.known, [hour])) < self.first_known_hour
            ]
            digests |= {hour: digest_of(digests[hour])[:DIGEST_DIGITS] for hour in uncertain}
        return digests

    def files_for(self, table: HourlyTable, hours: Collection[int]) -> LakeSnapshot:
        """Return the files with the inputs of some hours. Each shard needs only the hours that its own links name."""
        names = set[str]()
        for shard in self._shards:
            totals, links = (rows[np.isin(rows["hour"], [*hours])] for rows in (shard.totals, shard.links))
            needed = hours_to_read(table, replace(self.known, totals=totals, all_links=links, versioned={}), hours)
            names |= shard.files_with(table.part, [*needed]) | shard.unread_files_with(needed.difference(hours))
        if table.part is Part.FACTS:  # their events show which expenses are unknown
            days = {hour // HOURS_PER_DAY * DAY for hour in hours}
            events = {file.name for file in self._snapshot.files if file.table == "events" and day_of(file) in days}
            names |= events.difference(damage.name for damage in self.damage)
        return with_only(self._snapshot, names)

    @cached_property
    def overused(self) -> Hashes:
        return np.array([subject for shard in self._shards for subject in shard.overused], np.uint64)


def digests_of(table: HourlyTable, known: KnownHours, hours: Sequence[int]) -> dict[int, str]:
    """Return a digest of each hour's inputs, and of the table's definition."""
    sums = [sum(checksum for checksum, _ in table.inputs_of(known, hour)) % 2**64 for hour in hours]
    definition = np.full(len(hours), checksum_of(table.spec.definition))
    hashes = hash_rows(np.array(sums, np.uint64), definition).view(np.uint64) >> 64 - 4 * DIGEST_DIGITS
    return {hour: f"{number:0{DIGEST_DIGITS}x}" for hour, number in zip(hours, hashes.tolist(), strict=True)}


def hours_to_read(table: HourlyTable, known: KnownHours, hours: Iterable[int]) -> set[int]:
    """Return the hours that have the inputs of some hours."""
    return {needed for hour in hours for _, of_input in table.inputs_of(known, hour) for needed in of_input}


def _days_of(hours: Iterable[int]) -> set[int]:
    return {hour // HOURS_PER_DAY for hour in hours}


def _sum_gaps(snapshot: LakeSnapshot) -> Sums:
    gaps = gap_rows(snapshot)
    hashes = (checksum_of(gap) >> 28 for gap in gaps.to_pylist())  # 32 bits, like those of other rows
    rows = zip(hours_of_rows(gaps).tolist(), hashes, strict=True)
    return np.array([(hour, Part.PROBLEMS, 1, content) for hour, content in rows], SUM)


def _find_unjoined_metrics(absent: AbsentValues, lake: LakeSnapshot, shards: Sequence[IndexedShard]) -> set[MetricKey]:
    deleted = {name for manifest in lake.manifests for kind, name in manifest.deleted_names if kind == "outcome"}
    return absent.find_unjoined(deleted.union(*(shard.flagless_outcomes for shard in shards)))


def _absent_checksums(
    absent: AbsentValues, unjoined: Collection[MetricKey], flags_of_day: Mapping[int, Collection[str]]
) -> dict[int, int]:
    """Return `KnownHours.absent_values`. A day depends only on the flags that have facts on it."""
    horizons = {(own.flag_key, absent.known_since(own.flag_key, metric)) for own, metric in absent.metrics}
    checksums = {}
    for day, flags in flags_of_day.items():
        limits = {(flag, min(since, (day + 1) * DAY)) for flag, since in horizons if since > day * DAY}
        checksums[day] = sum(checksum_of(reason) for reason in (*unjoined, *limits) if reason[0] in flags)
    return checksums


def _damage_checksums(damages: Iterable[Damage], erasure: str) -> Mapping[str, Mapping[int, int]]:
    """Return `KnownHours.damage`. It changes with each `evidence forget`, for the rows that are kept."""
    checksums = defaultdict[str, Counter[int]](Counter)
    for damage in damages:
        for table in damage.tables:
            checksums[table.spec.name].update(dict.fromkeys(damage.hours, checksum_of([damage.name, erasure])))
    return dict(checksums)


def _unite[T](mappings: Iterable[Mapping[int, Iterable[T]]]) -> dict[int, set[T]]:
    united = defaultdict[int, set[T]](set)
    for mapping in mappings:
        for key, values in mapping.items():
            united[key].update(values)
    return dict(united)
