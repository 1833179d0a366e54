"""Tells old conversations, which keep their variation, from new users of a variation that has lost its audience."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from contracts.durations import HOUR, Instant
from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import NOBODY, Step
from readout.decide.release.excess import MAX_UNITS, UnitExposure, find_excess, groups_above_plan
from readout.decide.release.traffic import is_off_plan
from readout.observe.traffic.early_traffic import PROPAGATION
from sinks.sql_text import literal
from unit_metrics.experiments.calendar import look_back
from unit_metrics.experiments.selection import covering
from unit_metrics.experiments.traffic import TrafficCounts
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.eligibility import is_excluded_sql, matches_sql
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.tasks.reader import SnapshotReader

_LATEST_UNITS: Final = """
    WITH exposures AS (
        SELECT
            unit_id, epoch_us(event_time) AS time, variation = {variation} AS has_variation,
            {segment_number} AS segment, {is_excluded} AS is_excluded
        FROM source.records
        WHERE flag_key = {flag_key} AND kind = 'exposure' AND event_time >= make_timestamptz({read_since})
    ),
    -- A row is one of the flag's latest units, with the time at which it last had another variation.
    units AS (
        SELECT
            unit_id, max(time) AS seen_at, arg_max(segment, time) AS last_segment,
            arg_max(is_excluded, time) AS was_excluded,
            coalesce(max(time) FILTER (NOT has_variation), 0) AS had_other_at
        FROM exposures
        GROUP BY unit_id
        HAVING seen_at > {since}
        ORDER BY seen_at DESC
        LIMIT {limit}
    )
    SELECT seen_at, last_segment, was_excluded, min(time) FILTER (time > had_other_at) AS assigned_at
    FROM exposures JOIN units USING (unit_id)
    GROUP BY unit_id, seen_at, last_segment, was_excluded
"""


class _Unit(NamedTuple):
    last: UnitExposure
    assigned_at: Instant
    """Since when it has had the variation without a break; `NEVER` if it has another variation."""


def find_resumed(
    reader: SnapshotReader, traffic: TrafficCounts, flag: PlannedFlag, served: Collection[str]
) -> list[str]:
    """Return the reduced variations that have too many users only because of units from before the last step.

    `served` are the variations that the flag service still assigns.
    """
    step = flag.step_log.last_taken
    if step is None:
        return []

    last_call = int(traffic.last.max(initial=0))
    since = max(step.since_us, last_call - HOUR)
    pinned = flag.former_variations.intersection(served)
    resumed = []
    for name in sorted(flag.reduced_variations - pinned):
        has_recent_calls = traffic.last[traffic.is_variation(name)].max(initial=0) > since
        if has_recent_calls and _RecentUsers(flag, name, since, last_call).are_resumed(reader, step):
            resumed.append(name)
    return resumed


def earlier_days(reader: SnapshotReader, flag: PlannedFlag, step: Step) -> Iterator[TimeSpan]:
    """Yield where to look for exposures from before a step: first its last hour, then its last weeks, then all days.

    Long spans are slow to read, so go on only if the result is an alarm otherwise.
    """
    first_event, _ = reader.flag.snapshot.time_limits
    for since in (step.since_us - HOUR, step.since_us - look_back(flag.file), ALL_TIME.since):
        yield TimeSpan(since, ALL_TIME.until)
        if since <= first_event:
            return


def segment_number_sql(segments: Sequence[AttributeValue]) -> str:
    """Return SQL for the number of an exposure's first segment, counted from 1; 0 if it is in no segment."""
    cases = "".join(f"WHEN {matches_sql([segment])} THEN {number} " for number, segment in enumerate(segments, 1))
    return f"CASE {cases}ELSE 0 END" if cases else "0"


@dataclass(frozen=True)
class _RecentUsers:
    """The flag's latest units from `since` to `until`, and which of them have one variation."""

    flag: PlannedFlag
    variation: str
    since: Instant
    until: Instant

    def are_resumed(self, reader: SnapshotReader, step: Step) -> bool:
        """Return whether the variation has too many users, but not without those who had it before a step."""
        granted = self.flag.granted.get(self.variation, NOBODY)
        recent = [unit.last for unit in self._read(reader, self.since)]
        groups = groups_above_plan(recent, self.variation, granted, self.until)
        if not any(group.planned == 0 or is_off_plan(group) for group in groups):
            return False  # there is nothing to explain, so the past need not be read

        allowed = self.flag.allowed.get(self.variation, NOBODY)
        for span in earlier_days(reader, self.flag, step):
            with covering(reader, span) as with_past:
                units = self._read(with_past, 0)
            has_old_units = any(unit.assigned_at <= step.since_us for unit in units)
            others = [unit.last for unit in units if unit.assigned_at > step.since_us + PROPAGATION]
            if has_old_units and not find_excess(others, self.variation, allowed, self.until):
                return True
        return False

    def _read(self, reader: SnapshotReader, read_since: Instant) -> list[_Unit]:
        allowed = self.flag.allowed.get(self.variation, NOBODY)
        segments = [*allowed.excluded, *allowed.included]
        query = _LATEST_UNITS.format(
            variation=literal(self.variation),
            segment_number=segment_number_sql(segments),
            is_excluded=is_excluded_sql(self.flag.contract()),
            flag_key=literal(self.flag.file.flag_key),
            read_since=read_since,
            since=self.since,
            limit=MAX_UNITS,
        )

        attributes = [(), *([(segment.attribute, str(segment.value))] for segment in segments)]
        units = []
        for seen_at, segment, is_excluded, assigned_at in sorted(reader.query(query), key=lambda row: -row[0]):
            variation = self.variation if assigned_at else ""
            last = UnitExposure(seen_at, variation, attributes[segment], bool(is_excluded))
            units.append(_Unit(last, assigned_at or NEVER))
        return units[:MAX_UNITS]
