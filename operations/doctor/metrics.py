"""Checks that events have the values which the metrics of the flag files read."""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from statistics import median
from typing import Final

from contracts.durations import HOUR
from contracts.flags import Metric
from contracts.metrics.conditions import GUARDRAIL_CONDITION_FIELDS, Condition
from contracts.metrics.request_fields import COST_FIELD
from contracts.metrics.traits import (
    TOKENS_FIX,
    counts_absent_field_as_zero,
    counts_single_yes,
    declares_missing,
    filter_fix,
    filtered_as_false,
    may_ignore_zeros,
    needs_prices,
    needs_usage,
    omissible_field,
    omission_fix,
    omitted_false_fix,
)
from contracts.text.formatting import duration
from contracts.text.lookalikes import closest_name
from contracts.wire.spellings import find_number, is_same_field
from operations.doctor.findings import (
    MIN_FAULTY_RECORDS,
    CheckResult,
    DoctorFinding,
    FindingDetail,
    NotChecked,
    PassedCheck,
    SampleShare,
)
from operations.doctor.sample import MIN_SILENT_UNITS, FlagSample, SampledEvent
from operations.doctor.variations import are_uneven, shares_by_variation

MIN_TRUE_UNITS: Final = 100  # with this many true values and no false value, a service seems to omit false
# An omitted `false` is suspected only if this share of the units lacks the field. A few units may lack it just because
# some of their events are outside the sample.
MIN_LACKING_SHARE: Final = 0.05
MIN_LOG_ODDS: Final = 20.0  # a field has disappeared if the chance of its absence is below e^-20
_MAX_SHOWN: Final = 3


def check_metrics(flag: FlagSample) -> Iterator[CheckResult]:
    """Check that the sampled events give each metric of a flag a value. Metrics from tables are skipped."""
    has_outcomes = flag.outcomes or (flag.exposures and flag.topics.without_flag["outcome"])
    if not flag.contract.all_metrics:
        return
    if not has_outcomes:
        if flag.misses_events_in(flag.topics.outcomes):
            yield _outside_sample("its metrics", flag)
        return
    delays = _outcome_delays(flag)
    metrics = [metric for metric in flag.contract.plain_metrics if not metric.table]
    cost_metrics = [metric for metric in metrics if needs_prices(metric, flag.contract.call_event)]
    unpriced = [*_unpriced_variations(cost_metrics[0], flag)] if cost_metrics else []
    if unpriced:
        names = ", ".join(metric.name for metric in cost_metrics)
        yield DoctorFinding("calls_without_price", f"calls have no price, so {names} cannot be compared.", unpriced)
        metrics = [metric for metric in metrics if metric not in cost_metrics]

    results = [_check_metric(metric, flag, delays) for metric in metrics]
    details = [result for result in results if isinstance(result, FindingDetail)]
    unchecked = [result for result in results if isinstance(result, NotChecked)]
    if details:
        yield DoctorFinding("metrics_without_values", "metrics lack values.", details)
    yield from unchecked
    if not details and not unchecked and not unpriced:
        yield PassedCheck("outcomes have the values of all metrics, in all variations alike")


def _unpriced_variations(metric: Metric, flag: FlagSample) -> Iterator[FindingDetail]:
    """Yield each variation whose answers have no cost at all: not even an unreadable one, or under a similar name."""
    for variation in flag.contract.variations:
        outcomes = [event for event in flag.outcomes if event.name in metric.events and event.variation == variation]
        requests = [request for request in flag.requests if request.last_attempt.variation == variation]
        unanswered = sum(not request.is_answered for request in requests)
        if min(len(outcomes), len(requests)) <= unanswered:
            continue

        fields = {name for event in outcomes for name in event.values}
        fields |= {odd.name for event in outcomes for odd in event.odd_fields}
        has_cost = any(is_same_field(name, COST_FIELD) for name in fields) or closest_name(COST_FIELD, fields)
        if not has_cost:
            yield FindingDetail(f"{variation}: none of {len(outcomes):,} {metric.event} has {metric.field}")


