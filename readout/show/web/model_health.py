"""The charts of a model between tests: its last hour and its last week, against its usual range."""

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from markupsafe import Markup

from readout.live_result import ModelHealth, RecentActivity, UsualFigure
from readout.show import live_words
from readout.show.health_words import MEASURES, Measure
from readout.show.web.axes import MIN_SHARE_AXIS, PlotLine, PlotPoint, TimeAxis, TimePlot, ValueAxis
from readout.show.web.site import render

_HOUR: Final = timedelta(hours=1)


class _MeasureRow(NamedTuple):
    measure: Measure
    last_hour: float | None
    usual: UsualFigure | None
    charts: list[tuple[TimePlot, TimeAxis]]


def health_section(health: ModelHealth, activity: RecentActivity, now: datetime) -> Markup:
    """Return the HTML that takes the place of "Right now". The server refreshes it in the same way."""
    rows = [*_rows(health, activity, now)]
    html = render("model_health.html", "", health=health, activity=activity, now=now, rows=rows, words=live_words)
    return Markup(html)  # noqa: S704 - the template escapes


def _rows(health: ModelHealth, activity: RecentActivity, now: datetime) -> Iterator[_MeasureRow]:
    summaries = {step.at: step.variations.get(health.variation) for step in activity.chart_steps}
    total = activity.variations.get(health.variation)

    for kind, measure in MEASURES.items():
        usual = health.usual.get(kind)
        last_hour = {at: measure.of(summary) if summary else None for at, summary in summaries.items()}
        last_week = _every_hour(usual.hours, now) if usual else {}

        # Both charts share an axis, so that their heights can be compared.
        values = [value for value in (*last_hour.values(), *last_week.values()) if value is not None]
        shown = [0, MIN_SHARE_AXIS * (kind == "unusable"), *values, *((usual.low, usual.high) if usual else ())]
        axis = ValueAxis(min(shown), max(shown))
        spans = [("The last hour", last_hour, activity.chart_step), ("The last week", last_week, _HOUR.total_seconds())]

        charts = []
        for title, series, step_s in spans:
            if series and values:
                time = TimeAxis([*series], step_s, ["usual", "seen"])
                steps = [{} if value is None else {"seen": value} for value in series.values()]
                lines = [*time.lines(steps, axis, measure.format)]
                charts.append((TimePlot(title, axis.ticks(measure.format), lines, band=_band(usual, axis)), time))
        yield _MeasureRow(measure, measure.of(total) if total else None, usual, charts)


def _every_hour(hours: Mapping[datetime, float], now: datetime) -> dict[datetime, float | None]:
    first = min(hours)
    starts = (first + number * _HOUR for number in range((now - first) // _HOUR))
    return {start: hours.get(start) for start in starts}


def _band(usual: UsualFigure | None, axis: ValueAxis) -> PlotLine | None:
    if usual is None:
        return None
    top = axis.place(usual.high)
    bottom = axis.place(usual.low)
    return PlotLine(0, [PlotPoint(0, top), PlotPoint(100, top), PlotPoint(100, bottom), PlotPoint(0, bottom)])
