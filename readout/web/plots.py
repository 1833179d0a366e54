"""Lays out charts over time, for `plots.html`. Positions are percentages, so that labels keep their size on a phone."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from contracts.formatting import digits, share
from readout.format import format_value, label, moment, with_unit
from readout.result import BaseReadout, EffectTrend, FullReadout, MetricRow
from readout.web.causes import INCIDENT_TITLES, TRAFFIC, causes

_COLOR_COUNT: Final = 6  # in page.css
_TIME_TICKS: Final = 5
_LAST_TICK: Final = 84  # percent; a label that begins later does not fit on a phone
_PIN_WIDTH: Final = 7  # percent, on a phone
_MIN_HALF_RANGE: Final = 0.1  # of a value axis, as a share of its middle value
_STATE_NAMES: Final = {"ab": "A/B test"}


class AxisTick(NamedTuple):
    """A label on an axis, from the left or from the top."""

    place: float
    text: str


class PlotPoint(NamedTuple):
    """A point of a line."""

    x: float
    y: float
    title: str = ""


class PlotLine(NamedTuple):
    """Points that are connected."""

    color: int
    dots: Sequence[PlotPoint]

    @property
    def path(self) -> str:
        return "M" + "L".join(f"{dot.x:.2f},{dot.y:.2f}" for dot in self.dots)


class BarSection(NamedTuple):
    """A part of a stacked bar."""

    color: int
    x: float
    width: float
    y: float
    height: float
    title: str


class StateBand(NamedTuple):
    """A state on the time axis."""

    state: str
    text: str
    x: float
    width: float


class TimeMarker(NamedTuple):
    """An edit, a new model version or a signal on the time axis."""

    at: datetime
    kind: str
    text: str
    x: float
    number: int
    """The number of the marker's pin. Markers that are close together share a pin."""


@dataclass(frozen=True, slots=True)
class TimePlot:
    """One chart."""

    title: str
    ticks: Sequence[AxisTick]
    lines: Sequence[PlotLine] = ()
    boxes: Sequence[BarSection] = ()
    band: PlotLine | None = None
    """The outline of a confidence interval."""
    zero: float | None = None


class ValueAxis:
    """An axis with ticks at round values, from about `low` to about `high`."""

    def __init__(self, low: float, high: float) -> None:
        spread = high - low or abs(high) / 10 or 1.0
        magnitude = 10.0 ** math.floor(math.log10(spread / 3))
        self._step = next(factor * magnitude for factor in (1, 2, 5, 10) if factor * magnitude >= spread / 3)
        self._first = math.floor(low / self._step + 1e-9)
        self._last = max(math.ceil(high / self._step - 1e-9), self._first + 1)

    def place(self, value: float) -> float:
        from_top = (self._last - value / self._step) / (self._last - self._first)
        return min(max(from_top, 0), 1) * 100

    def ticks(self, write: Callable[[float], str]) -> list[AxisTick]:
        values = [number * self._step for number in range(self._first, self._last + 1)]
        return [AxisTick(self.place(value), write(value)) for value in values]


