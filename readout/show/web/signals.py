"""The pages of incidents: the list, and one incident with what to do about it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from contracts.durations import MINUTE, Duration, Instant
from contracts.times import parse_time, to_datetime
from readout.decide.explain.rollbacks import rollback_headline
from readout.show import incident_words
from readout.show import signal_words as words
from readout.show.signal_words import Json
from readout.show.web.axes import svg_path
from readout.show.web.site import render
from signals.backtest.result import Point, RuleBacktest
from signals.incident_status import IncidentStatus, by_attention
from signals.signal import Signal

_MAX_LISTED: Final = 100

_SETTLING_TIME: Final = 15 * MINUTE
"""A chart that ends less than this before now goes on to now, since its newest events may not have been stored."""


@dataclass(frozen=True, slots=True)
class _Chart:
    """What a rule measured around a signal. Coordinates are percentages from the top left corner."""

    since: Instant
    until: Instant
    top: float
    interval: Duration = 0
    """How long each value holds before its point."""
    incomplete_from: Instant | None = None
    """From this time on, events may still be on their way to the lake."""

    def x(self, time: Instant) -> float:
        """Return the distance of a time from the left."""
        return round(100 * (time - self.since) / max(self.until - self.since, 1), 2)

    def y(self, value: float) -> float:
        """Return the distance of a value from the top. Values below 0 are drawn at the bottom."""
        return round(100 * (1 - max(value, 0) / self.top), 2)

    def path(self, points: Sequence[Point]) -> str:
        """Return the SVG path of a curve, with gaps where it has no value."""
        return svg_path(
            None if point["value"] is None else (self.x(parse_time(point["at"]) - earlier), self.y(point["value"]))
            for point in points
            for earlier in ((self.interval, 0) if self.interval else (0,))
        )


def incidents_page(statuses: Sequence[IncidentStatus], now: Instant) -> str:
    """Return the page that lists all incidents that need attention, and the newest other incidents."""
    statuses = by_attention(statuses, now)
    urgent = [status for status in statuses if status.needs_attention(now)]
    past = statuses[len(urgent) :]
    return render(
        "signals.html",
        "../",
        urgent=urgent,
        past=past[:_MAX_LISTED],
        omitted=len(past[_MAX_LISTED:]),
        now=now,
        words=incident_words,
    )


def incident_page(
    status: IncidentStatus, signal: Signal, now: Instant, about: Json | str, trace_url: str | None = None
) -> str:
    """Return the page of an incident: what to do, where it is, its signals, and what the rule of `signal` measured.

    `about` is the JSON that explains the signal, or else a sentence that says why there is no explanation.
    """
    explanation = {} if isinstance(about, str) else about
    incident = status.incident
    rollback = status.rollback
    can_restart = rollback is not None and rollback.status != "still_exposed"
    return render(
        "signal.html",
        "../",
        status=status,
        incident=incident,
        signal=signal,
        rollback=rollback,
        headline=rollback_headline(rollback, to_datetime(now)) if rollback else f"Incident: {incident.subject}",
        restart=words.how_to_restart(signal.flag_key) if can_restart else None,
        listed=incident.signals[::-1][:_MAX_LISTED],
        timeline=_Chart(incident.time, min(incident.ended or now, now), top=1),
        end_of=lambda listed: words.describe_end(listed.model_dump(mode="json", include={"time", "ended"}), now),
        now=now,
        about=explanation,
        note="" if explanation else about,
        chart=_chart(explanation.get("rule"), signal, now),
        trace_url=trace_url,
        words=words,
        incident_words=incident_words,
    )


def _chart(rule: RuleBacktest | None, signal: Signal, now: Instant) -> _Chart | None:
    """Return a chart whose axes cover a rule's curves, its threshold and the signal; None if it has no curves."""
    if rule is None or rule["measure"] == "events" or not rule["curves"]:
        return None
    points = [point for curve in rule["curves"] for point in curve["points"]]
    times = [signal.time, *(parse_time(point["at"]) for point in points)]
    values = [point["value"] or 0 for point in points]
    highest = max([1.5 * rule["limit"], *values])  # space above the threshold
    interval = (rule["interval_minutes"] or 0) * MINUTE
    chart = _Chart(min(times) - interval, max(times), highest if highest > 0 else 1, interval)
    if not 0 <= now - chart.until + interval < _SETTLING_TIME:
        return chart
    newest = max((parse_time(point["at"]) for point in points if point["value"] is not None), default=chart.until)
    return replace(chart, until=max(chart.until, now), incomplete_from=newest - interval)