def _check_metric(metric: Metric, flag: FlagSample, delays: Mapping[str, int]) -> FindingDetail | NotChecked | None:
    """Return a metric's first problem, or why it cannot be checked yet; None if it is fine."""
    events = _events_for(metric, flag)
    omission = _check_omission(metric, events, flag)
    if isinstance(omission, FindingDetail):
        return omission

    problem = _check_flagless(metric, flag) or _check_conditions(metric, events, flag)
    # Events of other names stay, since one of them may be the metric's event under a misspelt name.
    events = [event for event in events if event.name not in metric.events or _meets_conditions(metric, event)]
    problem = problem or _check_ignored_field(metric, events) or _check_event_and_field(metric, events, flag)
    if not problem:
        with_value = [
            event for event in events if event.name in metric.events and metric.read(event.values) is not None
        ]
        if not with_value:
            return _explain_no_values(metric, events, flag)
        problem = _check_values(metric, with_value, delays)
    if problem and omission:  # omitted zeros may be the cause
        problem += f"; if an absent {omissible_field(metric)} means 0, {omission_fix(metric)}"
    return FindingDetail(f"{metric.name}: {problem}") if problem else omission


def _explain_no_values(metric: Metric, events: Sequence[SampledEvent], flag: FlagSample) -> FindingDetail | NotChecked:
    """Judge a metric without any value.

    That is a problem only if its window has passed, its event is not rare, and the sample would have had a value.
    """
    has_field = f" has {metric.field}" if metric.field else ""
    # Such events need not happen to every unit, so their absence from a sample proves nothing.
    is_rare = metric.reads == "guardrail" or metric.field is None or declares_missing(metric) or metric.where
    sample_age = flag.topics.now - flag.exposures[0].time if flag.exposures else 0
    if sample_age >= metric.window_us and not is_rare and _proves_missing_field(metric, events, flag):
        fix = f"; {TOKENS_FIX}" if needs_usage(metric) else ""
        return FindingDetail(f"{metric.name}: no {metric.event}{has_field}{fix}")
    if flag.misses_events_in(flag.topics.topic_of(metric)):
        return _outside_sample(metric.name, flag)
    when = "yet" if flag.topics.topic_of(metric).is_read_whole else "in the sample"
    return NotChecked(f"whether {metric.name} can be read, as no {metric.event}{has_field or ' came'} {when}")


def _proves_missing_field(metric: Metric, events: Sequence[SampledEvent], flag: FlagSample) -> bool:
    """Return whether a field that none of these events has is really missing, and not just outside the sample."""
    units = {event.unit for event in events if event.name in metric.events}
    return len(units) >= MIN_SILENT_UNITS or flag.proves_absence(metric)


def _outside_sample(subject: str, flag: FlagSample) -> NotChecked:
    reason = "the sample lacks events of the exposed units"
    return NotChecked(f"whether {subject} can be read, as {reason}; run: {flag.command_to_follow()}")


def _events_for(metric: Metric, flag: FlagSample) -> list[SampledEvent]:
    """Return the events that a metric could read, by time. A metric with its own `unit` reads only flagless events."""
    with_flag = [] if metric.unit else flag.with_flag(metric)
    return sorted([*with_flag, *flag.without_flag(metric)], key=attrgetter("time"))


def _check_flagless(metric: Metric, flag: FlagSample) -> str | None:
    """Return a problem if a metric has its own `unit`, such as a customer, but all its events name the flag."""
    if metric.unit is None or any(event.name in metric.events for event in flag.without_flag(metric)):
        return None
    if not any(event.name in metric.events for event in flag.with_flag(metric)) or not flag.proves_absence(metric):
        return None
    return f"every {metric.event} names the flag, but a metric by {metric.unit} reads only events without a flag"


def _custom_conditions(metric: Metric) -> list[Condition]:
    """Return a metric's conditions on custom fields."""
    if metric.reads != "guardrail":
        return [*metric.where]
    return [condition for condition in metric.where if condition.field not in GUARDRAIL_CONDITION_FIELDS]


def _meets_conditions(metric: Metric, event: SampledEvent) -> bool:
    """Return whether an event meets the metric's conditions on custom fields."""
    return all(condition.holds(event.attributes, event.values) for condition in _custom_conditions(metric))


