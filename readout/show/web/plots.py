"""Lays out the charts of a whole release, for `plots.html`."""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

from contracts.text.formatting import count_of, digits, share
from readout.format import format_value, is_percentage, metric_label, moment, with_unit
from readout.result import STOP_STEPS, BaseReadout, FullReadout, MetricRow
from readout.show.incidents import incidents_in
from readout.show.web.axes import BarSection, StateBand, TimeAxis, TimeMarker, TimePlot, ValueAxis
from readout.show.web.causes import INCIDENT_TITLES, TRAFFIC, causes, signalled_subjects

_PIN_WIDTH: Final = 7  # percent, on a phone
_MIN_HALF_RANGE: Final = 0.1  # of a value axis, as a share of its middle value
_STATE_NAMES: Final = {"ab": "A/B test"}


class ReleasePlots:
    """The charts of a release, which share one time axis. The readout's timeline must have a row."""

    def __init__(self, readout: BaseReadout, charted_metrics: Collection[str] = ()) -> None:
        """`charted_metrics` have charts of their effect. They get none here, unless a signal is about them."""
        self._readout = readout
        self._skipped = set(charted_metrics).difference(signalled_subjects(readout))
        self._days = readout.timeline.days
        starts = [day.at for day in self._days]
        self.time = TimeAxis(starts, readout.timeline.step, [*readout.units, *self._days[0].calls])

    def states(self) -> Iterator[StateBand]:
        """Yield a band for each state that overlaps the time axis. A state lasts until the next begins."""
        states = self._readout.states
        edges = [*(self.time.x(row.from_) for row in states), 100]  # in percent of the chart's width
        for row, (left, right) in zip(states, pairwise(edges), strict=True):
            if right > left:
                title = _STATE_NAMES.get(row.state, row.state.capitalize())
                yield StateBand(row.state, title, x=left, width=right - left)

    def markers(self) -> list[TimeMarker]:
        """Return the milestones and the ten newest incidents, in order of time. Close markers share a numbered pin."""
        events = [
            (milestone.at, str(milestone.kind), milestone.text) for milestone in self._readout.timeline.milestones
        ]
        first_signals = [incident.signals[-1] for incident in incidents_in(self._readout)[:10]]
        events += [(signal.time, "alarm", f"Signal: {signal.summary}") for signal in first_signals]
        pin_positions: list[float] = []
        markers = []
        for time, kind, text in sorted(events):
            x = self.time.x(time)
            if not pin_positions or x - pin_positions[-1] >= _PIN_WIDTH:
                pin_positions.append(x)
            markers.append(TimeMarker(time, kind, text, x, len(pin_positions)))
        return markers

    def _traffic_plot(self) -> TimePlot:
        """Return a chart with a stacked bar for each day, which shows each variation's share of the calls."""
        boxes = []
        width = 100 / len(self._days)
        for day in self._days:
            total = sum(day.calls.values())
            top = 100.0  # in percent from the top of the chart, so a bar grows upwards from 100
            for name, color in reversed([*self.time.colors.items()]):
                if calls := day.calls.get(name):
                    height = 100 * calls / total
                    top -= height
                    title = f"{moment(day.at)}: {name} {share(calls / total)}, {count_of(calls, 'call')}"
                    boxes.append(BarSection(color, self.time.x(day.at), width, top, height, title))
        return TimePlot("Share of calls", ValueAxis(0, 1).ticks(share), boxes=boxes)

    def in_order(self) -> list[TimePlot]:
        """Return all charts of daily values.

        The chart that explains the next step is first, followed by the traffic.
        """
        plots = {TRAFFIC: self._traffic_plot(), **dict(self._metric_plots()), **dict(self._incident_plots())}
        metrics = self._readout.metrics if isinstance(self._readout, FullReadout) else ()
        subjects = [*causes(self._readout), *(row.name for row in metrics)]
        first = next((subject for subject in subjects if subject in plots), TRAFFIC)
        return [plots.pop(first), *plots.values()]

    def explains_step(self) -> bool:
        """Return whether a reader needs these charts and their timeline: after a signal, a new model, or any stop."""
        has_new_model = any(milestone.kind == "model" for milestone in self._readout.timeline.milestones)
        return bool(self._readout.signals) or has_new_model or self._readout.next_step in {*STOP_STEPS, "resume"}

    def shows_signalled_metric(self) -> bool:
        """Return whether a signal is about a metric that has a chart. An hour of requests cannot show such harm."""
        return not dict(self._metric_plots()).keys().isdisjoint(signalled_subjects(self._readout))

    def _metric_plots(self) -> Iterator[tuple[str, TimePlot]]:
        """Yield the name and the daily chart of each metric that has values. Provisional values are dashed."""
        rows = {row.name: row for row in self._readout.metrics} if isinstance(self._readout, FullReadout) else {}
        for row in (row for row in rows.values() if row.name not in self._skipped):
            counted = [day.means.get(row.name, {}) for day in self._days]
            provisional = [day.provisional.get(row.name, {}) for day in self._days]
            if values := [value for day in (*counted, *provisional) for value in day.values()]:
                axis = ValueAxis(*_axis_limits(values, row))
                format_metric = partial(format_value, row=row)
                lines = [*self.time.lines(counted, axis, format_metric)]
                lines += [line._replace(is_dashed=True) for line in self.time.lines(provisional, axis, format_metric)]
                yield row.name, TimePlot(metric_label(row), axis.ticks(_tick_formatter(row)), lines)

    def _incident_plots(self) -> Iterator[tuple[str, TimePlot]]:
        """Yield the name and the daily chart of the fallback rate and of the failure rate, if they have values."""
        for name, title in INCIDENT_TITLES.items():
            days = [day.incidents.get(name, {}) for day in self._days]
            if values := [value for day in days for value in day.values()]:
                axis = ValueAxis(0, max(values))
                yield name, TimePlot(title, axis.ticks(_percent), [*self.time.lines(days, axis, share)])


def _axis_limits(values: Sequence[float], row: MetricRow) -> tuple[float, float]:
    """Return the bottom and top of an axis that is wide enough for noise and small differences to look small."""
    lowest = min(values)
    highest = max(values)
    middle = (lowest + highest) / 2
    interval_width = row.high - row.low if row.low is not None and row.high is not None else 0
    half_range = max(interval_width, abs(middle) * _MIN_HALF_RANGE)

    bottom = min(lowest, middle - half_range)
    top = max(highest, middle + half_range)
    if lowest >= 0:
        bottom = max(bottom, 0)
    if is_percentage(row):
        top = min(top, 1)
    return bottom, top


def _tick_formatter(row: MetricRow) -> Callable[[float], str]:
    return _percent if is_percentage(row) else lambda value: with_unit(digits(value), row)


def _percent(value: float) -> str:
    return f"{digits(value * 100)}%"
