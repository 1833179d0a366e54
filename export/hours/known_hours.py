"""What the index knows of each hour, as the inputs from which `tables.py` states an hour's dependencies. Pure."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from itertools import chain
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import DAY, Duration, Instant
from contracts.flags import Contract
from export.index.file_summaries import Part, Sums, VersionedEvent, decode_traits
from export.index.links import Links, linked_hours
from export.index.record_hashes import HOURS_PER_DAY, SubjectKind
from export.rows.attributes import AttributeFilter
from export.rows.request_rules import FirstAnswer, RequestRules, read_rules
from sinks.formats.arrays import is_run_start
from sinks.formats.digests import digest_of
from sinks.snapshot import longest_window_of
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.lake.absent_values import MetricKey


class Input(NamedTuple):
    """Something that the rows of an hour depend on."""

    checksum: int = 0
    """Changes whenever the input does. It is 0 if another input covers these hours."""
    hours: Iterable[int] = ()
    """The hours that must be read for it."""


NOTHING: Final = Input()


@dataclass(frozen=True, eq=False)
class LinkedHours:
    """The hours that some links name. They may be thousands, so they are decoded only when needed."""

    links: Links

    def __iter__(self) -> Iterator[int]:
        targets = set(zip(self.links["day"].tolist(), self.links["hours"].tolist(), strict=True))
        return iter({hour for day, bits in targets for hour in linked_hours(day, bits)})


@dataclass(frozen=True)
class KnownHours:
    """The sums and links of some shards, and the flag files."""

    totals: Sums
    all_links: Links
    traits: Mapping[int, Collection[bytes]]
    """`FileSummary.traits` of all files."""
    answers: Collection[FirstAnswer]
    versioned: Mapping[int, Collection[VersionedEvent]]
    contracts: Sequence[Contract]
    damage: Mapping[str, Mapping[int, int]]
    """For each table's name and hour, a checksum of the files that it needs, but that cannot be read."""
    flagless_times: Sequence[tuple[Instant, Instant]] = ()
    """The first and the last time of the events in each file of `unit_events`."""
    unjoined_metrics: Collection[MetricKey] = ()
    """The metrics that facts leave absent, since some of their events name no flag."""
    absent_values: Mapping[int, int] = field(default_factory=dict)
    """For each day, a checksum of what decides the values of facts without a metric's event."""

    def counts(self, part: Part) -> Mapping[int, int]:
        """Return the number of a part's rows in each hour that has any."""
        return self._counts[part]

    def rows(self, part: Part, hour: int) -> Input:
        """Return an hour's own rows."""
        return Input(self._checksums[part].get(hour, 0), (hour,))

    def links(self, kind: SubjectKind, hour: int) -> Input:
        """Return the records of other hours that share a subject with an hour."""
        return self._links.get((kind, hour), NOTHING)

    def damaged_files(self, table: str, hour: int) -> Input:
        return Input(self.damage[table].get(hour, 0)) if table in self.damage else NOTHING

    def windows(self, hour: int) -> Input:
        """Return after how long an ID may be used again, for the events of an hour that have versions in any hour."""
        return self._windows.get(hour, NOTHING)

    @cached_property
    def narrowed_attributes(self) -> Input:
        """The lists of attributes that were shortened after rows had been stored."""
        narrowed = AttributeFilter(self.contracts).narrowed
        return Input(checksum_of(narrowed)) if narrowed else NOTHING

    def attributes_without_flag(self, hour: int) -> Input:
        """Return the attributes that events without a flag keep, if an hour's day may have such events."""
        return self._flagless_attributes.get(hour // HOURS_PER_DAY, NOTHING)

    def rules_of_day(self, hour: int) -> Input:
        """Return the distinct rules of the flag files' versions that have calls on an hour's day."""
        return self._rules_by_day.get(hour // HOURS_PER_DAY, NOTHING)

    @cached_property
    def rules(self) -> Mapping[str, RequestRules]:
        """The rules of each version of a flag file."""
        return read_rules(self.contracts, frozenset().union(*map(decode_traits, self._trait_lists)), self.answers)

    @cached_property
    def _counts(self) -> dict[Part, dict[int, int]]:
        return self._by_part_and_hour(self.totals["count"])

    @cached_property
    def _checksums(self) -> dict[Part, dict[int, int]]:
        columns = (self.totals[name].astype(np.int64) for name in ("hour", "count", "sum"))
        return self._by_part_and_hour(hash_rows(*columns))

    def _by_part_and_hour(self, values: np.ndarray) -> dict[Part, dict[int, int]]:
        by_part = {}
        for part in Part:
            rows = self.totals["part"] == part
            by_part[part] = dict(zip(self.totals["hour"][rows].tolist(), values[rows].tolist(), strict=True))
        return by_part

    @cached_property
    def _links(self) -> dict[tuple[int, int], Input]:
        links = self.all_links[np.lexsort((self.all_links["kind"], self.all_links["hour"]))]
        starts = np.flatnonzero(is_run_start(links["hour"]) | is_run_start(links["kind"]))
        hashes = hash_rows(*(links[name].astype(np.int64) for name in ("kind", "day", "hours", "sum")))
        hashes = np.where(links["kind"] == SubjectKind.CONTINUED, links["sum"].astype(np.int64), hashes)

        keys = links[["kind", "hour"]][starts].tolist()
        checksums = np.add.reduceat(hashes, starts).tolist()
        targets = map(LinkedHours, np.split(links, starts)[1:])
        return dict(zip(keys, map(Input, checksums, targets, strict=True), strict=True))

    @cached_property
    def _windows(self) -> dict[int, Input]:
        events = defaultdict[int, set[VersionedEvent]](set, {hour: {*own} for hour, own in self.versioned.items()})
        links = self.all_links[self.all_links["has_version"] & (self.all_links["kind"] == SubjectKind.COPY)]
        for hour, day, bits in set(links[["hour", "day", "hours"]].tolist()):
            events[hour].update(*(self.versioned.get(other, ()) for other in linked_hours(day, bits)))

        newest = {contract.flag_key: contract for contract in self.contracts}.values()
        distinct = set[VersionedEvent]().union(*events.values())
        checksums = {event: checksum_of([event, _longest_window(newest, event)]) for event in distinct}
        return {hour: Input(sum(map(checksums.__getitem__, of_hour))) for hour, of_hour in events.items()}

    @cached_property
    def _flagless_attributes(self) -> dict[int, Input]:
        names = AttributeFilter(self.contracts).without_flag
        if names is None:
            return {}
        spans = {range(first // DAY, last // DAY + 1) for first, last in self.flagless_times}
        return dict.fromkeys(chain.from_iterable(spans), Input(checksum_of(names)))

    @cached_property
    def _trait_lists(self) -> set[bytes]:
        return set[bytes]().union(*self.traits.values())

    @cached_property
    def _rules_by_day(self) -> dict[int, Input]:
        of_version = {
            version: checksum_of(replace(rules, planned_since={}, states=())) for version, rules in self.rules.items()
        }
        of_list = {
            encoded: {trait.contract_version for trait in decode_traits(encoded)} & of_version.keys()
            for encoded in self._trait_lists
        }

        checksum_of_states = cache(checksum_of)

        def checksum_on(day: int, version: str) -> int:
            """When retention deletes a model's first answer, the next answer changes no later day.

            A new state changes no earlier day.
            """
            end_of_day = (day + 1) * DAY
            ages = (max(end_of_day - time, 0) for time in self.rules[version].planned_since.values())
            known_parts_of_day = (min(age, DAY) for age in ages)
            states = tuple(state for state in self.rules[version].states if state[1] < end_of_day)
            return of_version[version] + sum(known_parts_of_day) + checksum_of_states(states)

        return {
            day: Input(sum({checksum_on(day, version) for encoded in lists for version in of_list[encoded]}))
            for day, lists in self.traits.items()
        }


def checksum_of(inputs: object) -> int:
    """Return 60 bits of a digest."""
    return int(digest_of(inputs)[:15], 16)


def _longest_window(contracts: Iterable[Contract], event: VersionedEvent) -> Duration | None:
    """Return the longest window of an event's flag. An event without a flag has that of the flags that read it."""
    if event.flag_key is not None:
        readers = [contract for contract in contracts if contract.flag_key == event.flag_key]
    else:
        readers = [
            contract for contract in contracts if any(event.name in metric.events for metric in contract.plain_metrics)
        ]
    return max(map(longest_window_of, readers), default=None)
