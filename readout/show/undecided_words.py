"""The texts about undecided metrics: how bad each could still be, and what would settle it sooner."""

import math
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from contracts.margins import Margin
from readout.decide.explain.undecided import (
    NEVER,
    OPEN_VERDICTS,
    has_ended,
    undecided_rows,
)
from readout.format import (
    day,
    format_value,
    future_day,
    is_percentage,
    join_names,
    label,
    plain,
)
from readout.result import FullReadout, MetricRow, NextStep
from readout.thresholds import MIN_CONTRAST

_HALTED: Final[Mapping[NextStep | None, str]] = {"keep_control": "not in this test", "resume": "only if resumed"}

_MAX_SUGGESTED_MARGIN: Final = 0.5
"""As a share of control's value. Nobody would choose a wider margin."""

_MAX_MARGIN_IN_POINTS: Final = 0.02
"""Up to this size, a proportion's margin is suggested in points rather than as a share of control."""


class UndecidedMetric(NamedTuple):
    """A metric that could still be worse than its margin allows.

    If there are several candidates, the figures are those of the candidate with the largest possible loss.
    """

    row: MetricRow
    could_be: str
    """The candidate's value in the worst case."""
    allowed: str
    known: str
    """When the metric is expected to get its verdict."""


def unknowns(readout: FullReadout) -> Iterator[UndecidedMetric]:
    """Yield the metrics that a decision waits for, each once."""
    for row in _worst_row_per_metric(readout, OPEN_VERDICTS):
        could_be = _format_worsened_value(row, row.could_lose)
        allowed = _format_worsened_value(row, row.allowed.amount)
        if could_be == allowed and row.could_lose is not None:  # rounding hides the difference
            could_be = f"{'over' if row.goal == 'decrease' else 'under'} {allowed}"
        yield UndecidedMetric(row, could_be, allowed, _why_not_in_test(readout, row) or _when_known(readout, row))


def unknowns_title(readout: FullReadout) -> str:
    is_over = readout.next_step == "keep_control"
    return "Harm that could be hiding" if readout.compared_state == "canary" or is_over else "Not known yet"


def remedies(readout: FullReadout) -> list[str]:
    """Name the slowest guardrail, and suggest how it and the primary metric could get their verdicts sooner."""
    rows = [row for row in readout.metrics if readout.next_steps[row.variation] in {"continue", "keep_control"}]
    primary = next((row for row in rows if row.role == "primary" and row.remedy), None)
    sentences = [f"{label(primary.name)} is undecided. {primary.remedy}"] if primary else []

    waiting = [row for row in undecided_rows(readout, OPEN_VERDICTS) if row in rows]
    slowest = max(waiting, key=_expected_wait, default=None)
    if slowest and slowest.role == "guardrail" and slowest.remedy:
        sentences.append(f"The guardrail {plain(slowest.name)} takes longest. {slowest.remedy}")
    return sentences


def margins(readout: FullReadout) -> list[str]:
    """Explain the default margin, and suggest the smallest margins that the metrics would meet today."""
    rows = [
        row
        for row in _worst_row_per_metric(readout, (*OPEN_VERDICTS, "worse"))
        if row.margin_is_default and row.role == "guardrail"
    ]
    if not rows:
        return []
    suggestions = [f"{row.name} {margin}" for row in rows if (margin := _suggest_margin(row))]
    default = "Where the flag file names no margin, a metric may be 10% worse, but only while no harm is shown."
    return [default, *([f"The smallest margins that hold today: {join_names(suggestions)}."] if suggestions else [])]


def _why_not_in_test(readout: FullReadout, row: MetricRow) -> str | None:
    """Say why a metric gets no new units from a running A/B test; None if it does get new units."""
    if row.problem:
        return "source not usable"
    if readout.imported:
        return f"with about {float(f'{row.units_needed:.2g}'):,.0f} units" if row.units_needed else "not in this test"
    if halted := _HALTED.get(readout.next_steps[row.variation]):
        return halted
    if row.is_provisional:
        return "in the A/B test"
    return "when the last metric windows end" if has_ended(readout, row.variation) else None


def _when_known(readout: FullReadout, row: MetricRow) -> str:
    if row.ready_at:
        return future_day(row.ready_at, readout.as_of)
    if not row.units or not row.control_units:
        return f"after {day(readout.from_ + timedelta(seconds=row.window))}"
    if row.contrast < MIN_CONTRAST:
        return "never: too diluted"
    if row.counts_later_visits and row.allowed.amount:
        return "as more visits count"
    return "not within a year" if row.allowed.amount else "never: name a margin"


def _expected_wait(row: MetricRow) -> tuple[datetime, float]:
    """Return a sort key: the forecast time, and then the possible loss as a multiple of the margin."""
    margins_at_risk = (row.could_lose or 0) / row.allowed.amount if row.allowed.amount else math.inf
    return row.ready_at or NEVER, margins_at_risk


def _suggest_margin(row: MetricRow) -> Margin | None:
    """Return the smallest margin that the metric would be within today, unless nobody would choose it."""
    if row.could_lose is None or row.low is None or row.high is None or row.could_lose <= 0:
        return None
    control = abs(row.control_value or 0)
    is_relative = row.allowed.is_relative
    worst = max(row.high if row.goal == "decrease" else -row.low, row.could_lose * (control if is_relative else 1))
    in_points = is_percentage(row) and worst <= _MAX_MARGIN_IN_POINTS
    if control and worst > _MAX_SUGGESTED_MARGIN * control and not in_points:
        return None
    value = worst if in_points or not is_relative else row.could_lose
    step = 10.0 ** (math.floor(math.log10(value)) - 1)  # to round up to two significant digits
    return Margin(float(f"{math.ceil(value / step) * step:.2g}"), is_relative and not in_points)


def _worst_row_per_metric(readout: FullReadout, verdicts: tuple[str, ...]) -> Iterator[MetricRow]:
    """For each metric with one of these verdicts, yield the row of the candidate with the largest possible loss."""
    for _, rows in groupby(undecided_rows(readout, verdicts), key=lambda row: row.name):
        yield max(rows, key=lambda row: math.inf if row.could_lose is None else row.could_lose)


def _format_worsened_value(row: MetricRow, change: float | None) -> str:
    """Return control's value, made worse by a change in the unit of the margin."""
    if row.control_value is None or change is None:
        return "–"
    scale = abs(row.control_value) if row.allowed.is_relative else 1
    worst = row.control_value + change * scale * (1 if row.goal == "decrease" else -1)
    return format_value(min(max(worst, 0), 1) if is_percentage(row) else worst, row)
