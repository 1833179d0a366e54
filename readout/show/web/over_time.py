"""Lays out the charts of the effect over time, for `over_time.html`. Positions are percentages."""

import math
from collections.abc import Iterator, Sequence
from datetime import date
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from contracts.text.formatting import digits
from readout.format import (
    at_point,
    change,
    count_units,
    day,
    format_value,
    interval,
    is_percentage,
    metric_label,
    with_unit,
)
from readout.result import EffectOverTime, EffectRow, FullReadout, MetricRow, TimeBasis, TimePoint
from readout.show.web.axes import AxisTick, ValueAxis

_BASES: Final[Sequence[TimeBasis]] = ("calendar", "since_entry")
_MAX_LABELLED_BARS: Final = 5  # more figures do not fit on a phone
_MAX_TICKS: Final = 5


class IntervalBar(NamedTuple):
    """The effect in one span, with its interval. Vertical positions are from the top."""

    x: float
    width: float
    high: float
    estimate: float
    low: float
    label: str
    """The effect; empty if the chart has too many bars."""
    title: str


class EffectChart(NamedTuple):
    """The effect by calendar time, or by time since entry."""

    title: str
    bars: Sequence[IntervalBar]
    time_ticks: Sequence[AxisTick]
    """Each label is centred on its place."""


class EffectCharts(NamedTuple):
    """The charts of one metric and candidate, which share their vertical axis."""

    row: MetricRow
    title: str
    measure: str
    """What the vertical axis shows."""
    charts: Sequence[EffectChart]
    ticks: Sequence[AxisTick]
    zero: float
    overall: float | None
    """The position of the effect in the whole test."""
    text: str
    """Says that the effect has changed, is steady, or was not checked."""
    has_changed: bool
    has_today: bool
    """Whether a bar has a day that is not over, because the lake's windows were closed early."""
    is_notable: bool


class _Scale(NamedTuple):
    """Whether a metric's effects are drawn relative to control, as `change` writes them."""

    row: MetricRow
    is_total: bool

    @property
    def is_relative(self) -> bool:
        return self.row.relative is not None and (self.is_total or not is_percentage(self.row))

    def limits(self, figures: EffectRow | TimePoint) -> list[float]:
        """Return the low end, the estimate and the high end; nothing if control is too close to 0 for them."""
        relative = figures.relative_low, figures.relative, figures.relative_high
        absolute = figures.low, figures.effect, figures.high
        return [value for value in (relative if self.is_relative else absolute) if value is not None]

    def format_tick(self, value: float) -> str:
        sign = "+" if value > 0 else "−" if value < 0 else ""
        if self.is_relative or is_percentage(self.row):
            return sign + digits(abs(value) * 100) + ("%" if self.is_relative and value else "")
        return sign + with_unit(digits(abs(value)), self.row)

    def row_at(self, point: TimePoint) -> EffectRow:
        row = at_point(self.row, point, is_total=self.is_total and self.is_relative)
        return row if self.is_relative else replace(row, relative=None)


def effect_charts(readout: FullReadout) -> Iterator[EffectCharts]:
    """Yield the charts of each deciding metric and candidate that has figures for at least two spans."""
    rows = {(row.name, row.variation): row for row in readout.metrics}
    harmed = {(harm.metric, harm.variation) for harm in readout.harms}
    for effect in readout.over_time:
        row = rows[effect.name, effect.variation]
        scale = _Scale(row, effect.is_total)
        series = [points for basis in _BASES if len(points := _shown_points(effect, basis, scale)) > 1]
        if not series:
            continue

        overall = scale.limits(row)[1:2]
        values = [0, *overall, *(value for points in series for point in points for value in scale.limits(point))]
        axis = ValueAxis(min(values), max(values), steps=6)
        is_harmed = row.verdict == "worse" or (row.name, row.variation) in harmed
        yield EffectCharts(
            row=row,
            title=metric_label(row) + (f" with {row.variation}" if readout.has_several_candidates else ""),
            measure=_describe_measure(scale),
            charts=[_chart(points, scale, axis, row.unit or readout.unit) for points in series],
            ticks=axis.ticks(scale.format_tick),
            zero=axis.place(0),
            overall=axis.place(*overall) if overall else None,
            text=effect.text,
            has_today=any(point.until_time > readout.as_of for point in series[0] if point.until_time),
            has_changed=effect.change is not None,
            is_notable=row.role == "primary" or is_harmed or effect.change is not None,
        )