class ReleasePlots:
    """The charts of a release, which share one time axis. The readout's timeline must have a row."""

    def __init__(self, readout: BaseReadout) -> None:
        self._readout = readout
        self._days = readout.timeline.days
        self._step = timedelta(seconds=readout.timeline.step)
        self._since = self._days[0].at
        self._length = self._step * len(self._days)

        names = dict.fromkeys([*readout.units, *self._days[0].calls])
        self.colors: Mapping[str, int] = {name: number % _COLOR_COUNT for number, name in enumerate(names)}

    @property
    def step_name(self) -> str:
        names = {timedelta(hours=1): "hour", timedelta(days=1): "day", timedelta(days=7): "week"}
        return names.get(self._step, f"{self._step // timedelta(hours=1)} hours")

    @property
    def time_ticks(self) -> list[AxisTick]:
        times = [day.at for day in self._days]
        midnights = [time for time in times if not time.hour]
        if len(midnights) > 1:
            times = midnights
        times = times[:: math.ceil(len(times) / _TIME_TICKS)]
        ticks = [AxisTick(self._x(time), f"{time:%H:%M}" if time.hour else f"{time.day} {time:%b}") for time in times]
        return [tick for tick in ticks if tick.place <= _LAST_TICK]

    def states(self) -> Iterator[StateBand]:
        ladder = self._readout.ladder
        edges = [*(self._x(step.from_) for step in ladder), 100]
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
            x = self._x(time)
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
            for name, color in reversed([*self.colors.items()]):
                if calls := day.calls.get(name):
                    height = 100 * calls / total
                    bottom -= height
                    title = f"{moment(day.at)}: {name} {share(calls / total)}, {calls:,} calls"
                    boxes.append(BarSection(color, self._x(day.at), width, bottom, height, title))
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
            days = [day.means.get(row.name, {}) for day in self._days]
            if values := [value for day in days for value in day.values()]:
                axis = ValueAxis(*_axis_limits(values, row))
                lines = self._lines(days, axis, partial(format_value, row=row))
                yield row.name, TimePlot(label(row.name, row.quantile), axis.ticks(_tick_formatter(row)), [*lines])

    def _incidents(self) -> Iterator[tuple[str, TimePlot]]:
        for name, title in INCIDENT_TITLES.items():
            days = [day.incidents.get(name, {}) for day in self._days]
            if values := [value for day in days for value in day.values()]:
                axis = ValueAxis(0, max(values))
                yield name, TimePlot(title, axis.ticks(_percent), [*self._lines(days, axis, share)])

    def effect(self, trend: EffectTrend, row: MetricRow) -> TimePlot | None:
        """Return the effect on all units up to each time, with its interval; None without two points."""
        points = trend.points
        if len(points) < 2:  # noqa: PLR2004 - a line
            return None

        later = points[len(points) // 2 :]  # the first intervals are too wide to show
        axis = ValueAxis(min(0, *(point.low for point in later)), max(0, *(point.high for point in later)))
        line, low, high = (
            [PlotPoint(self._x(point.at), axis.place(getattr(point, name))) for point in points]
            for name in ("effect", "low", "high")
        )
        color = self.colors[row.variation]
        scale, unit = (100, " in points") if row.kind == "proportion" else (1, "")
        unit = unit or (f" in {row.measured_in}" if row.measured_in else "")
        return TimePlot(
            title=f"{label(row.name, row.quantile)}: change with {row.variation}{unit}",
            ticks=axis.ticks(lambda value: "+" * (value > 0) + digits(value * scale)),
            lines=[PlotLine(color, line)],
            band=PlotLine(color, [*low, *high[::-1]]),
            zero=axis.place(0),
        )

    def _lines(
        self, days: Sequence[Mapping[str, float]], axis: ValueAxis, write: Callable[[float], str]
    ) -> Iterator[PlotLine]:
        """Yield a line for each variation and run of days with a value."""
        for variation, color in self.colors.items():
            values = [(day.at, by_variation.get(variation)) for day, by_variation in zip(self._days, days, strict=True)]
            for _, run in groupby(values, key=lambda pair: pair[1] is None):
                dots = [
                    PlotPoint(self._x(time + self._step / 2), axis.place(value), f"{moment(time)}: {write(value)}")
                    for time, value in run
                    if value is not None
                ]
                if dots:
                    yield PlotLine(color, dots)

    def _x(self, time: datetime) -> float:
        return min(max((time - self._since) / self._length, 0), 1) * 100


def _axis_limits(values: Sequence[float], row: MetricRow) -> tuple[float, float]:
    """Return the ends of an axis that is wide enough for noise and small differences to look small."""
    low = min(values)
    high = max(values)
    noise = row.high - row.low if row.low is not None and row.high is not None else 0
    middle = (low + high) / 2
    half_range = max(noise, abs(low + high) / 2 * _MIN_HALF_RANGE)
    bottom = min(low, middle - half_range)
    top = max(high, middle + half_range)
    return max(bottom, 0) if low >= 0 else bottom, min(top, 1) if row.kind == "proportion" else top


def _tick_formatter(row: MetricRow) -> Callable[[float], str]:
    return _percent if row.kind == "proportion" else lambda value: with_unit(digits(value), row)


def _percent(value: float) -> str:
    return f"{digits(value * 100)}%"
