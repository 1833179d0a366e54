"""Reads a flag's release plan from the lake, and counts who has got the candidate since its last step."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from contracts.durations import DAY, Instant
from contracts.flag_files.exclusions import AttributeValue
from contracts.flag_files.fields import SegmentRule
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.step_log import last_stage_step
from contracts.releases.steps import OutageRecord, Step
from contracts.times import MAX_TIME, to_datetime, to_microseconds
from readout.decide.release.resumption import find_outage
from readout.decide.release.traffic import UnitCount, is_off_plan, judge_traffic, segments_to_count
from readout.observe.release.checks import read_check
from readout.observe.traffic.early_traffic import has_eligible_users
from readout.observe.traffic.resumed_units import earlier_days, find_resumed, segment_number_sql
from readout.release_result import ObservedPlan, ReleaseCheck, SplitTraffic
from signals.signal import Signal
from sinks.committing.withdrawals import PlanWithdrawals
from sinks.responder_presence import read_presences, running_responders
from sinks.sql_text import literal
from sinks.storage import open_storage
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.selection import covering
from unit_metrics.kernel.eligibility import is_excluded_sql
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.tasks.summaries import Extent, merge

_SPANS: Final = 200
"""The time since a step is divided into this many spans, to find when its split took effect."""

_LOOK_BACK: Final = 7 * DAY
_LOOK_BACK_IF_VERIFIED: Final = DAY

_UNITS: Final = """
    WITH units AS (
        SELECT
            max(epoch_us(event_time)) AS time,
            arg_max(variation, event_time) = {candidate} AS has_candidate,
            arg_max({segment_number}, event_time) AS segment
        FROM source.records
        WHERE flag_key = {flag_key} AND kind = 'exposure' AND event_time >= make_timestamptz({read_since})
            AND NOT ({is_left_out})
        GROUP BY unit_id
        HAVING time >= {since} AND min(epoch_us(event_time)) >= {step_time}
    )
    SELECT (time - {since}) // {span} AS span_number, segment, min(time), count(*), count(*) FILTER (has_candidate)
    FROM units
    GROUP BY span_number, segment
"""

_UNITS_OF_STAGE: Final = """
    SELECT count(DISTINCT unit_id)
    FROM source.records
    WHERE flag_key = {flag_key} AND kind = 'exposure' AND NOT ({is_left_out})
        AND epoch_us(event_time) BETWEEN {since} AND {until} AND NOT ({is_paused})
