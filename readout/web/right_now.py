"""The section "Right now" of a readout's page. The server refreshes it more often than the rest of the page."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final

from markupsafe import Markup

from contracts.formatting import digits
from readout.live import words
from readout.live.rows import RecentActivity
from readout.web.axes import TimeAxis, TimePlot, ValueAxis
from readout.web.site import render

_SECTION: Final = re.compile(r'<section id="right-now".*?</section>', re.DOTALL)

_COUNTS: Final = {"requests": "Requests", "unanswered": "Unanswered requests", "fallbacks": "Fallbacks"}
_MEASURES: Final[Mapping[str, tuple[str, Callable[[float], str]]]] = {
    "latency_ms": ("Median latency", words.format_latency),
    "cost": ("Mean cost per request", words.format_cost),
}
_MIN_COUNT_AXIS: Final = 2  # a shorter axis would have ticks at fractions


def right_now_section(activity: RecentActivity, now: datetime, variations: Iterable[str]) -> Markup:
    """Return the section. `variations` has the order of the colours in the page's other charts."""
    time = TimeAxis([step.at for step in activity.steps], activity.step, [*variations, *activity.variations])
    plots = [*_count_plots(activity, time), *_measure_plots(activity, time)]
    html = render("right_now.html", "", activity=activity, now=now, time=time, plots=plots, words=words)
    return Markup(html)  # noqa: S704 - the template escapes


def replace_right_now(page: str, section: str) -> str:
    return _SECTION.sub(lambda _: section, page, count=1)


def _count_plots(activity: RecentActivity, time: TimeAxis) -> Iterator[TimePlot]:
    """Yield the charts of counts. They end at the newest request, because later events may not be in the lake yet."""
    newest_step = max((step.at for step in activity.steps if step.variations), default=None)
    if newest_step is None:
        return

    for field, title in _COUNTS.items():
        steps = _figures(activity, field)
        highest = max((count for step in steps for count in step.values()), default=0)
        for step, counts in zip(activity.steps, steps, strict=True):
            if step.at <= newest_step:
                counts.update({name: 0 for name in activity.variations if name not in counts})
        if highest or field != "fallbacks":
            axis = ValueAxis(0, max(highest, _MIN_COUNT_AXIS))
            yield TimePlot(
                title, axis.ticks(digits), [*time.lines(steps, axis, digits)], incomplete_from=time.x(newest_step)
            )


def _measure_plots(activity: RecentActivity, time: TimeAxis) -> Iterator[TimePlot]:
    for field, (title, write) in _MEASURES.items():
        steps = _figures(activity, field)
        if values := [value for step in steps for value in step.values()]:
            axis = ValueAxis(min(0, *values), max(values))
            yield TimePlot(title, axis.ticks(write), [*time.lines(steps, axis, write)])


def _figures(activity: RecentActivity, field: str) -> list[dict[str, float]]:
    """Return one field of each step by variation, where it is known."""
    steps = []
    for step in activity.steps:
        figures = {name: getattr(summary, field) for name, summary in step.variations.items()}
        steps.append({name: figure for name, figure in figures.items() if figure is not None})
    return steps
