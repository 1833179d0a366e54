"""Says for each hour of the daily tables what its rows depend on. Pure.

| table | an hour depends on |
|---|---|
| `events_once` | its records, and their copies and corrections in other hours |
| `requests` | the calls of all hours with attempts of its requests, the outcomes that name these calls, and the rules |
| `facts`, `record_problems` | its rows |

An outcome that names no call belongs to an attempt of the preceding hour. Around such outcomes, `requests` also depends
on the two hours before and after, since the outcome may fit an attempt of another hour better.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.errors import DamagedFile
from operations.table_export.digests import digest_of
from operations.table_export.index.file_summaries import (
    LakeFile,
    Part,
    add_up,
    decode_traits,
    possible_hours,
    with_only,
)
from operations.table_export.index.lake_index import IndexedShard
from operations.table_export.index.links import LINK, Links, linked_hours
from operations.table_export.index.record_hashes import HOURS_PER_DAY, Hashes, SubjectKind
from operations.table_export.index.shards import NEAR_DAYS
from operations.table_export.rows.request_rules import RequestRules, read_rules
from operations.table_export.specs import EVENTS, FACTS, PROBLEMS, REQUESTS, TableSpec
from sinks.committing.manifest import SegmentRef
from sinks.formats.arrays import Booleans, Integers
from sinks.formats.file_index import flag_tag, may_have_flag
from sinks.snapshot import LakeSnapshot, longest_window_of
from unit_metrics.kernel.arrays import hash_rows

PARTS: Final = {EVENTS: Part.EVENTS, REQUESTS: Part.CALLS, PROBLEMS: Part.PROBLEMS, FACTS: Part.FACTS}
"""The daily tables, in the order in which a round writes them, each with the rows that it needs in an hour."""

_TABLES_FROM: Final = {
    "facts": (FACTS,),
    "refused": (PROBLEMS,),
    "unit_events": (EVENTS,),
    **dict.fromkeys(["events", "unjoined"], (EVENTS, REQUESTS, PROBLEMS)),
}
_NEIGHBOURS: Final = (-2, -1, 1, 2)
_HALF: Final = 10
"""A digest has two halves of this many digits. The first leaves out all that only a sweep can know."""


@dataclass(frozen=True)
class Damage:
    """A file of the lake that cannot be read. Its flags keep their earlier rows in the hours that it may have."""

    name: str
    error: DamagedFile
    tables: Collection[TableSpec]
    hours: range
    flag_tags: str | None

    @classmethod
    def of(cls, file: LakeFile, error: DamagedFile, snapshot: LakeSnapshot) -> "Damage":
        hours = possible_hours(file, snapshot)
        if isinstance(file, SegmentRef):
            return cls(file.name, error, (EVENTS, REQUESTS), hours, " ".join(map(flag_tag, file.flags)))
        return cls(file.name, error, _TABLES_FROM[file.table], hours, file.flag_tags)

    def affects(self, rows: pa.Table) -> pa.ChunkedArray:
        flags = rows["flag_key"].unique().to_pylist()
        affected = [flag for flag in flags if may_have_flag(self.flag_tags, flag)]
        return pc.is_in(rows["flag_key"], pa.array(affected, pa.string()))


class HourPlan:
    """The digests that the files of the daily tables should have, and what each file is computed from.

    Its arrays have an element for each hour of the days with rows or damage, and of the days next to these days. Other
    days are left out, because a rejected record may be dated to the year 9999.
    """

    def __init__(
        self, snapshot: LakeSnapshot, shards: Sequence[IndexedShard], erasure: str, *, was_ever_swept: bool
    ) -> None:
        self.snapshot = snapshot
        self.damage = [Damage.of(file, error, snapshot) for shard in shards for file, error in shard.damaged]
        self.erasure = erasure
        self.was_ever_swept = was_ever_swept
        first_known_day = math.ceil(max((shard.first_known_hour for shard in shards), default=0) / HOURS_PER_DAY)
        self.first_known_hour = first_known_day * HOURS_PER_DAY
        """Earlier days stay as they are, because the index does not know all their records or links yet."""
        if not was_ever_swept:
            self.first_known_hour += NEAR_DAYS * HOURS_PER_DAY

        self._shards = shards
        self._totals = add_up(shard.totals for shard in shards)
        self._links: Links = np.frombuffer(b"".join(shard.links.tobytes() for shard in shards), LINK)
        damaged_hours = (np.arange(damage.hours.start, damage.hours.stop) for damage in self.damage)
        self._hours = _hours_around(np.concatenate([[0], self._totals["hour"], *damaged_hours]))

    def digests(self, spec: TableSpec, existing: Iterable[int]) -> dict[int, str]:
        """Return the digest of each known hour that should have a file, given the hours that have one."""
        has_file = self._total(PARTS[spec], "count") > 0
        if self.damage:
            has_file |= np.isin(self._hours, [*existing]) & (self._damage_hashes(spec) != 0)
        rows = np.flatnonzero(has_file & (self._hours >= self.first_known_hour))

        definition = np.full(len(rows), _number_of(spec.definition))
        halves = (hash_rows(self._inputs(spec, is_whole=is_whole)[rows], definition) for is_whole in (False, True))
        near, whole = ((half.view(np.uint64) >> 64 - 4 * _HALF).tolist() for half in halves)
        return {
            hour: f"{first:0{_HALF}x}{second:0{_HALF}x}"
            for hour, first, second in zip(self._hours[rows].tolist(), near, whole, strict=True)
        }

    def is_current(self, digest: str, planned: str) -> bool:
        """Return whether a file stays. Before the first sweep, it may know of links that the index does not."""
        if self.was_ever_swept:
            return digest == planned
        return digest[:_HALF] == planned[:_HALF]

    @staticmethod
    def provisional(digest: str) -> str:
        """Return the digest of a file that depends on unknown hours. The file stays only until the first sweep."""
        return digest[:_HALF] + "0" * _HALF

    def counts(self, spec: TableSpec, hours: Sequence[int]) -> list[int]:
        """Return the number of the records from which each hour's rows come."""
        return self._total(PARTS[spec], "count")[self._positions(hours)].tolist()  # type: ignore[no-any-return]

    def files_for(self, spec: TableSpec, hours: Sequence[int]) -> LakeSnapshot:
        """Return the files that have the records of some hours. For events, also those with the linked records."""
        names = set[str]()
        for shard in self._shards:
            linked = _follow(shard.links, SubjectKind.COPY, hours) if spec is EVENTS else ()
            names |= shard.files_with(PARTS[spec], [*hours, *linked]) | shard.unread_files_with(linked)
        return with_only(self.snapshot, names)

    def context_of(self, hours: Collection[int]) -> set[int]:
        """Return the hours of `events_once` from which the requests of some hours are computed."""
        with_attempts = {*hours} | _follow(self._links, SubjectKind.REQUEST, hours)
        uncertain = [hour for hour in with_attempts if self._is_near_unpaired[self._positions(hour)]]
        near = with_attempts | {hour + distance for hour in uncertain for distance in _NEIGHBOURS}
        return near | _follow(self._links, SubjectKind.CALL, near)

    @cached_property
    def rules(self) -> Mapping[str, RequestRules]:
        return self._rules_and_hashes[0]

    @cached_property
    def overused(self) -> Hashes:
        return np.array([subject for shard in self._shards for subject in shard.overused], np.uint64)

    def _inputs(self, spec: TableSpec, *, is_whole: bool) -> Integers:
        """Return for each hour a hash of all that its rows depend on."""
        own = hash_rows(self._hours, self._total(PARTS[spec], "count"), self._total(PARTS[spec], "sum"))
        own += self._damage_hashes(spec)
        if spec not in {EVENTS, REQUESTS}:
            return own

        distance = np.abs(self._links["day"].astype(np.int64) - self._links["hour"] // HOURS_PER_DAY)
        links = self._links if is_whole else self._links[distance <= NEAR_DAYS]
        copies, calls, requests = (links[links["kind"] == kind] for kind in SubjectKind)

        # Corrections also depend on the metric windows of the flag files.
        has_versions = self._total(Part.VERSIONS, "count") + self._by_hour(copies, copies["has_version"]) > 0
        own += self._by_hour(copies, _hash_links(copies)) + has_versions * self._windows_hash
        if spec is EVENTS:
            return own

        own += self._by_hour(calls, _hash_links(calls)) + (self._rule_hashes if is_whole else 0)
        return self._with_other_attempts(hash_rows(own), requests)

    def _with_other_attempts(self, own: Integers, requests: Links) -> Integers:
        """Add to each hour's hash those of the hours that may have attempts or outcomes of its requests."""
        with_neighbours = own + self._is_near_unpaired * sum(np.roll(own, distance) for distance in _NEIGHBOURS)
        of_other_attempts = _hash_links(requests)
        for bit in range(HOURS_PER_DAY):
            position = self._positions(requests["day"].astype(np.int64) * HOURS_PER_DAY + bit)
            of_other_attempts += with_neighbours[position] * (requests["hours"] >> bit & 1)
        return np.asarray(with_neighbours + self._by_hour(requests, of_other_attempts))

    def _positions(self, hours: npt.ArrayLike) -> Integers:
        """Return where the arrays have some hours. An hour that they lack gets the position of another hour."""
        return np.asarray(self._hours[:-1].searchsorted(np.asarray(hours, np.int64)))

    def _total(self, part: Part, column: str) -> Integers:
        rows = self._totals[self._totals["part"] == part]
        return self._by_hour(rows, rows[column])

    def _by_hour(self, rows: np.ndarray, values: np.ndarray) -> Integers:
        """Add up a value of sums or of links. The links of hours that have just lost their records are left out."""
        sums = np.zeros(len(self._hours), np.int64)
        positions = self._positions(rows["hour"])
        is_known = self._hours[positions] == rows["hour"]
        np.add.at(sums, positions[is_known], values[is_known].astype(np.int64))
        return sums

    def _damage_hashes(self, spec: TableSpec) -> Integers:
        """Return a hash of each hour's damage. It changes with each `evidence forget`, for the kept rows."""
        hashes = np.zeros(len(self._hours), np.int64)
        for damage in self.damage:
            if spec in damage.tables:
                is_affected = (self._hours >= damage.hours.start) & (self._hours < damage.hours.stop)
                hashes += is_affected * _number_of([damage.name, self.erasure])
        return hashes

    @cached_property
    def _is_near_unpaired(self) -> Booleans:
        unpaired = self._total(Part.UNPAIRED, "count")
        return np.asarray(unpaired + np.roll(unpaired, 1) + np.roll(unpaired, -1) > 0)

    @cached_property
    def _windows_hash(self) -> int:
        """A hash of what decides after how long an ID may be used again: each flag's longest window, and its events."""
        newest = {flag: versions[-1] for flag, versions in self.snapshot.versions_by_flag.items()}
        events = {flag: {metric.event or "" for metric in contract.plain_metrics} for flag, contract in newest.items()}
        windows = {flag: longest_window_of(contract) for flag, contract in newest.items()}
        return _number_of([events, windows])

    @cached_property
    def _rule_hashes(self) -> Integers:
        """For each hour, a hash of the distinct rules of the versions that have calls on its day."""
        _, hashes = self._rules_and_hashes
        by_day: dict[int, set[int]] = {}
        for shard in self._shards:
            for day, lists in shard.traits.items():
                by_day.setdefault(day, set()).update(*(hashes[encoded] for encoded in lists))
        days, day_of_hour = np.unique(self._hours // HOURS_PER_DAY, return_inverse=True)
        day_hashes = [sum(by_day.get(day, ())) % 2**63 for day in days.tolist()]
        return np.array(day_hashes, np.int64)[day_of_hour]

    @cached_property
    def _rules_and_hashes(self) -> tuple[dict[str, RequestRules], dict[bytes, set[int]]]:
        """The rules of each version, and for each list of traits the hashes of its versions' rules."""
        lists = {encoded for shard in self._shards for of_day in shard.traits.values() for encoded in of_day}
        rules = read_rules(self.snapshot.contracts, frozenset().union(*map(decode_traits, lists)))
        hashes = {version: _number_of(of_version) for version, of_version in rules.items()}
        hashes_of_list = {}
        for encoded in lists:
            hashes_of_list[encoded] = {hashes.get(trait.contract_version, 0) for trait in decode_traits(encoded)}
        return rules, hashes_of_list


def _hours_around(hours: Integers) -> Integers:
    """Return all hours of the days of some hours, and of the days before and after, in order."""
    days = np.unique(hours // HOURS_PER_DAY)
    with_neighbours = np.unique([days - 1, days, days + 1])
    return np.ravel(np.add.outer(with_neighbours * HOURS_PER_DAY, np.arange(HOURS_PER_DAY)))


def _follow(links: Links, kind: SubjectKind, hours: Collection[int]) -> set[int]:
    """Return the hours that some hours are linked with."""
    followed = links[(links["kind"] == kind) & np.isin(links["hour"], [*hours])]
    targets = set(followed[["day", "hours"]].tolist())
    return {hour for day, bits in targets for hour in linked_hours(day, bits)}


def _hash_links(links: Links) -> Integers:
    return hash_rows(*(links[name].astype(np.int64) for name in ("kind", "day", "hours", "sum")))


def _number_of(inputs: object) -> int:
    """Return 60 bits of a digest."""
    return int(digest_of(inputs)[:15], 16)
