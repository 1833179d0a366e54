"""The axes and shapes of charts over time. Positions are percentages, so that labels keep their size on a phone."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from contracts.formatting import duration
from readout.format import moment

_COLOR_COUNT: Final = 6  # in page.css
_TIME_TICKS: Final = 5
_LAST_TICK: Final = 84  # percent; a label that begins later does not fit on a phone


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
    is_dashed: bool = False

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
    """The number on the pin that shows this marker in the chart. Markers that are close together share a pin."""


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
    incomplete_from: float | None = None
    """The position from which counts may still grow. The chart is shaded from there on."""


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


class TimeAxis:
    """Equal steps of time, and a colour for each variation, which several charts share."""

    def __init__(self, starts: Sequence[datetime], step_s: float, variations: Iterable[str]) -> None:
        self._starts = starts
        self._step = timedelta(seconds=step_s)
        self.colors = colors_of(variations)

    @property
    def step_name(self) -> str:
        return duration(self._step // timedelta(microseconds=1)).removeprefix("1 ").replace("7 days", "week")

    @property
    def ticks(self) -> list[AxisTick]:
        """The axis labels, at whole days, hours or minutes: the coarsest choice that gives at least two labels.

        If no choice does, the labels are at the chart's time steps.
        """
        times = [time for time in self._starts if self.x(time) <= _LAST_TICK]
        for unit_s in (60, 300, 3_600, 86_400):
            whole = [time for time in times if not time.timestamp() % unit_s]
            times = whole if len(whole) > 1 else times
        times = times[:: math.ceil(len(times) / _TIME_TICKS)]

        clock = "%H:%M:%S" if any(time.second for time in times) else "%H:%M"
        return [
            AxisTick(self.x(time), time.strftime(clock if time.timestamp() % 86_400 else "%-d %b")) for time in times
        ]

    def x(self, time: datetime) -> float:
        return min(max((time - self._starts[0]) / (self._step * len(self._starts)), 0), 1) * 100

    def lines(
        self, steps: Sequence[Mapping[str, float]], axis: ValueAxis, write: Callable[[float], str]
    ) -> Iterator[PlotLine]:
        """Yield the chart lines of each variation. A time step without a value interrupts the line."""
        for variation, color in self.colors.items():
            values = [(start, step.get(variation)) for start, step in zip(self._starts, steps, strict=True)]
            for _, run in groupby(values, key=lambda pair: pair[1] is None):
                dots = [
                    PlotPoint(self.x(time + self._step / 2), axis.place(value), f"{moment(time)}: {write(value)}")
                    for time, value in run
                    if value is not None
                ]
                if dots:
                    yield PlotLine(color, dots)


def colors_of(variations: Iterable[str]) -> dict[str, int]:
    """Return the number of each variation's colour in page.css."""
    return {name: number % _COLOR_COUNT for number, name in enumerate(dict.fromkeys(variations))}
