"""The pages of incidents: the list, and one incident with what to do about it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, NamedTuple

from contracts.durations import MINUTE, Duration, Instant
from contracts.releases.planned_flags import PlannedFlag
from contracts.times import parse_time, to_microseconds
from readout.show import incident_words, story_words
from readout.show import signal_words as words
from readout.show.signal_words import Json
from readout.show.story_words import IncidentEvent
from readout.show.web.axes import svg_path
from readout.show.web.site import render
from signals.backtest.result import Point, RuleBacktest
from signals.incident_status import IncidentStatus, by_attention
from signals.signal import Signal

_MAX_LISTED: Final = 100

_PIN_WIDTH: Final = 22  # pixels
_MAX_PINS: Final = 12  # so many fit a phone


class _Pin(NamedTuple):
    """The mark of an incident's event above its chart."""

    number: int
    kind: str
    text: str
    x: float
    """The position of its line."""
    left: str
    """Its position in CSS: above its line, unless that would cover another pin or leave the chart."""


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
    bottom: float = 0

    def x(self, time: Instant) -> float:
        """Return the distance of a time from the left."""
        return round(100 * (time - self.since) / max(self.until - self.since, 1), 2)

    def y(self, value: float) -> float:
        """Return the distance of a value from the top."""
        return round(100 * (self.top - value) / (self.top - self.bottom), 2)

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


def incident_page(  # noqa: PLR0913 - the parts of the page
    status: IncidentStatus,
    signal: Signal,
    now: Instant,
    about: Json | str,
    trace_url: str | None = None,
    *,
    plan: PlannedFlag | None = None,
    complete_through: datetime | None = None,
    charted_at: datetime | None = None,
    has_story: bool = True,
) -> str:
    """Return the page of an incident: what to do, its course, its signals, and what the rule of `signal` measured.

    `about` is the JSON that explains the signal, or else a sentence that says why there is no explanation.
    `complete_through` is how far the lake was when that JSON was read, at `charted_at`. Without `has_story`, the
    status has only the recent traffic, or none.
    """
    explanation = {} if isinstance(about, str) else about
    incident = status.incident
    events = story_words.list_events(status) if has_story else []
    chart = _chart(explanation.get("rule"), signal, events, complete_through)
    return render(
        "signal.html",
        "../",
        status=status,
        incident=incident,
        signal=signal,
        headline=story_words.headline(status, now) or f"Incident: {incident.subject}",
        plan=plan,
        events=events,
        pins=_pins(events, chart) if chart else [],
        listed=incident.signals[::-1][:_MAX_LISTED],
        timeline=_Chart(incident.time, min(incident.ended or now, now), top=1),
        end_of=lambda listed: words.describe_end(listed.model_dump(mode="json", include={"time", "ended"}), now),
        now=now,
        about=explanation,
        note="" if explanation else about,
        chart=chart,
        charted_at=charted_at,
        gap=story_words.describe_gap(status) if has_story else "The requests have not been read yet.",
        trace_url=trace_url,
        words=words,
        incident_words=incident_words,
        story_words=story_words,
    )


def _chart(
    rule: RuleBacktest | None, signal: Signal, events: Sequence[IncidentEvent], complete_through: datetime | None
) -> _Chart | None:
    """Return a chart whose axes cover a rule's curves, its threshold and the last event; None without curves."""
    if rule is None or rule["measure"] == "events" or not rule["curves"]:
        return None
    points = [point for curve in rule["curves"] for point in curve["points"]]
    times = [signal.time, *(parse_time(point["at"]) for point in points)]
    values = [point["value"] or 0 for point in points]
    highest = max([0, 1.5 * rule["limit"], *values])  # space above the threshold
    lowest = min([0, rule["limit"], *values])
    interval = (rule["interval_minutes"] or 0) * MINUTE
    until = max([*times, *(to_microseconds(event.at) for event in events)])
    chart = _Chart(min(times) - interval, until, highest if highest > lowest else 1, interval, bottom=lowest)
    if complete_through is None or to_microseconds(complete_through) >= until:
        return chart
    return replace(chart, incomplete_from=max(to_microseconds(complete_through), chart.since))


def _pins(events: Sequence[IncidentEvent], chart: _Chart) -> list[_Pin]:
    """Return the pins of the last events within a chart, numbered as in the list of events."""
    numbered = [(number, event, chart.x(to_microseconds(event.at))) for number, event in enumerate(events, 1)]
    shown = [(number, event, x) for number, event, x in numbered if x >= 0][-_MAX_PINS:]

    pins: list[_Pin] = []
    for number, event, x in shown:
        after_others = [f"{pin.x}% + {(number - pin.number) * _PIN_WIDTH}px" for pin in pins]
        before_end = f"100% - {(len(events) - number) * _PIN_WIDTH}px"
        left = f"min(max({', '.join([f'{x}%', *after_others])}), {before_end})"
        pins.append(_Pin(number, event.kind, event.text, x, left))
    return pins
