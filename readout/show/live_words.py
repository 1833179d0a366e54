"""The texts of the live sections, shared by the terminal and the pages. All times are UTC."""

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from contracts.durations import SECOND
from contracts.metrics.request_fields import LATENCY_FIELD
from contracts.releases.commands import command
from contracts.text.formatting import amount, duration, share
from readout.decide.explain.undecided import far_worse
from readout.format import clock_time, day, format_value, join_names, shortlist
from readout.live_result import ProtectionStatus, ProvisionalMetric, RecentActivity, RequestSummary, SourceStatus
from readout.result import BaseReadout, FullReadout
from signals.rule_fit import describe_unnoticed, describe_wait
from sinks.pipeline_health import PipelineProblem
from sinks.responder_presence import ResponderMode
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS

_RESTART_BY_HAND: Final = (
    "Fix the cause, and wait for the signal to end. Then give the variation traffic again in your flag service. To "
    "leave the incident out of the results, mark its time as offline in the flag file's states."
)

_RESPONDERS: Final[Mapping[ResponderMode, str]] = {
    "rolls_back": "If a rule fires, the responder rolls this flag back.",
    "cannot_roll_back": "A responder is running, but cannot change this flag: see its log.",
    "notifies": "If a rule fires, the responder only notifies, and does not change the flag.",
}


class ActivityCell(NamedTuple):
    """A figure of the last hour. A count above 0 has its share of the requests."""

    text: str
    share: str = ""


def how_to_restart(flag_key: str, *, has_plan: bool) -> str:
    """Say how to give a variation traffic again after a rollback: by the release plan, or by hand."""
    if has_plan:
        return f"Fix the cause, and wait for the signal to end. Then run {command('advance', flag_key)}."
    return _RESTART_BY_HAND


def describe_protection(protection: ProtectionStatus, now: datetime, problem: PipelineProblem | None = None) -> str:
    """Say which rules watch the flag, and what a responder would do if a rule fired."""
    if problem and problem.is_outage:
        through = clock_time(protection.guarded_through or problem.since, now)
        return f"This flag is guarded only through {through} UTC. Do not rely on its rules."
    if protection.rule_error:
        return f"A rollback rule cannot be evaluated: {protection.rule_error}."
    if protection.is_loading:
        return "The rules are loading this flag's history. They signal outages now, and other harm in a few minutes."
    if protection.inactive_rules and not protection.is_evaluated:
        return " ".join(["No worker is evaluating the rules now.", *_blind_spots(protection)])

    notes = []
    if protection.learning_rules:
        notes.append(
            f"{join_names(protection.learning_rules)} cannot fire until there is a baseline or a running test."
        )
    if waiting := [name for name in protection.inactive_rules if name not in protection.learning_rules]:
        notes.append(f"{join_names(waiting)} cannot fire until users are split between control and a candidate.")
    if not protection.rules:
        remedy = f". {' '.join(notes)}" if notes else ": add rollbackWhen."
        return f"No rule watches this flag, so nothing would stop failed requests or other harm{remedy}"

    sentences = [f"Active rules: {shortlist(protection.rules)}.", *notes, *_blind_spots(protection)]
    if not protection.watches_failures:
        sentences.append("No rule watches failed requests.")
    if protection.responder:
        sentences.append(_RESPONDERS[protection.responder])
    else:
        since = f" since {clock_time(protection.responder_seen_at, now)} UTC" if protection.responder_seen_at else ""
        sentences.append(f"No responder has been seen{since}: run evidence respond.")
    return " ".join(sentences)


def _blind_spots(protection: ProtectionStatus) -> Iterator[str]:
    for name, seconds in protection.unnoticed_seconds.items():
        yield f"{describe_unnoticed(name, int(seconds * SECOND))}."
    for name, seconds in protection.waiting_seconds.items():
        yield f"The rule {name} {describe_wait(int(seconds * SECOND))}"
    for field, variations in protection.unmeasured.items():
        harm = "slow" if field == LATENCY_FIELD else "expensive"
        yield f"No request of {join_names(variations)} has {field}, so {harm} answers would go unnoticed."


def has_counted_values(readout: BaseReadout) -> bool:
    """Return whether the comparison has any value to show."""
    rows = readout.metrics if isinstance(readout, FullReadout) else ()
    return any(row.value is not None or row.control_value is not None for row in rows)


def provisional_metrics(readout: BaseReadout) -> list[ProvisionalMetric]:
    """Return the metrics whose provisional values are shown: those without a result, and those that are far worse."""
    rows = readout.metrics if isinstance(readout, FullReadout) else ()
    compared = {row.name for row in rows if row.value is not None and row.control_value is not None}
    too_few = {row.name for row in rows if row.verdict == "too_few"}
    alarming = {name for name, _ in far_worse(readout)}

    def lacks_result(metric: ProvisionalMetric) -> bool:
        has_values_to_come = metric.counts_from is not None
        return metric.name not in compared or (metric.name in too_few and has_values_to_come)

    return [
        metric
        for metric in readout.provisional
        if metric.name in alarming or (lacks_result(metric) and metric.name not in readout.helper_metrics)
    ]