def _describe_measure(scale: _Scale) -> str:
    if scale.is_relative:
        return "relative change"
    return "change in points" if is_percentage(scale.row) else "change"


def _shown_points(effect: EffectOverTime, basis: TimeBasis, scale: _Scale) -> list[TimePoint]:
    """Return the weeks, which a readout has only if days would be noise, or else the days."""
    points = [point for point in effect.points if point.basis == basis and scale.limits(point)]
    weeks = [point for point in points if point.span == "week"]
    return weeks or [point for point in points if point.span == "day"]


def _chart(points: Sequence[TimePoint], scale: _Scale, axis: ValueAxis, unit: str | None) -> EffectChart:
    """Give each day or week the same width. A day or week without figures leaves a gap."""
    slots = _number_spans(points)
    width = 100 / (slots[-1] + 1)
    bars = []
    for slot, point in zip(slots, points, strict=True):
        row = scale.row_at(point)
        low, estimate, high = map(axis.place, scale.limits(point))
        label = change(row).removesuffix(" points") if slots[-1] < _MAX_LABELLED_BARS else ""
        units = count_units(point.control_units + point.units, unit)
        values = " against ".join(format_value(value, scale.row) for value in (point.value, point.control_value))
        title = f"{_name_span(point)}: {change(row)} ({interval(row)}); {values}, {units}"
        bars.append(IntervalBar(slot * width, width, high, estimate, low, label, title))

    stride = math.ceil((slots[-1] + 1) / _MAX_TICKS)
    ticks = [
        AxisTick((slot + 0.5) * width, _label_span(point, is_brief=stride > 1))
        for slot, point in zip(slots, points, strict=True)
        if slot % stride == 0
    ]
    first = points[0]
    title = f"By calendar {first.span}" if first.basis == "calendar" else f"By {first.span} since the first exposure"
    return EffectChart(title, bars, ticks)


def _number_spans(points: Sequence[TimePoint]) -> list[int]:
    """Return each span's place in the chart, from 0."""
    days_per_span = 7 if points[0].span == "week" else 1
    slots = [0]
    for before, after in pairwise(points):
        skipped_days = _days_of(after).start - _days_of(before).stop
        slots.append(slots[-1] + 1 + math.ceil(skipped_days / days_per_span))
    return slots


def _days_of(point: TimePoint) -> range:
    """Return a span's days: the ordinals of its dates, or the days since entry, counted from 1."""
    if point.from_time and point.until_time:
        return range(point.from_time.toordinal(), point.until_time.toordinal())
    return range((point.from_day or 0) + 1, (point.until_day or 0) + 1)


def _name_span(point: TimePoint) -> str:
    """Return a text such as "1 June to 7 June" or "day 2 to day 7"."""
    days = _days_of(point)
    limits = dict.fromkeys([days[0], days[-1]])
    return " to ".join(day(date.fromordinal(number)) if point.from_time else f"day {number}" for number in limits)


def _label_span(point: TimePoint, *, is_brief: bool) -> str:
    """Return a text such as "1–7 Jun" or "days 2–7". A brief label has only the first day."""
    days = _days_of(point)[: 1 if is_brief else None]
    if point.from_time is None:
        return f"days {days[0]}–{days[-1]}" if len(days) > 1 else f"day {days[0]}"
    first, last = date.fromordinal(days[0]), date.fromordinal(days[-1])
    if first == last:
        return f"{first:%-d %b}"
    return f"{first.day}–{last:%-d %b}" if first.month == last.month else f"{first:%-d %b}–{last:%-d %b}"
