"""The axes and shapes of charts over time. Positions are percentages, so that labels keep their size on a phone."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from contracts.text.formatting import duration
from readout.format import moment

MIN_COUNT_AXIS: Final = 2  # a shorter axis would have ticks at fractions
MIN_SHARE_AXIS: Final = 0.1  # so that a single failure looks small
_COLOR_COUNT: Final = 6  # in page.css
_ROUNDING_ERROR: Final = 1e-9
_DAY_S: Final = 86_400
_MAX_TIME_TICKS: Final = 5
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
        """The line as the `d` attribute of an SVG path."""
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
    """The outline of the usual range."""
    incomplete_from: float | None = None
    """The position from which counts may still grow. The chart is shaded from there on."""


class ValueAxis:
    """A vertical axis with ticks at round values."""

    def __init__(self, low: float, high: float, steps: int = 3) -> None:
        """Cover `low` to `high` in steps of 1, 2 or 5 times a power of ten: 3 to 47 gives 0, 20, 40, 60."""
        spread = high - low
        if not spread:  # a constant value also needs an axis
            spread = abs(high) / 10 if high else 1.0
        min_step = spread / steps
        magnitude = 10.0 ** math.floor(math.log10(min_step))
        self._step = next(factor * magnitude for factor in (1, 2, 5, 10) if factor * magnitude >= min_step)

        # The ends of the axis, as multiples of the step.
        self._bottom = math.floor(low / self._step + _ROUNDING_ERROR)
        self._top = max(math.ceil(high / self._step - _ROUNDING_ERROR), self._bottom + 1)

    def place(self, value: float) -> float:
        """Return a value's distance from the top, in percent. The axis must cover the value."""
        return 100 * (self._top - value / self._step) / (self._top - self._bottom)

    def ticks(self, format_value: Callable[[float], str]) -> list[AxisTick]:
        """Return a label for each step of the axis."""
        values = [number * self._step for number in range(self._bottom, self._top + 1)]
        return [AxisTick(self.place(value), format_value(value)) for value in values]


class TimeAxis:
    """Equal steps of time, and a colour for each variation, which several charts share."""

    def __init__(self, starts: Sequence[datetime], step_s: float, variations: Iterable[str]) -> None:
        self._starts = starts
        self._step = timedelta(seconds=step_s)
        self.colors = colors_of(variations)

    @property
    def step_name(self) -> str:
        """The length of a time step in words, such as `day`, `week` or `10 minutes`."""
        return duration(self._step // timedelta(microseconds=1)).removeprefix("1 ").replace("7 days", "week")

    @property
    def ticks(self) -> list[AxisTick]:
        """The axis labels, at whole days, hours or minutes: the coarsest choice that gives at least two labels.

        If no choice does, the labels are at the chart's time steps.
        """
        times = [time for time in self._starts if self.x(time) <= _LAST_TICK]
        for unit_s in (60, 300, 3_600, _DAY_S):
            round_times = [time for time in times if time.timestamp() % unit_s == 0]
            if len(round_times) > 1:
                times = round_times
        stride = math.ceil(len(times) / _MAX_TIME_TICKS)
        times = times[::stride]

        clock_format = "%H:%M:%S" if any(time.second for time in times) else "%H:%M"
        ticks = []
        for time in times:
            is_midnight = time.timestamp() % _DAY_S == 0
            ticks.append(AxisTick(self.x(time), time.strftime("%-d %b" if is_midnight else clock_format)))
        return ticks

    def x(self, time: datetime) -> float:
        """Return a time's distance from the left, in percent. A time beyond the axis is placed at its end."""
        from_left = (time - self._starts[0]) / (self._step * len(self._starts))
        return min(max(from_left, 0), 1) * 100

    def lines(
        self, steps: Sequence[Mapping[str, float]], axis: ValueAxis, format_value: Callable[[float], str]
    ) -> Iterator[PlotLine]:
        """Yield the chart lines of each variation, given each time step's values by variation.

        A point is in the middle of its time step. A time step without a value interrupts the line.
        """
        for variation, color in self.colors.items():
            dots = []
            for start, values in zip(self._starts, steps, strict=True):
                value = values.get(variation)
                if value is not None:
                    title = f"{moment(start)}: {format_value(value)}"
                    dots.append(PlotPoint(self.x(start + self._step / 2), axis.place(value), title))
                elif dots:
                    yield PlotLine(color, dots)
                    dots = []
            if dots:
                yield PlotLine(color, dots)


def svg_path(points: Iterable[tuple[float, float] | None]) -> str:
    """Return the `d` attribute of an SVG path through these points. None leaves a gap in the line."""
    commands = []
    is_drawing = False
    for point in points:
        if point is not None:
            x, y = point
            commands.append(f"{'L' if is_drawing else 'M'}{x},{y}")
        is_drawing = point is not None
    return "".join(commands)


def colors_of(variations: Iterable[str]) -> dict[str, int]:
    """Return the number of each variation's colour in page.css."""
    return {name: number % _COLOR_COUNT for number, name in enumerate(dict.fromkeys(variations))}