def _check_conditions(metric: Metric, events: Sequence[SampledEvent], flag: FlagSample) -> str | None:
    """Return a problem if `where` names a field that no event has, or a value that events spell differently."""
    metric_events = [event for event in events if event.name in metric.events]
    if len(metric_events) < MIN_FAULTY_RECORDS:
        return None
    for condition in _custom_conditions(metric):
        field = condition.field
        sent_values = {event.attributes[field] for event in metric_events if field in event.attributes}
        is_number = any(find_number(event.values, field) is not None for event in metric_events)
        if condition.needs_field and not sent_values and not is_number:
            sent_fields = {name for event in metric_events for name in event.values}
            sent_fields |= {odd.name for event in metric_events for odd in event.odd_fields}
            similar_name = closest_name(field, sent_fields)
            hint = f"; did you mean {similar_name}?" if similar_name else ""
            if similar_name or _proves_missing_field(metric, events, flag):
                return f"no {metric.event} has {field}, which the metric's where condition needs{hint}"
        if field == filtered_as_false(metric) and _is_only_true(field, metric_events):
            return f"{field} is always true or absent: the service seems to leave out false; {filter_fix(metric)}"
        for wanted in sorted({*condition.texts} - sent_values):
            if similar_name := closest_name(wanted, sent_values - {*condition.texts}):
                return (
                    f"{field} is never {wanted}, which the metric's where condition names; did you mean {similar_name}?"
                )
    return None


def _is_only_true(field: str, events: Sequence[SampledEvent]) -> bool:
    """Return whether a field is true in some events and absent from many, but never false."""
    values = Counter(find_number(event.values, field) for event in events)
    return values.keys() == {1, None} and values[None] >= MIN_TRUE_UNITS


def _check_ignored_field(metric: Metric, events: Sequence[SampledEvent]) -> str | None:
    """Return why workers ignore the field of a metric, if they often do."""
    metric_events = [event for event in events if event.name in metric.events]
    reasons = [odd.why for event in metric_events for odd in event.odd_fields if is_same_field(odd.name, metric.field)]
    share = SampleShare(len(reasons), len(metric_events))
    return f"{metric.field} is {reasons[0]} in {share.of('outcome')}" if share.is_substantial else None


def _check_event_and_field(metric: Metric, events: Sequence[SampledEvent], flag: FlagSample) -> str | None:
    """Return a problem if the metric's event or field is misspelt, or the field is missing from some events."""
    metric_events = [event for event in events if event.name in metric.events]
    if not metric_events:
        return _check_event_name(metric, events, flag)
    if (field := metric.field) is None:
        return None
    used_fields = {(event, other.field) for other in flag.contract.plain_metrics for event in other.events}
    lacking = [event for event in metric_events if find_number(event.values, field) is None]
    unused_fields = {name for event in lacking for name in event.values if (event.name, name) not in used_fields}
    if similar_name := closest_name(field, unused_fields):
        renamed = SampleShare(sum(similar_name in event.values for event in lacking), len(metric_events))
        if renamed.is_substantial:
            return f"{renamed} {metric.event} have {similar_name} in place of {field}"
    do_only_some_lack_it = 0 < len(lacking) < len(metric_events)
    if do_only_some_lack_it and metric.default is None:
        return _check_field_balance(field, metric_events, flag)
    return None


def _check_event_name(metric: Metric, events: Sequence[SampledEvent], flag: FlagSample) -> str | None:
    """For a metric whose event never occurs, return a problem if an event that no metric reads has a similar name."""
    read_by_any_flag = {
        name
        for other in flag.topics.flags
        for other_metric in other.contract.plain_metrics
        for name in other_metric.events
    }
    unread_names = {event.name for event in events if event.flag}
    # An event without a flag may be meant for another flag's metric, or have pushed the right events out of the sample.
    followed = {event.unit for event in flag.followed_in(flag.topics.topic_of(metric))}
    proves_absence = flag.proves_absence(metric)
    unread_names |= {event.name for event in events if proves_absence or event.unit in followed} - read_by_any_flag
    unread_names -= {name for other_metric in flag.contract.plain_metrics for name in other_metric.events}
    similar_name = closest_name(metric.event, unread_names)
    if not similar_name:
        return None
    count = sum(event.name == similar_name for event in events)
    return f"no {metric.reads} is named {metric.event}, but {count:,} are named {similar_name}"


