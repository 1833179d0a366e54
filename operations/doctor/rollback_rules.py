"""Checks whether each rollback rule can fire with a flag's traffic, and whether it already fires for control."""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, MINUTE
from contracts.flag_files.fields import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    SegmentRule,
    TelemetryRule,
)
from contracts.metrics.request_fields import COST_FIELD, LATENCY_FIELD
from contracts.text.lookalikes import closest_name
from contracts.wire.spellings import find_number
from operations.doctor.findings import CheckResult, DoctorFinding, DoctorNote, FindingDetail, NotChecked, PassedCheck
from operations.doctor.sample import FlagSample
from signals.rule_fit import describe_unnoticed, find_shortage, unnoticed_time
from signals.rules.comparison import WorseByDetector
from signals.rules.detector import TimeRange
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.kinds import AnyDetector, detectors_of
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.segment_harm import SegmentHarmDetector
from signals.rules.severe_issue import SevereIssueDetector
from signals.rules.thresholds import ThresholdDetector
from signals.statistics.windows import SLOW_STEP, STEP
from signals.unit_values.observations import Observations, concatenate
from signals.unit_values.observing import filter_by_kind
from sinks.formats.arrays import map_lookup
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.event_rows import UNIT_HASH_COUNT
from unit_metrics.kernel.spans import TimeSpan

_MIN_UNITS: Final = 100
"""A sample needs this many units to estimate the traffic that a rule sees."""

_MIN_UNITS_FOR_SEGMENTS: Final = 1_000
"""If a sample has this many units and none is in a segment, that segment is rare or misspelt."""

_MAX_PERIOD: Final = 30 * DAY
"""How much traffic a rule is tried on, as in a backtest. The limit also keeps out clocks that are wrong by years."""

_NO_OUTAGE_RULE: Final = ", even if you add a rule for failed requests"


def check_rules(flag: FlagSample) -> Iterator[CheckResult]:
    """Check that each rollback rule of a flag can fire with its traffic, and does not already fire for control."""
    detectors = detectors_of(flag.contract)
    results = [result for detector in detectors for result in _check_rule(detector, flag)]
    details = [FindingDetail(result) for result in results if isinstance(result, str)]
    unchecked = [*_unseen_by_rules(flag), *(result for result in results if isinstance(result, NotChecked))]
    yield from unchecked
    yield from _check_outage_time(flag) if detectors else ()
    if details:
        yield DoctorFinding("unfit_rules", "rollback rules do not fit its traffic.", details)
    elif detectors and len(flag.first_exposures) >= _MIN_UNITS and not unchecked:
        yield PassedCheck("its rollback rules fit its traffic")


