"""The pages of rollback signals: the list, and one signal with what to do about it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from contracts.times import parse_time, to_datetime
from readout.decide.explain.rollbacks import rollback_headline
from readout.show import signal_words as words
from readout.show.web.axes import svg_path
from readout.show.web.site import render
from signals.backtest import Json
from signals.responses import RollbackRecord
from signals.signal import Signal
from signals.store import IssueReview

_MAX_LISTED: Final = 100


@dataclass(frozen=True, slots=True)
class _Chart:
    """What a rule measured around a signal. Coordinates are percentages from the top left corner."""

    since: int
    until: int
    top: float

    def x(self, time: int) -> float:
        """Return the distance of a time (µs) from the left."""
        return round(100 * (time - self.since) / max(self.until - self.since, 1), 2)

    def y(self, value: float) -> float:
        """Return the distance of a value from the top. Values below 0 are drawn at the bottom."""
        return round(100 * (1 - max(value, 0) / self.top), 2)

    def path(self, points: Sequence[Json]) -> str:
        """Return the SVG path of a curve, with gaps where it has no value."""
        return svg_path(
            None if point["value"] is None else (self.x(parse_time(point["at"])), self.y(point["value"]))
            for point in points
        )


def signals_page(
    urgent: Sequence[Signal], signals: Sequence[Signal], reviews: Mapping[str, IssueReview], now: int
) -> str:
    """Return the page that lists all urgent signals and the newest other signals. `signals` has the oldest first."""
    urgent_ids = {signal.id for signal in urgent}
    past = [signal for signal in reversed(signals) if signal.id not in urgent_ids]
    return render(
        "signals.html",
        "../",
        urgent=urgent,
        past=past[:_MAX_LISTED],
        omitted=len(past[_MAX_LISTED:]),
        state=lambda signal: _describe_status(signal, reviews.get(signal.id), now),
        to_datetime=to_datetime,
    )


def signal_page(  # noqa: PLR0913 - the parts of the page
    signal: Signal,
    review: IssueReview | None,
    now: int,
    about: Json | str,
    trace_url: str | None = None,
    *,
    rollback: RollbackRecord | None = None,
) -> str:
    """Return the page of a signal, with what its rule measured and what was done about it.

    `about` is the JSON that explains the signal, or else a sentence that says why there is no explanation.
    """
    explanation = {} if isinstance(about, str) else about
    can_restart = rollback is not None and rollback.status != "still_exposed"
    restart = words.how_to_restart(signal.flag_key) if can_restart else None
    return render(
        "signal.html",
        "../",
        signal=signal,
        review=review,
        rollback=rollback,
        headline=rollback_headline(rollback, to_datetime(now)) if rollback else signal.rule,
        restart=restart,
        is_open=signal.is_open(now),
        state=_describe_status(signal, review, now),
        about=explanation,
        note="" if explanation else about,
        chart=_chart(explanation.get("rule"), signal),
        trace_url=trace_url,
        words=words,
        to_datetime=to_datetime,
    )


def _describe_status(signal: Signal, review: IssueReview | None, now: int) -> str:
    """Say whether a signal continues or has ended, and for a severe issue whether it is acknowledged."""
    state = words.describe_end(signal.model_dump(mode="json", include={"time", "ended"}), now)
    if review is None:
        return state
    return f"{state}, {'acknowledged' if review.acknowledgement else 'awaits acknowledgement'}"


def _chart(rule: Json | None, signal: Signal) -> _Chart | None:
    """Return a chart whose axes cover a rule's curves, its threshold and the signal; None if it has no curves."""
    if rule is None or rule["measure"] == "events" or not rule["curves"]:
        return None
    points = [point for curve in rule["curves"] for point in curve["points"]]
    times = [signal.time, *(parse_time(point["at"]) for point in points)]
    values = [point["value"] or 0 for point in points]
    highest = max([1.5 * rule["limit"], *values])  # space above the threshold
    return _Chart(min(times), max(times), highest if highest > 0 else 1)
