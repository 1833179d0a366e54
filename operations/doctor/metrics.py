"""Checks that events have the values which the metrics of the flag files read."""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from statistics import median
from typing import Final

from contracts.conditions import OF_GUARDRAILS, Condition
from contracts.figures import duration
from contracts.flags import Metric
from contracts.lookalikes import most_alike
from contracts.times import format_time
from operations.doctor.findings import LEAST_RECORDS, Detail, Finding, Fine, NotChecked, Result, Share
from operations.doctor.sample import FlagSample, SampledEvent
from operations.doctor.variations import are_uneven, by_variation

MANY: Final = 100  # units whose value is never no, before a service is said to leave that out
LEAST_LACKING: Final = 0.05  # of the units: fewer may lack a value at the edges of the sample
CERTAIN: Final = 20.0  # natural logarithm of the odds against chance when a field has disappeared
_SHOWN: Final = 3


def check_metrics(flag: FlagSample) -> Iterator[Result]:
    """Check the metrics of a flag that has outcomes."""
    has_outcomes = flag.outcomes or (flag.exposures and flag.topics.outcomes.unit_events)
    if not has_outcomes or not flag.contract.all_metrics:
        return
    age = flag.topics.now - flag.exposures[0].time if flag.exposures else 0
    delays = _delays(flag)
    details: list[Detail] = []
    unknown: list[str] = []
    for metric in flag.metrics:
        if metric.table:
            continue
        events = _events_for(metric, flag)
        problem = _names_flag(metric, flag) or _unmet(metric, events)
        events = [event for event in events if event.name != metric.event or _meets(metric, event)]
        problem = problem or _ignored(metric, events) or _problem(metric, events, flag)
        values = [event for event in events if event.name == metric.event and metric.field in {None, *event.values}]
        if not problem and values:
            problem = _odd_values(metric, values, delays)
        elif not problem:
            has = f" has {metric.field}" if metric.field else ""
            is_rare = metric.reads == "guardrail" or metric.field is None or metric.missing is not None
            is_rare |= bool(metric.where)
            if age >= metric.window_us and not is_rare:
                problem = f"no {metric.event}{has}"
            else:
                unknown.append(f"whether {metric.name} can be read, as no {metric.event}{has or ' came'} yet")
        if problem:
            details.append(Detail(f"{metric.name}: {problem}"))
    if details:
        yield Finding("metrics_without_values", "metrics lack values.", details)
    yield from map(NotChecked, unknown)
    if not details and not unknown:
        yield Fine("outcomes have the values of all metrics, in all variations alike")


def _events_for(metric: Metric, flag: FlagSample) -> list[SampledEvent]:
    """Return the events among which a metric finds its own, by time. A customer's are only those without a flag."""
    with_flag = [] if metric.unit else flag.with_flag(metric)
    return sorted([*with_flag, *flag.without_flag(metric)], key=attrgetter("time"))


def _names_flag(metric: Metric, flag: FlagSample) -> str | None:
    """Return that the events of a metric by customer, for example, name the flag, if they do."""
    if metric.unit is None or any(event.name == metric.event for event in flag.without_flag(metric)):
        return None
    if not any(event.name == metric.event for event in flag.with_flag(metric)):
        return None
    return f"every {metric.event} names the flag, but a metric by {metric.unit} reads only events without one"


def _conditions(metric: Metric) -> list[Condition]:
    """Return a metric's conditions on fields of the service's own."""
    return [each for each in metric.where if metric.reads != "guardrail" or each.field not in OF_GUARDRAILS]


def _meets(metric: Metric, event: SampledEvent) -> bool:
    return all(condition.holds(event.attributes, event.values) for condition in _conditions(metric))


def _unmet(metric: Metric, events: Sequence[SampledEvent]) -> str | None:
    """Return that `where` names a field that no event has, or a value that they spell otherwise."""
    named = [event for event in events if event.name == metric.event]
    for condition in _conditions(metric) if len(named) >= LEAST_RECORDS else ():
        field = condition.field
        texts = {event.attributes[field] for event in named if field in event.attributes}
        if condition.needs_field and not texts and not any(field in event.values for event in named):
            others = {name for event in named for name in (*event.values, *(odd.name for odd in event.odd))}
            alike = most_alike(field, others)
            return f"no {metric.event} has {field}, which where names{f'; did you mean {alike}?' if alike else ''}"
        for wanted in sorted({*condition.texts} - texts):
            if alike := most_alike(wanted, texts - {*condition.texts}):
                return f"{field} is never {wanted}, as where has it; did you mean {alike}?"
    return None


def _ignored(metric: Metric, events: Sequence[SampledEvent]) -> str | None:
    """Return why workers ignore the field of a metric, if they often do."""
    named = [event for event in events if event.name == metric.event]
    reasons = [odd.why for event in named for odd in event.odd if odd.name == metric.field]
    share = Share(len(reasons), len(named))
    return f"{metric.field} is {reasons[0]} in {share} outcomes" if share.matters else None