def _check_outage_time(flag: FlagSample) -> Iterator[DoctorNote]:
    """Say how long a thin candidate could fail unnoticed. No setting changes that, so it is no finding."""
    topic = flag.topics.exposures
    since = max(flag.topics.now - _MAX_PERIOD, topic.complete_since)
    attempts = [request.last_attempt for request in flag.requests]
    attempts = [attempt for attempt in attempts if since <= attempt.time <= flag.topics.now]
    rules = flag.contract.rollback_rules.values()
    remark = "" if any(isinstance(rule, FailureRule | GrossHarmRule) for rule in rules) else _NO_OUTAGE_RULE
    for name in flag.contract.candidates:
        minutes = np.array([attempt.time // MINUTE for attempt in attempts if attempt.variation == name])
        if len(minutes) > 1 and (wait := unnoticed_time(np.bincount(minutes - minutes.min()))):
            yield DoctorNote(describe_unnoticed(name, wait) + remark)


def _check_rule(detector: AnyDetector, flag: FlagSample) -> Iterator[str | NotChecked]:
    """Yield the problems of one rule. Rules that count units are checked only if the sample has enough units."""
    has_enough_units = len(flag.first_exposures) >= _MIN_UNITS
    match detector:
        case SevereIssueDetector():
            yield from _check_guardrails(detector, flag)
        case SegmentHarmDetector():
            yield from _check_segments(detector, flag)
        case MissingTelemetryDetector():
            if has_enough_units:
                yield from _check_units(detector, detector.observe(flag.rows), flag)
        case ThresholdDetector():
            if has_enough_units:
                observations = detector.observe(flag.rows)
                yield from _check_control(detector, _without_outliers(observations))
                with_flagless = concatenate([observations, *_observe_flagless(detector, flag)])
                yield from _check_units(detector, with_flagless, flag)
        case GrossHarmDetector() | WorseByDetector():
            pass


def _check_guardrails(detector: SevereIssueDetector, flag: FlagSample) -> Iterator[str]:
    """Yield a problem for each watched guardrail that no event has, if a reported guardrail has a similar name."""
    reported = Counter(flag.rows["guardrail"].drop_null().to_pylist())
    rules = [rule for rule in flag.contract.rollback_rules.values() if isinstance(rule, GuardrailRule)]
    watched = {name for rule in rules for name in rule.guardrails or ()}
    for guardrail in detector.rule.guardrails or ():
        if guardrail not in reported and (similar_name := closest_name(guardrail, reported.keys() - watched)):
            count = reported[similar_name]
            yield f"{detector.name}: no guardrail event is named {guardrail}, but {count:,} are named {similar_name}"


def _check_segments(detector: SegmentHarmDetector, flag: FlagSample) -> Iterator[str | NotChecked]:
    """Yield a problem for each segment that no exposure has, if the sample has a similar segment or a busy day."""
    rule = detector.rule
    exposures = filter_by_kind(flag.rows, "exposure")
    sent_values = {*map_lookup(exposures["attributes"], rule.attribute).drop_null().to_pylist()}
    for segment in (segment for segment in rule.segments if segment not in sent_values):
        problem = f"no unit has the {rule.attribute} {segment}"
        if similar_name := closest_name(segment, sent_values.difference(rule.segments)):
            yield f"{detector.name}: {problem}, but some have {similar_name}"
        elif len(flag.first_exposures) >= _MIN_UNITS_FOR_SEGMENTS:
            day_began_at = max(event.record_time for event in flag.exposures) - DAY
            if flag.topics.exposures.has_all_since(day_began_at):
                yield f"{detector.name}: {problem}"
            else:  # the segment's users may be asleep
                command = flag.topics.command_to_read(day_began_at)
                yield NotChecked(f"whether {detector.name} can fire, as {problem} in the sample; run: {command}")


def _check_units(detector: AnyDetector, observations: Observations, flag: FlagSample) -> Iterator[str | NotChecked]:
    """Yield a problem if a rule never has enough units. That takes a whole day, since less may be a quiet night."""
    sample = flag.topics
    topics = [topic for topic in sample.topics if topic.kind in {"exposure", detector.reads or "outcome"}]
    last_event_at = max(
        (event.time for event in (*flag.exposures, *flag.outcomes) if event.time <= sample.now), default=0
    )
    since = max(last_event_at - _MAX_PERIOD, *(topic.complete_since for topic in topics))
    shortage = find_shortage(detector, observations, TimeSpan(int(since), last_event_at + STEP))

    day_began_at = last_event_at - DAY - detector.lookback
    has_day = all(topic.has_all_since(day_began_at) for topic in topics)
    if shortage and has_day and shortage.advice.is_too_early:
        yield NotChecked(f"whether {detector.name} can fire: it {shortage}")
    elif shortage and has_day:
        yield f"{detector.name} {shortage}"
    elif shortage or since > last_event_at:
        command = sample.command_to_read(day_began_at)
        yield NotChecked(f"whether {detector.name} gets enough units, as the sample is too short; run: {command}")


def _observe_flagless(detector: ThresholdDetector[Any], flag: FlagSample) -> Iterator[Observations]:
    """Yield a rule's observations of the events without a flag, if it reads such events."""
    for topic in flag.topics.topics:
        if detector.reads_tables and topic.unit_events:
            yield detector.observe(pa.Table.from_batches(topic.unit_columns).unify_dictionaries())


def _check_control(detector: ThresholdDetector[Any], observations: Observations) -> Iterator[str]:
    """Yield a problem if control is beyond the rule's threshold."""
    # Skip a rule that waits for metric windows to end, because few of them end within the sample.
    if not len(observations) or detector.units(observations, 0).delay:
        return

    rule = detector.rule
    contract = detector.contract
    # Round the sample's time span outwards to whole steps.
    begin = int(observations.time.min()) // STEP * STEP
    end = (int(observations.time.max()) // STEP + 1) * STEP

    # Test the whole sample as one long sliding window. Workers count a unit once per sliding window, so give the unit a
    # separate ID in each interval of that length.
    observations = replace(
        observations, unit=hash_rows(observations.unit, observations.time // rule.window) % UNIT_HASH_COUNT
    )
    until = math.ceil(end / SLOW_STEP) * SLOW_STEP  # means are tested only at multiples of SLOW_STEP
    whole_sample_detector = detector.with_rule(window=until - begin, minimum_units=1)

    for watch in whole_sample_detector.watch(observations, TimeRange(until - STEP, until)):
        if watch.variation == contract.control and watch.fires[0]:
            yield f"{detector.name} already fires for {watch.variation}: {watch.signal(0).summary}"


def _without_outliers(observations: Observations) -> Observations:
    """Return the events without the earliest and the latest 1%, because some clocks are wrong by years."""
    times = observations.time[observations.is_exposure] if isinstance(observations, CallEvents) else observations.time
    low, high = np.quantile(times, (0.01, 0.99)) if len(times) else (0, 0)
    return observations.at((observations.time >= low) & (observations.time <= high))


def _unseen_by_rules(flag: FlagSample) -> Iterator[NotChecked]:
    """Yield the rules that cannot see their events, because these events are missing."""
    outcome_names = {event.name for event in flag.outcomes}
    for name, rule in flag.contract.rollback_rules.items():
        match rule:
            case GrossHarmRule():
                call_event = flag.contract.flag.call_event or rule.event
                if flag.first_exposures and call_event not in outcome_names:
                    yield NotChecked(f"the rule {name} may miss unusable answers: no outcome is named {call_event}")
                yield from _unmeasured_by_guard(name, flag)
            case (
                ComparisonRule()
                | FailureRule()
                | FallbackRule()
                | GuardrailRule()
                | MetricRule()
                | SegmentRule()
                | TelemetryRule()
            ):
                pass


def _unmeasured_by_guard(rule_name: str, flag: FlagSample) -> Iterator[NotChecked]:
    """Yield a result for latency and for cost, if a variation has answers but no outcome with that field."""
    answered = {request.last_attempt.variation for request in flag.requests if request.is_answered}
    for field, harm in ((LATENCY_FIELD, "slow"), (COST_FIELD, "expensive")):
        measured = {outcome.variation for outcome in flag.outcomes if find_number(outcome.values, field) is not None}
        if unmeasured := ", ".join(sorted(answered - measured)):
            yield NotChecked(f"the rule {rule_name} cannot see {harm} answers of {unmeasured}: no outcome has {field}")
