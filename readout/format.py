"""Formats the rows, times and names of a readout, the same on the terminal and on the page."""

import math
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, date, datetime, timedelta
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from contracts.flags import Metric, RatioMetric, unit_kind
from contracts.text.formatting import amount, count_of, digits, in_unit, plural
from readout.live_result import ProvisionalMetric
from readout.result import EffectRow, TimePoint

_NEGLIGIBLE_PERCENT: Final = 1e-3
_ROUNDING_ERROR: Final = 1e-12  # of a sum, as a share of its size
_MAX_NAMES_IN_SENTENCE: Final = 3
_MAX_TIME_WITHOUT_YEAR: Final = timedelta(days=180)
_AGGREGATE_WORDS: Final = {"any": "at least once", "happened": "at least once", "all": "always"}


def plain(name: str) -> str:
    """Return a metric's name for use in a sentence, with spaces instead of underscores."""
    return name.replace("_", " ").strip()


def label(name: str) -> str:
    """Return a metric's name as a label, such as "Human correction"."""
    return capitalize_first(plain(name))


def metric_label(metric: Metric | RatioMetric | EffectRow | ProvisionalMetric) -> str:
    """Return a metric's label with its quantile, such as "Latency, p95" or "Latency, p95 of users' means"."""
    if metric.quantile is None:
        return label(metric.name)
    text = f"{label(metric.name)}, p{metric.quantile * 100:g}"
    values = getattr(metric, "quantile_of", None)  # the scores of a gate lack this field
    return f"{text} of {values}" if values else text


def capitalize_first(text: str) -> str:
    """Return the text with its first letter in upper case."""
    return text[:1].upper() + text[1:]


def sentence(clause: str) -> str:
    return f"{capitalize_first(clause)}."


def unit_name(unit: str | None) -> str:
    """Return the assignment unit as a plural noun: `user_id` gives `users`, and None gives `units`."""
    return plural(unit_kind(unit or "unit").replace("_", " "))


def count_units(number: int, unit: str | None) -> str:
    """Return a number with the assignment unit: `1 user`, `1,200 users`."""
    return count_of(number, unit_kind(unit or "unit").replace("_", " "))


def describe_basis(metric: Metric | RatioMetric, assignment_unit: str | None) -> str:
    """Say what a metric's value is per, as in "sum per user" or "at least once per user"."""
    if isinstance(metric, RatioMetric):
        return f"{plain(metric.numerator.name)} per {plain(metric.denominator.name)}"
    if metric.per_call:
        return "per request" if metric.needs_requests else "per event"
    unit = plain(unit_kind(metric.unit or assignment_unit or "unit"))
    return f"{_AGGREGATE_WORDS.get(metric.aggregate, metric.aggregate)} per {unit}"


def is_percentage(row: EffectRow | ProvisionalMetric) -> bool:
    """Return whether a metric is shown as a percentage, and its changes in points."""
    return row.kind == "proportion" or row.is_share


def format_value(value: float | None, row: EffectRow | ProvisionalMetric) -> str:
    """Return a value of a row's metric with its unit, as in 840 ms or $0.02."""
    return amount(None) if value is None else with_unit(_number_formatter(row)(value), row)


def _number_formatter(row: EffectRow | ProvisionalMetric) -> Callable[[float], str]:
    """Return how to write a row's values: with more digits than usual, if only those tell the variations apart."""
    usual = partial(amount, kind="proportion" if is_percentage(row) else "mean")
    if not isinstance(row, EffectRow) or row.control_value is None or not row.effect or is_percentage(row):
        return usual
    formatters = (usual, partial(digits, max_digits=3), partial(digits, max_digits=4))
    control, candidate = row.control_value, row.control_value + row.effect
    return next((write for write in formatters if write(control) != write(candidate)), usual)


def with_unit(number: str, row: EffectRow | ProvisionalMetric) -> str:
    """Add the metric's unit to a formatted number."""
    return number if is_percentage(row) else in_unit(number, row.measured_in)


def change(row: EffectRow) -> str:
    """Format an effect: in points for proportions, in percent of control, or in the metric's unit if control is 0."""
    display = _choose_display(row)
    return "–" if display.estimate is None else display.format_number(display.estimate) + display.suffix


def interval(row: EffectRow) -> str:
    """Format the confidence interval of an effect in the unit of `change`, as in −1.0 to +3.2; empty without one."""
    display = _choose_display(row)
    if display.low is None or display.high is None:
        return ""
    return f"{display.format_number(display.low)} to {display.format_number(display.high)}"


def at_point(row: EffectRow, point: TimePoint, *, is_total: bool) -> EffectRow:
    """Return a metric's row with the figures of a span. A total's change is relative: a day has only a part of it."""
    names = ("control_value", "effect", "low", "high", "relative", "relative_low", "relative_high")
    row = replace(row, **{name: getattr(point, name) for name in names})
    return replace(row, kind="mean", is_share=False) if is_total else row


