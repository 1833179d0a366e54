"""The section "Right now" of a readout's page. The server refreshes it more often than the rest of the page."""

import re
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from functools import partial
from operator import attrgetter
from typing import Final

from markupsafe import Markup

from contracts.metrics.request_fields import COST_FIELD, LATENCY_FIELD
from contracts.text.formatting import digits, share
from readout.live_result import RecentActivity, RequestSummary
from readout.observed import FAILURE_RATE, FALLBACK_RATE
from readout.result import STOP_STEPS, BaseReadout
from readout.show import live_words as words
from readout.show.headline import describe_outages
from readout.show.health_words import MEASURES
from readout.show.web.axes import MIN_COUNT_AXIS, MIN_SHARE_AXIS, TimeAxis, TimePlot, ValueAxis
from readout.show.web.causes import ANSWERS, causes, signalled_subjects
from readout.show.web.site import render
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS

_SECTION: Final = re.compile(r'<section id="right-now".*?</section>', re.DOTALL)

_SHARES: Final = {
    "unanswered": "Unanswered requests",
    **{fault: f"{fault.capitalize()} answers" for fault in ANSWER_FAULTS},
    "fallbacks": "Fallbacks",
}
_MEASURES_BY_FIELD: Final = {LATENCY_FIELD: MEASURES["slow"], COST_FIELD: MEASURES["expensive"]}


def right_now_section(
    activity: RecentActivity,
    now: datetime,
    variations: Iterable[str],
    leading: Iterable[str] = (),
    *,
    is_live: bool = True,
) -> Markup:
    """Return the HTML of the section. `variations` are in the order of their colours in the page's other charts.

    The first chart is that of an outage, or else the first that exists of the titles in `leading`.
    Unless it `is_live`, the section shows the hour before a rollback at the time `now`.
    """
    time = TimeAxis(
        [step.at for step in activity.chart_steps], activity.chart_step, [*variations, *activity.variations]
    )
    plots = [*_request_plot(activity, time, now), *_share_plots(activity, time), *_measure_plots(activity, time)]
    outage_charts = _fault_charts(activity) if activity.outages else []
    usual_order = [plot.title for plot in plots]
    titles = [*outage_charts, *leading, *usual_order]
    plots.sort(key=lambda plot: titles.index(plot.title))
    html = render(
        "right_now.html", "", activity=activity, now=now, time=time, plots=plots, words=words, is_live=is_live
    )
    return Markup(html)  # noqa: S704 - the template escapes


def leading_charts(readout: BaseReadout) -> list[str]:
    """Return the titles of the charts that explain a signal or a step that stops a candidate, the best first."""
    by_subject = {FALLBACK_RATE: _SHARES["fallbacks"], FAILURE_RATE: _SHARES["unanswered"]}
    for metric in readout.provisional:
        for source in metric.sources:
            if source.field in _MEASURES_BY_FIELD:
                by_subject[metric.name] = _MEASURES_BY_FIELD[source.field].title

    activity = readout.before_rollback or readout.right_now
    if activity and (faults := _fault_charts(activity)):
        by_subject[ANSWERS] = faults[0]

    subjects = causes(readout) if readout.next_step in STOP_STEPS else signalled_subjects(readout)
    return [by_subject[subject] for subject in subjects if subject in by_subject]


def pending_page(flag_key: str, began: datetime, activity: RecentActivity | None, now: datetime) -> str:
    """Return the page of a flag while its readout is computed. It has only the last hour, and any outage."""
    section = right_now_section(activity, now, ()) if activity else ""
    harm = describe_outages(activity.outages, now) if activity and activity.outages else None
    return render("pending.html", "./", flag_key=flag_key, began=began, now=now, right_now=section, harm=harm)


def replace_right_now(page: str, section: str) -> str:
    """Return a cached page with its section "Right now" replaced by a newer one."""
    return _SECTION.sub(lambda _: section, page, count=1)


def _fault_charts(activity: RecentActivity) -> list[str]:
    """Return the titles of the charts of unusable answers, first that with the highest share in any variation."""
    highest = {
        field: max(
            (words.share_of_requests(summary, field) or 0 for summary in activity.variations.values()), default=0
        )
        for field in ("unanswered", *ANSWER_FAULTS)
    }
    return [_SHARES[field] for field in sorted(highest, key=highest.__getitem__, reverse=True) if highest[field]]


def _request_plot(activity: RecentActivity, time: TimeAxis, now: datetime) -> Iterator[TimePlot]:
    """Yield the chart of requests. It leaves out the newest steps, whose partial counts would look like an outage.

    The step before the lake's progress is partial too, because requests take time. The time after that progress is
    shaded. If no worker has reported it, the newest request stands in.
    """
    if activity.last_request is None:
        return
    progress = activity.complete_through or activity.last_request
    complete_until = min(progress, now) - timedelta(seconds=activity.chart_step + activity.step)
    no_requests = dict.fromkeys(activity.variations, 0.0)
    counts = []
    for step, requests in zip(activity.chart_steps, _by_step(activity, attrgetter("requests")), strict=True):
        is_complete = step.at <= complete_until
        if is_complete:
            counts.append(no_requests | requests)  # a variation without requests is drawn at 0
        else:
            counts.append({})  # draws no point
    highest = max((count for step in counts for count in step.values()), default=0)
    axis = ValueAxis(0, max(highest, MIN_COUNT_AXIS))
    incomplete_from = time.x(progress) if progress < now else None
    yield TimePlot("Requests", axis.ticks(digits), [*time.lines(counts, axis, digits)], incomplete_from=incomplete_from)


def _share_plots(activity: RecentActivity, time: TimeAxis) -> Iterator[TimePlot]:
    """Yield a chart of the share of unanswered requests, and a chart for each other fault that has occurred.

    Shares, unlike counts, make a small canary comparable with control.
    """
    for field, title in _SHARES.items():
        steps = _by_step(activity, partial(words.share_of_requests, field=field))
        highest = max((part for step in steps for part in step.values()), default=0)
        if highest or field == "unanswered":
            axis = ValueAxis(0, max(highest, MIN_SHARE_AXIS))
            yield TimePlot(title, axis.ticks(share), [*time.lines(steps, axis, share)])


def _measure_plots(activity: RecentActivity, time: TimeAxis) -> Iterator[TimePlot]:
    """Yield the charts of latency and of cost, if any outcome reports them."""
    for measure in (MEASURES["slow"], MEASURES["expensive"]):
        steps = _by_step(activity, measure.of)
        if values := [value for step in steps for value in step.values()]:
            axis = ValueAxis(min(0, *values), max(values))
            yield TimePlot(measure.title, axis.ticks(measure.format), [*time.lines(steps, axis, measure.format)])


def _by_step(activity: RecentActivity, figure_of: Callable[[RequestSummary], float | None]) -> list[dict[str, float]]:
    """Return for each time step a figure of each variation's requests. Unknown figures are left out."""
    steps = []
    for step in activity.chart_steps:
        figures = {name: figure_of(summary) for name, summary in step.variations.items()}
        steps.append({name: figure for name, figure in figures.items() if figure is not None})
    return steps
