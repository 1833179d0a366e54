"""Lays out the charts of a whole release, for `plots.html`."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

from contracts.formatting import digits, share
from readout.format import format_value, is_percentage, label, moment, with_unit
from readout.result import BaseReadout, EffectTrend, FullReadout, MetricRow
from readout.show.web.axes import BarSection, PlotLine, PlotPoint, StateBand, TimeAxis, TimeMarker, TimePlot, ValueAxis
from readout.show.web.causes import INCIDENT_TITLES, TRAFFIC, causes

_PIN_WIDTH: Final = 7  # percent, on a phone
_MIN_HALF_RANGE: Final = 0.1  # of a value axis, as a share of its middle value
_STATE_NAMES: Final = {"ab": "A/B test"}


class ReleasePlots:
    """The charts of a release, which share one time axis. The readout's timeline must have a row."""

    def __init__(self, readout: BaseReadout) -> None:
        self._readout = readout
        self._days = readout.timeline.days
        starts = [day.at for day in self._days]
        self.time = TimeAxis(starts, readout.timeline.step, [*readout.units, *self._days[0].calls])

    def states(self) -> Iterator[StateBand]:
        ladder = self._readout.ladder
        edges = [*(self.time.x(step.from_) for step in ladder), 100]
        for step, (left, right) in zip(ladder, pairwise(edges), strict=True):
            if right > left:
                yield StateBand(step.state, _STATE_NAMES.get(step.state, step.state.capitalize()), left, right - left)

    def markers(self) -> list[TimeMarker]:
        """Return the milestones and the signals, in order of time."""
        events = [
            (milestone.at, str(milestone.kind), milestone.text) for milestone in self._readout.timeline.milestones
        ]
        events += [(signal.time, "alarm", f"Signal: {signal.summary}") for signal in self._readout.signals[:10]]
        pins: list[float] = []
        markers = []
        for time, kind, text in sorted(events):
            x = self.time.x(time)
            if not pins or x - pins[-1] >= _PIN_WIDTH:
                pins.append(x)
            markers.append(TimeMarker(time, kind, text, x, len(pins)))
        return markers

    def _traffic(self) -> TimePlot:
        boxes = []
        width = 100 / len(self._days)
        for day in self._days:
            total = sum(day.calls.values())
            bottom = 100.0
            for name, color in reversed([*self.time.colors.items()]):
                if calls := day.calls.get(name):
                    height = 100 * calls / total
                    bottom -= height
                    title = f"{moment(day.at)}: {name} {share(calls / total)}, {calls:,} calls"
                    boxes.append(BarSection(color, self.time.x(day.at), width, bottom, height, title))
        return TimePlot("Share of calls", ValueAxis(0, 1).ticks(share), boxes=boxes)

    def in_order(self) -> list[TimePlot]:
        """Return all charts of daily values.

        The chart that explains the next step is first, followed by the traffic.
        """
        plots = {TRAFFIC: self._traffic(), **dict(self._metrics()), **dict(self._incidents())}
        first = next((subject for subject in causes(self._readout) if subject in plots), TRAFFIC)
        return [plots.pop(first), *plots.values()]

    def _metrics(self) -> Iterator[tuple[str, TimePlot]]:
        rows = {row.name: row for row in self._readout.metrics} if isinstance(self._readout, FullReadout) else {}
        for row in rows.values():
            counted = [day.means.get(row.name, {}) for day in self._days]
            provisional = [day.provisional.get(row.name, {}) for day in self._days]
            if values := [value for day in (*counted, *provisional) for value in day.values()]:
                axis = ValueAxis(*_axis_limits(values, row))
                write = partial(format_value, row=row)
                lines = [*self.time.lines(counted, axis, write)]
                lines += [line._replace(is_dashed=True) for line in self.time.lines(provisional, axis, write)]
                yield row.name, TimePlot(label(row.name, row.quantile), axis.ticks(_tick_formatter(row)), lines)

    def _incidents(self) -> Iterator[tuple[str, TimePlot]]:
        for name, title in INCIDENT_TITLES.items():
            days = [day.incidents.get(name, {}) for day in self._days]
            if values := [value for day in days for value in day.values()]:
                axis = ValueAxis(0, max(values))
                yield name, TimePlot(title, axis.ticks(_percent), [*self.time.lines(days, axis, share)])

    def effect(self, trend: EffectTrend, row: MetricRow) -> TimePlot | None:
        """Return the effect on all units up to each time, with its interval; None without two points."""
        points = trend.points
        if len(points) < 2:  # noqa: PLR2004 - a line
            return None

        later = points[len(points) // 2 :]  # the first intervals are too wide to show
        axis = ValueAxis(min(0, *(point.low for point in later)), max(0, *(point.high for point in later)))
        line, low, high = (
            [PlotPoint(self.time.x(point.at), axis.place(getattr(point, name))) for point in points]
            for name in ("effect", "low", "high")
        )
        color = self.time.colors[row.variation]
        scale, unit = (100, " in points") if is_percentage(row) else (1, "")
        unit = unit or (f" in {row.measured_in}" if row.measured_in else "")
        return TimePlot(
            title=f"{label(row.name, row.quantile)}: change with {row.variation}{unit}",
            ticks=axis.ticks(lambda value: "+" * (value > 0) + digits(value * scale)),
            lines=[PlotLine(color, line)],
            band=PlotLine(color, [*low, *high[::-1]]),
            zero=axis.place(0),
        )


def _axis_limits(values: Sequence[float], row: MetricRow) -> tuple[float, float]:
    """Return the ends of an axis that is wide enough for noise and small differences to look small."""
    low = min(values)
    high = max(values)
    noise = row.high - row.low if row.low is not None and row.high is not None else 0
    middle = (low + high) / 2
    half_range = max(noise, abs(low + high) / 2 * _MIN_HALF_RANGE)
    bottom = min(low, middle - half_range)
    top = max(high, middle + half_range)
    return max(bottom, 0) if low >= 0 else bottom, min(top, 1) if is_percentage(row) else top


def _tick_formatter(row: MetricRow) -> Callable[[float], str]:
    return _percent if is_percentage(row) else lambda value: with_unit(digits(value), row)


def _percent(value: float) -> str:
    return f"{digits(value * 100)}%"