class _EffectDisplay(NamedTuple):
    """An effect and its confidence limits, either absolute or relative, and how to write them."""

    estimate: float | None
    low: float | None
    high: float | None
    format_number: Callable[[float], str]
    suffix: str


def _choose_display(row: EffectRow) -> _EffectDisplay:
    """Choose how an effect is written: as +2.1 points, as +12%, or as +$0.02 if it has no relative size."""
    absolute = row.effect, row.low, row.high
    if is_percentage(row):
        return _EffectDisplay(*absolute, _percent_formatter(absolute, digits=1), " points")
    if row.relative is not None:
        relative = row.relative, row.relative_low, row.relative_high
        return _EffectDisplay(*relative, _percent_formatter(relative, digits=0), "%")
    return _EffectDisplay(*absolute, lambda value: _sign(value) + format_value(abs(value), row), "")


def _percent_formatter(shares: Sequence[float | None], digits: int) -> Callable[[float], str]:
    """Return a function that writes an effect and its limits as signed percentages, with at least `digits` decimals.

    Small shares get more decimals, so that no significant change reads as 0. If the largest is 0.3%, they get one.
    A narrow interval gets up to two more if they tell its limits apart: +4.6 to +5.4 instead of +5 to +5.
    """
    largest_percent = 100 * max(abs(share or 0) for share in shares)
    if largest_percent > _NEGLIGIBLE_PERCENT:
        digits_needed = math.ceil(math.log10(2 / largest_percent))  # the largest is at least 2 in the last decimal
        digits = max(digits, digits_needed)

    _, low, high = shares
    if low is not None and high is not None:
        choices = range(digits, digits + 3)
        digits = next((count for count in choices if round(100 * low, count) != round(100 * high, count)), digits)
    return lambda value: _format_signed(value * 100, digits)


def day(time: datetime | date | None, now: datetime | None = None) -> str:
    """Return a date, as in 6 January; with its year, if that is not the year of `now`."""
    if time is None:
        return "no date"
    return f"{time.day} {time:%B}" + (f" {time.year}" if now and now.year != time.year else "")


def future_day(time: datetime, now: datetime) -> str:
    """Return a future date, with its year if it is far away."""
    return f"{day(time)} {time.year}" if time - now > _MAX_TIME_WITHOUT_YEAR else day(time)


def moment(time: datetime, now: datetime | None = None) -> str:
    """Return a time, as in 6 January 14:05; with its year, if that is not the year of `now`."""
    return f"{day(time, now)} {time:%H:%M}"


def to_second(time: datetime) -> datetime:
    """Return the time in UTC, without fractions of a second."""
    return time.astimezone(UTC).replace(microsecond=0)


def round_significant(value: float) -> float:
    """Round to 10 significant digits, so that the order of summation does not change the output."""
    return float(f"{value:.10g}")


def finite_or_none(value: float | None) -> float | None:
    """Return a rounded number; None for NaN and infinity, which JSON cannot represent."""
    return round_significant(value) if value is not None and math.isfinite(value) else None


def round_change(change: float | None, scale: float) -> float | None:
    """Like `finite_or_none`, for a difference of values of the size `scale`. Equal means may differ by 1e-18."""
    is_rounding_error = change is not None and abs(change) < _ROUNDING_ERROR * abs(scale)
    return 0.0 if is_rounding_error else finite_or_none(change)


def shortlist(names: Sequence[str]) -> str:
    """Join names for a sentence, and shorten a long list: a, b, c and 2 more. Without names, the text is empty."""
    if not names:
        return ""
    omitted = len(names) - _MAX_NAMES_IN_SENTENCE
    if omitted <= 1:  # the name is as short as "1 more"
        return join_names(names)
    return join_names([*names[:_MAX_NAMES_IN_SENTENCE], f"{omitted} more"])


def trace_address(trace_id: str, pattern: str | None) -> str:
    """Return the URL of a trace from the pattern in `EVIDENCE_TRACE_URL`, or only its ID if there is no pattern."""
    return trace_id if pattern is None else pattern.replace("{traceId}", quote(trace_id, safe=""))


def join_names(names: Iterable[str], conjunction: str = "and") -> str:
    """Return names as in a sentence: a, b and c."""
    *rest, last = [*names] or ["nothing"]
    return f"{', '.join(rest)} {conjunction} {last}" if rest else last


def _format_signed(value: float, digits: int) -> str:
    """Format a number with its sign, unless it rounds to 0."""
    text = f"{abs(value):,.{digits}f}"
    return text if float(text.replace(",", "")) == 0 else _sign(value) + text


def _sign(value: float) -> str:
    return "+" if value > 0 else "−" if value < 0 else ""


def clock_time(time: datetime, now: datetime) -> str:
    """Return a time as in 14:05, with its date unless that is today."""
    return f"{time:%H:%M}" if time.date() == now.date() else moment(time)


def with_visible_spaces(name: str) -> str:
    """Return a name, in quotes if it has a stray space or an invisible character: `'control '` is not `control`."""
    return name if name == name.strip() and name.isprintable() else repr(name)