"""


def observe_plan(  # noqa: PLR0913 - one argument for each source
    reader: SnapshotReader,
    experiment: FlagExperiment,
    flag: PlannedFlag,
    signals: Sequence[Signal],
    now: datetime,
    *,
    earlier: ObservedPlan | None,
) -> ObservedPlan:
    """Return a release plan's steps so far, and whether the traffic shows the current and the pending step.

    `earlier` is the plan of a stored comparison. If that shows the current step, its days are not read again.
    """
    storage = open_storage(reader.whole.location)
    responders = running_responders(read_presences(storage), now)
    expected = flag.contract()
    workers_have_plan = (expected.flag, expected.experiment) == (
        experiment.contract.flag,
        experiment.contract.experiment,
    )
    current = _shown_before(flag, earlier) or _read_traffic(reader, experiment, flag, flag.step_log.current)
    pending = _read_traffic(reader, experiment, flag, flag.step_log.pending)
    check = read_check(storage, flag.file.flag_key)
    is_checked = check.version == flag.file.version and any(responder.mode == "rolls_back" for responder in responders)
    outage = find_outage(flag, signals)
    return ObservedPlan(
        text=flag.file.text,
        records=flag.records,
        is_current=workers_have_plan,
        has_responder=any(responder.sets_splits for responder in responders),
        canary_time=timedelta(microseconds=flag.plan.canary_time) if flag.plan.canary_time else None,
        traffic=current,
        pending_traffic=pending,
        signalled_segments=[*_signalled_segments(flag, signals)],
        has_test="ab" in flag.stages,
        expands_unproven=flag.plan.at_deadline == "expand",
        is_withdrawn=flag.file.version in PlanWithdrawals(storage).withdrawn(to_microseconds(now)),
        candidate_seen_at=_candidate_seen_at(reader, experiment, flag),
        check=check if is_checked else ReleaseCheck(),
        resumed=find_resumed(reader, experiment.traffic, flag, check.audiences or ()),
        stopped_for=_from_first_failure(outage, experiment, flag.candidate) if outage else None,
        outages=flag.step_log.outages,
        attempt_since=flag.step_log.attempt[0].since if flag.step_log.attempt else None,
        replaced_units=_count_replaced_units(reader, flag),
        is_return=flag.step_log.is_return,
        first_stage=flag.plan.stages[0],
    )


def _shown_before(flag: PlannedFlag, earlier: ObservedPlan | None) -> SplitTraffic | None:
    """Return the traffic of an earlier observation, if it has shown the step that is still the current step."""
    if earlier is None or earlier.traffic is None or earlier.traffic.status != "shown":
        return None
    earlier_step = PlannedFlag(flag.file, tuple(earlier.records)).step_log.current
    return earlier.traffic if earlier_step == flag.step_log.current else None


def _from_first_failure(outage: OutageRecord, experiment: FlagExperiment, candidate: str) -> OutageRecord:
    """Return an outage from its first failed exposure, if there is one. A rule's window may begin much earlier."""
    traffic = experiment.traffic
    since = to_microseconds(outage.since)
    failures = traffic.extent(traffic.is_incident & traffic.is_variation(candidate) & (traffic.last >= since))
    return OutageRecord(outage.incident_id, to_datetime(max(since, failures.since))) if failures else outage


def _count_replaced_units(reader: SnapshotReader, flag: PlannedFlag) -> int:
    """Count the units of the last compared stage of a replaced route. The readout no longer has them."""
    experiment = flag.step_log
    steps = [step for step in experiment.last_attempt if step.experiment_key == experiment.experiment_key]
    stage = next((step for kind in ("ab", "canary") for step in steps if step.kind == kind), None)
    if experiment.attempt or stage is None:
        return 0

    last = last_stage_step(steps) or stage
    final_stops = (step for step in steps if step.kind == "stop" and step.number > last.number)
    expansions = (step for step in steps if step.kind == "expand")
    until = min((step.since_us for step in (*final_stops, *expansions)), default=MAX_TIME)
    pauses = [(to_microseconds(step.resumes.since), step.since_us) for step in steps if step.resumes]
    query = _UNITS_OF_STAGE.format(
        flag_key=literal(flag.file.flag_key),
        is_left_out=is_excluded_sql(flag.file),
        since=stage.since_us,
        until=until,
        is_paused=" OR ".join(f"epoch_us(event_time) BETWEEN {start} AND {end}" for start, end in pauses) or "false",
    )
    with covering(reader, TimeSpan(stage.since_us, until)) as days:
        return sum(count for (count,) in days.query(query))


def _candidate_seen_at(reader: SnapshotReader, experiment: FlagExperiment, flag: PlannedFlag) -> datetime | None:
    """Return the time of the candidate's last exposure. Testers do not count while its start is pending."""
    traffic = experiment.traffic
    last_call = int(traffic.last[traffic.is_variation(flag.candidate)].max(initial=0))

    start = flag.step_log.pending
    if start and not flag.step_log.split.serves_candidate and last_call > start.approved_us:
        since_approval = TimeSpan(start.approved_us, last_call + 1)
        if not has_eligible_users(reader, experiment, flag.candidate, since_approval):
            return None
    return to_datetime(last_call) if last_call else None