def _problem(metric: Metric, events: Sequence[SampledEvent], flag: FlagSample) -> str | None:
    """Return what keeps a metric from reading some of the events, or None."""
    read = {(each.event, each.field) for each in flag.metrics}
    named = [event for event in events if event.name == metric.event]
    if not named:
        of_any_flag = {each.event for other in flag.topics.flags for each in other.metrics}
        names = {event.name for event in events if event.flag or event.name not in of_any_flag}
        alike = most_alike(metric.event, names - {name for name, _ in read})
        count = sum(event.name == alike for event in events)
        return f"no {metric.reads} is named {metric.event}, but {count:,} are named {alike}" if alike else None
    if (field := metric.field) is None:
        return None
    lacking = [event for event in named if field not in event.values]
    if alike := most_alike(
        field, {name for each in lacking for name in each.values if (metric.event, name) not in read}
    ):
        renamed = Share(sum(alike in event.values for event in lacking), len(named))
        if renamed.matters:
            return f"{renamed} {metric.event} have {alike} in place of {field}"
    if lacking and len(lacking) < len(named):
        return _ended(field, named) or _uneven(field, named, flag) or _only_yes(metric, field, named)
    return None


def _ended(field: str, events: Sequence[SampledEvent]) -> str | None:
    """Return that a field is gone since a time, if it is."""
    having = [place for place, event in enumerate(events) if field in event.values]
    before, after = events[: having[-1] + 1], events[having[-1] + 1 :]
    usual = len(having) / (len(before) + 1)
    if -len(after) * math.log1p(-usual) < CERTAIN:
        return None
    since = format_time(before[-1].time)[:16].replace("T", " ")
    appeared = {name for event in after for name in event.values}.difference(*(event.values for event in before))
    instead = f"; since then they have {', '.join(sorted(appeared)[:_SHOWN])}" if appeared else ""
    return (
        f"none of the last {len(after):,} {after[0].name} has {field}, which {usual:.0%} had until {since} UTC{instead}"
    )


def _uneven(field: str, events: Sequence[SampledEvent], flag: FlagSample) -> str | None:
    """Return how many units have the field by variation, if that differs."""
    parts = by_variation(flag, events, {event.unit for event in events if field in event.values})
    counts = ", ".join(f"{name} {part}" for name, part in parts.items())
    return f"the variations differ in how many units have {field}: {counts}" if are_uneven(parts) else None


def _only_yes(metric: Metric, field: str, events: Sequence[SampledEvent]) -> str | None:
    """Return that a field is never no but often missing, if it is."""
    if metric.kind != "proportion" or metric.missing is not None:
        return None
    units = {event.unit for event in events}
    values = {event.unit: event.values[field] for event in events if field in event.values}
    lacking = Share(len(units - values.keys()), len(units))
    if len(values) < MANY or not all(values.values()) or lacking.some < LEAST_LACKING * lacking.of:
        return None
    return f"{field} is never false, and {lacking} units lack it: the service seems to leave out false"


def _odd_values(metric: Metric, events: Sequence[SampledEvent], delays: Mapping[str, int]) -> str | None:
    """Return what is wrong with the values that a metric of outcomes reads: their meaning, or when they come."""
    if metric.reads != "outcome" or metric.field is None:
        return None
    odd = Counter(value for event in events if (value := event.values[metric.field]) not in {0, 1})
    if metric.kind == "proportion" and Share(odd.total(), len(events)).matters:
        [(value, count)] = odd.most_common(1)
        part = Share(count, len(events))
        return f"{metric.field} is {value:g} in {part} outcomes, and a proportion needs true or false"
    known = [delays[event.place] for event in events if event.place in delays]
    late = Share(sum(delay >= metric.window_us for delay in known), len(known))
    if late.some < max(LEAST_RECORDS, late.of / 2):
        return None
    what = f"{late} outcomes with {metric.field} come after its window has ended"
    return f"{what}; half of them take {duration(median(known))} or more"


def _delays(flag: FlagSample) -> Mapping[str, int]:
    """Return how long after the last exposure of its unit each outcome came, by place."""
    exposed = defaultdict[str, list[tuple[int, float]]](list)
    for event in flag.exposures:
        exposed[event.unit].append((event.time, event.sent))
    delays = {}
    for event in (*flag.outcomes, *flag.topics.without_flag["outcome"]):
        if number := bisect_right(exposed[event.unit], (event.time, math.inf)):
            time, sent = exposed[event.unit][number - 1]
            delays[event.place] = int(min(event.time - time, event.sent - sent))  # a wrong clock changes one of them
    return delays