def has_provisional_values(readout: BaseReadout) -> bool:
    return any(metric.variations for metric in provisional_metrics(readout))


def lacks_all_values(readout: BaseReadout) -> bool:
    """Return whether units have entered, but no metric has even a provisional value."""
    has_values = any(metric.variations for metric in readout.provisional)
    return bool(readout.provisional) and any(readout.units.values()) and not has_values


def provisional_cell(metric: ProvisionalMetric, variation: str) -> tuple[str, str]:
    """Return the texts of a variation's provisional value, and of the number of units that have a value."""
    if (provisional := metric.variations.get(variation)) is None:
        return "no value", ""
    return format_value(provisional.value, metric), f"{provisional.units:,}"


def when_counted(metric: ProvisionalMetric, now: datetime) -> str:
    """Say when the provisional values will count for a verdict."""
    if metric.counts_from is None or metric.all_count_at is None:  # no value is waiting for its window to end
        return "already" if metric.variations else "–"
    if metric.counts_from > now:
        return f"from {clock_time(metric.counts_from, now)}"
    if metric.all_count_at > now:
        return f"all by {clock_time(metric.all_count_at, now)}"
    return "once later events are read"


def last_seen(metric: ProvisionalMetric, now: datetime) -> dict[str, str]:
    """Return how long ago each source of a metric was seen, by the source's name."""
    return {source.name: _seen(source, now) for source in metric.sources}


def _seen(source: SourceStatus, now: datetime) -> str:
    if source.last_seen:
        return ago(source.last_seen, now)
    return f"not since {day(source.searched_since)}" if source.searched_since else "never"


def describe_missing_values(readout: BaseReadout) -> str:
    """Say when the metrics' events last came, in place of a table that would have no value."""
    seen = {name: time for metric in readout.provisional for name, time in last_seen(metric, readout.as_of).items()}
    return f"No metric has a value yet. Last seen: {'; '.join(f'{name} {time}' for name, time in seen.items())}."


def source_hints(readout: BaseReadout) -> list[str]:
    """List the event and field names that have arrived, for metrics whose own event or field is missing."""
    sources = [source for metric in readout.provisional for source in metric.sources]
    return [*dict.fromkeys(hint for source in sources for hint in _hints(source))]


def _hints(source: SourceStatus) -> Iterator[str]:
    """Say which events did arrive if a metric's event never has, and which fields if its field never has."""
    if source.other_events:
        period = f" since {day(source.searched_since)}" if source.searched_since else ""
        others = join_names(source.other_events)
        yield f"No event named {source.name!r} has arrived{period}. Events that did arrive: {others}."
    if source.other_fields is not None:
        yield f"No {source.name!r} event has the field {source.field!r}. Its fields: {join_names(source.other_fields)}."


def describe_span(activity: RecentActivity, now: datetime) -> str:
    """Say which time the totals of an hour's activity cover."""
    if activity.since is None:
        return "The last hour"
    cause = "the split changed" if activity.change == "split" else "the error rate, latency or cost changed"
    return f"Since {clock_time(activity.since, now)} UTC, when {cause}"


def activity_table(by_variation: Mapping[str, RequestSummary]) -> dict[str, list[ActivityCell]]:
    """Return the columns of a table of requests by their titles, with a cell per variation.

    A fault of answers, such as `truncated`, gets a column if any answer had that fault.
    """
    summaries = [*by_variation.values()]
    faults = [fault for fault in ANSWER_FAULTS if any(getattr(summary, fault) for summary in summaries)]

    columns = {"requests": [ActivityCell(f"{summary.requests:,}") for summary in summaries]}
    for field in ("unanswered", *faults, "fallbacks"):
        columns[field] = [_count_cell(summary, field) for summary in summaries]
    columns["median latency"] = [ActivityCell(format_latency(summary.latency_ms)) for summary in summaries]
    columns["mean cost"] = [ActivityCell(format_cost(summary.cost)) for summary in summaries]
    return columns


def share_of_requests(summary: RequestSummary, field: str) -> float | None:
    """Return the count in a field of the summary, such as `refused`, as a share of its requests; None without any."""
    return min(int(getattr(summary, field)) / summary.requests, 1) if summary.requests else None


def _count_cell(summary: RequestSummary, field: str) -> ActivityCell:
    """Return the count in a field of the summary, with its share of the requests if it is above 0."""
    request_share = share_of_requests(summary, field)
    return ActivityCell(f"{getattr(summary, field):,}", share(request_share) if request_share else "")


def format_latency(milliseconds: float | None) -> str:
    return "–" if milliseconds is None else f"{amount(milliseconds)} ms"


def format_cost(cost: float | None) -> str:
    return "–" if cost is None else f"${amount(cost)}"


def describe_age(readout: BaseReadout) -> str:
    """Say which parts of a readout with a stored comparison are how old."""
    return f"The comparison is from {comparison_time(readout)}. Signals, steps and the last hour are current."


def comparison_time(readout: BaseReadout) -> str:
    return f"{clock_time(readout.as_of, readout.now)} UTC, {ago(readout.as_of, readout.now)}"


def ago(time: datetime, now: datetime) -> str:
    return f"{duration((now - time) // timedelta(microseconds=1))} ago"