def _check_field_balance(field: str, events: Sequence[SampledEvent], flag: FlagSample) -> str | None:
    """Return a problem if the variations differ in the share of units that have the field."""
    units_with_field = {event.unit for event in events if find_number(event.values, field) is not None}
    shares = shares_by_variation(flag, events, units_with_field)
    counts = ", ".join(f"{name} {share}" for name, share in shares.items())
    return f"the variations differ in how many units have {field}: {counts}" if are_uneven(shares) else None


def _check_omission(
    metric: Metric, events: Sequence[SampledEvent], flag: FlagSample
) -> FindingDetail | NotChecked | None:
    """Return a problem if a field is often absent, and otherwise always true.

    A number that is never 0 may be optional, like a rating, so the sample cannot tell whether its zeros are left out.
    """
    field = omissible_field(metric)
    if field is None or metric.default is not None or not may_ignore_zeros(metric):
        return None
    events = [event for event in events if event.name in metric.events]
    if metric.field:
        events = [event for event in events if _meets_conditions(metric, event)]
    present = [(event.unit, number) for event in events if (number := find_number(event.values, field)) is not None]
    numbers = {number for _, number in present}
    units_with_field = {unit for unit, _ in present}

    absent = SampleShare(len(events) - len(present), len(events))
    ignored = absent.part
    if counts_absent_field_as_zero(metric):
        ignored -= sum(event.unit not in units_with_field for event in events)
    unanswered = sum(not request.is_answered for request in flag.requests) / max(len(flag.requests), 1)
    if not present or 0 in numbers or ignored < (MIN_LACKING_SHARE + unanswered) * len(events):
        return None

    fix = omitted_false_fix(metric) if numbers == {1} else omission_fix(metric)
    is_conversion = counts_single_yes(metric) and len(present) == len(units_with_field)
    if numbers == {1} and len(units_with_field) >= MIN_TRUE_UNITS and not is_conversion:
        cause = f"{field} is always true, and {absent} {metric.event} lack it: the service seems to leave out false"
        return FindingDetail(f"{metric.name}: {cause}; {fix}")
    return NotChecked(f"whether {field} is 0 in the {absent} {metric.event} that lack it; if so, {fix}")


def _check_values(metric: Metric, events: Sequence[SampledEvent], delays: Mapping[str, int]) -> str | None:
    """Return a problem if a proportion's values are not booleans, or most values come after the metric window."""
    if metric.reads != "outcome" or metric.field is None:
        return None
    non_booleans = Counter(value for event in events if (value := metric.read(event.values)) not in {0, 1})
    if metric.kind == "proportion" and SampleShare(non_booleans.total(), len(events)).is_substantial:
        [(value, count)] = non_booleans.most_common(1)
        share = SampleShare(count, len(events))
        return f"{metric.field} is {value:g} in {share.of('outcome')}, and a proportion needs true or false"
    known_delays = [delays[event.position] for event in events if event.position in delays]
    late = SampleShare(sum(delay >= metric.window_us for delay in known_delays), len(known_delays))
    if late.part < max(MIN_FAULTY_RECORDS, late.total / 2):
        return None
    problem = f"{late.of('outcome')} with {metric.field} came after its window had ended"
    hours = sorted(known_delays)[len(known_delays) * 99 // 100] // HOUR + 1
    return f"{problem}; half of them take {duration(median(known_delays))} or more, and window: {hours}h holds 99%"


def _outcome_delays(flag: FlagSample) -> Mapping[str, int]:
    """Return how long after the last exposure of its unit each outcome came, by the outcome's position.

    Units that were exposed before the sample of outcomes begins are left out: it has only their slowest outcomes.
    """
    if not flag.topics.exposures.is_read_to_end:  # a unit's last exposure may be unread
        return {}
    exposure_times = defaultdict[str, list[tuple[int, float]]](list)
    for event in flag.exposures:
        if event.record_time >= flag.topics.outcomes.complete_since:
            exposure_times[event.unit].append((event.time, event.record_time))
    delays = {}
    for event in (*flag.outcomes, *flag.topics.without_flag["outcome"]):
        if earlier_count := bisect_right(exposure_times[event.unit], (event.time, math.inf)):
            exposed_at, exposure_sent_at = exposure_times[event.unit][earlier_count - 1]
            # A wrong clock can inflate the delay in event time or in Kafka record time, so use the smaller delay.
            delays[event.position] = int(min(event.time - exposed_at, event.record_time - exposure_sent_at))
    return delays