def _signalled_segments(flag: PlannedFlag, signals: Iterable[Signal]) -> Iterator[AttributeValue]:
    """Yield the segments for which the candidate has an open signal from a segment rule."""
    for signal in signals:
        rule = flag.file.rollback_rules.get(signal.rule)
        if isinstance(rule, SegmentRule) and signal.ended is None and signal.variation == flag.candidate:
            watched = {f"{rule.attribute}={value}": AttributeValue(rule.attribute, value) for value in rule.segments}
            if signal.segment in watched:
                yield watched[signal.segment]


def _read_traffic(
    reader: SnapshotReader, experiment: FlagExperiment, flag: PlannedFlag, step: Step | None
) -> SplitTraffic | None:
    """Return whether the traffic shows a step's split; None without a step.

    A service may keep the variation of a conversation that began earlier. So new units alone can show the split too.
    Only new units can show that a reduction has failed, or contradict a verified step to all users or to nobody.
    """
    if step is None:
        return None

    last_call = int(experiment.traffic.last.max(initial=0))
    traffic = _judge_units(reader, flag, step, last_call, only_new=False)
    if traffic.status != "differs":
        return traffic

    off_plan = [*filter(is_off_plan, traffic.groups)]
    is_settled = step.split.share in {0, 1} and (step.status == "verified" or step.kind == "finish")
    is_reduction = flag.candidate in flag.reduced_variations and all(group.is_above_plan for group in off_plan)
    if not (is_settled or is_reduction):
        with covering(reader, experiment.covered) as days:
            of_new_units = _judge_units(days, flag, step, last_call, only_new=True)
        return of_new_units if of_new_units.status == "shown" else traffic

    for span in earlier_days(reader, flag, step):
        with covering(reader, span) as with_past:
            traffic = _judge_units(with_past, flag, step, last_call, only_new=True)
        if traffic.status != "differs":
            break

    without_new_units = {group.segment for group in off_plan} - {group.segment for group in traffic.groups}
    return SplitTraffic("too_few", traffic.groups) if traffic.status == "shown" and without_new_units else traffic


def _judge_units(
    reader: SnapshotReader, flag: PlannedFlag, step: Step, last_call: Instant, *, only_new: bool
) -> SplitTraffic:
    """Judge a step by each unit's last exposure since the step. `only_new` skips the units from before the step.

    Units are counted per span of time, and per segment that the step excludes or includes again.
    """
    before = flag.step_log.split_before(step)
    segments = segments_to_count(before, step.split)
    # An excluded segment may stay away for a weekend.
    look_back = _LOOK_BACK_IF_VERIFIED if step.status == "verified" and not step.split.excluded else _LOOK_BACK
    since = max(step.since_us, last_call - look_back)

    # Units of the counted segments must be read even if the flag file excludes them.
    outside_split = tuple(exclusion for exclusion in flag.file.exclusions if exclusion not in segments)
    query = _UNITS.format(
        candidate=literal(flag.candidate),
        segment_number=segment_number_sql(segments),
        flag_key=literal(flag.file.flag_key),
        since=since,
        read_since=0 if only_new else since,
        step_time=step.since_us,
        is_left_out=is_excluded_sql(replace(flag.file, exclusions=outside_split)),
        span=max(last_call - since, 0) // _SPANS + 1,
    )
    with covering(reader, TimeSpan(since, ALL_TIME.until)) as days:
        counts = _merge_counts(days.query(query), [None, *segments])
    return judge_traffic(before, step.split, counts)


def _merge_counts(rows: Iterable[tuple[int, ...]], segments: Sequence[AttributeValue | None]) -> list[UnitCount]:
    """Merge the rows of `_UNITS` from all parts of the snapshot. Segment number 0 has the units in no segment."""
    totals: dict[tuple[int, int], tuple[Extent, int, int]] = {}
    for span_number, segment_number, time, units, candidate_units in rows:
        key = span_number, segment_number
        totals[key] = merge(totals.get(key), (Extent(time, time), units, candidate_units))
    return [
        UnitCount(to_datetime(int(times.low)), segments[segment_number], units, candidate_units)
        for (_, segment_number), (times, units, candidate_units) in totals.items()
    ]
