"""The texts about undecided metrics: how bad each could still be, and what would settle it sooner."""

import math
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from contracts.text.formatting import count_of
from readout.decide.explain.margins import smallest_margin
from readout.decide.explain.pauses import kind_of
from readout.decide.explain.undecided import (
    NEVER,
    OPEN_VERDICTS,
    has_ended,
    undecided_rows,
)
from readout.format import (
    capitalize_first,
    change,
    day,
    format_value,
    future_day,
    is_percentage,
    join_names,
    label,
    plain,
    unit_name,
)
from readout.result import FullReadout, MetricRow, NextStep
from readout.show.metric_words import name_in_sentence
from readout.thresholds import MIN_CONTRAST

_EXPECTED_AFTER_HALT: Final[Mapping[NextStep | None, str]] = {
    "keep_control": "not in this test",
    "resume": "only if resumed",
}

_MAX_SUGGESTED_MARGIN: Final = 0.5
"""As a share of control's value. Nobody would choose a wider margin."""

_MAX_SHOWN_FACTOR: Final = 10
"""A worst case beyond this multiple of control's value only says that there is too little data, as for a p95."""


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


def undecided_metrics(readout: FullReadout) -> Iterator[UndecidedMetric]:
    """Yield each metric that a decision waits for, with its worst case and when its verdict is expected."""
    for row in _worst_row_per_metric(readout, OPEN_VERDICTS):
        could_be = _format_worst_case(row)
        allowed = _format_worsened_value(row, row.allowed.amount)
        if could_be == allowed and row.could_lose is not None:  # rounding hides the difference
            could_be = f"{'over' if row.goal == 'decrease' else 'under'} {allowed}"
        expected = _expected_without_new_units(readout, row) or _expected_in_running_test(readout, row)
        yield UndecidedMetric(row, could_be, allowed, expected)


def undecided_title(readout: FullReadout) -> str:
    """Return the title of the table of undecided metrics. In a canary and after a test, they only bound the harm."""
    is_over = readout.next_step == "keep_control"
    return "Possible harm" if readout.compared_state == "canary" or is_over else "Inconclusive"


def worst_cases(readout: FullReadout) -> list[str]:
    """Explain each worst case that lies beyond the end of the metric's interval."""
    sentences = []
    for row in _worst_row_per_metric(readout, OPEN_VERDICTS):
        if row.could_lose is None:
            continue
        interval_end = _format_worsened_value(row, _loss_at_interval_end(row))
        if _format_worst_case(row) != interval_end:
            sentences.append(
                f"The confidence interval of {name_in_sentence(readout, row)} ends at {interval_end}; "
                f"the worst case also allows for {join_names(_further_risks(row, readout.control))}."
            )
    return sentences


def forecasts(readout: FullReadout) -> list[str]:
    """Say how many more units each undecided primary or guardrail metric needs, and how many days if that is known."""
    sentences = []
    for row in readout.metrics:
        is_waited_for = row.role != "other" and readout.next_steps[row.variation] in {"continue", "keep_control"}
        missing = (row.units_needed or 0) - readout.units[readout.control] - readout.units[row.variation]
        if is_waited_for and row.cause in {"interval", "too_few"} and missing > 0:
            units = f"about {float(f'{missing:.2g}'):,.0f} more {unit_name(readout.unit)}"
            days = f", or {count_of(row.days_needed, 'day')}," if row.days_needed else ""
            confirms_change = row.role == "primary" and row.margin_is_default and row.cause == "interval"
            goal = f"to confirm a change of {change(row)}" if confirms_change else "for a verdict"
            sooner = "; fewer as later visits count" if row.counts_later_visits else ""
            sentences.append(f"{capitalize_first(name_in_sentence(readout, row))} needs {units}{days} {goal}{sooner}.")
    return sentences


def remedies(readout: FullReadout) -> list[str]:
    """Name the slowest guardrail, and suggest how it and the primary metric could get their verdicts sooner."""
    rows = [row for row in readout.metrics if readout.next_steps[row.variation] in {"continue", "keep_control"}]
    primary = next((row for row in rows if row.role == "primary" and row.remedy), None)
    sentences = [f"{label(primary.name)} is undecided. {primary.remedy}"] if primary else []

    open_rows = [row for row in undecided_rows(readout, OPEN_VERDICTS) if row in rows]
    slowest = max(open_rows, key=_expected_wait, default=None)
    if slowest and slowest.role == "guardrail" and slowest.remedy:
        sentences.append(f"The guardrail {plain(slowest.name)} takes longest. {slowest.remedy}")
    return sentences


def margins(readout: FullReadout) -> list[str]:
    """For guardrails without a margin: explain the default, and suggest the smallest margins that hold today."""
    undecided = _worst_row_per_metric(readout, (*OPEN_VERDICTS, "worse"))
    rows = [row for row in undecided if row.margin_is_default and row.role == "guardrail"]
    rows = [row for row in rows if row.verdict != "worse" or kind_of(readout, row.variation) != "trade_off"]
    if not rows:
        return []

    sentences = ["The default margin is 10%."]
    suggestions = [f"{row.name} {margin}" for row in rows if (margin := smallest_margin(row, _MAX_SUGGESTED_MARGIN))]
    if suggestions:
        sentences.append(f"Margins that would cover today's worst case: {join_names(suggestions)}.")
    return sentences


def _expected_without_new_units(readout: FullReadout, row: MetricRow) -> str | None:
    """Say when a verdict is expected for a metric that gets no new units in an A/B test; None if it does get them."""
    if row.problem:
        return "data not usable"
    if readout.imported and row.units_needed:
        rounded_units = float(f"{row.units_needed:.2g}")
        return f"with about {rounded_units:,.0f} units"
    if readout.imported:
        return "not in this test"
    if expected := _EXPECTED_AFTER_HALT.get(readout.next_steps[row.variation]):
        return expected
    if row.is_provisional:
        return "in the A/B test"
    return "when the last metric windows end" if has_ended(readout, row.variation) else None


def _expected_in_running_test(readout: FullReadout, row: MetricRow) -> str:
    """Say when a metric of a running A/B test should get its verdict, or why there is no date."""
    if row.ready_at:
        return future_day(row.ready_at, readout.as_of)
    if not row.units or not row.control_units:  # a variation has no unit whose metric window has ended
        first_due = readout.from_ + timedelta(seconds=row.window)
        is_past = first_due.date() < readout.as_of.date()  # for example, the metric's data begins with an edit
        return "once units have values" if is_past else f"after {day(first_due)}"
    if row.contrast < MIN_CONTRAST:
        return "never: too diluted"
    if not row.allowed.amount:  # no number of units can show that a loss is below a margin of 0
        return "never: name a margin"
    return "as more visits count" if row.counts_later_visits else "not within a year"


def _expected_wait(row: MetricRow) -> tuple[datetime, float]:
    """Return a sort key: the forecast time, and then the possible loss as a multiple of the margin."""
    margins_at_risk = (row.could_lose or 0) / row.allowed.amount if row.allowed.amount else math.inf
    return row.ready_at or NEVER, margins_at_risk


def _worst_row_per_metric(readout: FullReadout, verdicts: tuple[str, ...]) -> Iterator[MetricRow]:
    """For each metric with one of these verdicts, yield the row of the candidate with the largest possible loss."""
    for _, rows in groupby(undecided_rows(readout, verdicts), key=lambda row: row.name):
        yield max(rows, key=lambda row: math.inf if row.could_lose is None else row.could_lose)


def _further_risks(row: MetricRow, control: str) -> list[str]:
    """Name what a worst case includes besides the interval that is shown."""
    risks = []
    if row.contrast < 1:
        risks.append("dilution by fallbacks, crossover or pauses")
    if row.missing_data_bias:
        risks.append("missing values")
    if row.cause == "dominant":
        risks.append("a dominant unit")
    return risks or [f"the sampling error of {control}"]  # only one of the interval and the margin is relative


def _loss_at_interval_end(row: MetricRow) -> float:
    """Return the loss at the harmful end of the interval that the table of metrics shows, in the margin's unit."""
    control = abs(row.control_value or 0)
    low, high = row.low or 0, row.high or 0
    if not is_percentage(row) and row.relative_low is not None and row.relative_high is not None:
        low, high = row.relative_low * control, row.relative_high * control
    loss = high if row.goal == "decrease" else -low
    return loss / control if row.allowed.is_relative and control else loss


def _format_worst_case(row: MetricRow) -> str:
    """Format the candidate's worst value, which is never better than the end of its interval."""
    if row.could_lose is None:
        return "–"
    return _format_worsened_value(row, max(row.could_lose, _loss_at_interval_end(row)))


def _format_worsened_value(row: MetricRow, loss: float) -> str:
    """Format control's value after a loss in the unit of the margin: a cost of $2.00 with a loss of 10% is $2.20."""
    if row.control_value is None:
        return "–"
    absolute_loss = loss * abs(row.control_value) if row.allowed.is_relative else loss
    value = row.control_value + absolute_loss if row.goal == "decrease" else row.control_value - absolute_loss
    if is_percentage(row):
        value = min(max(value, 0), 1)
    elif value > _MAX_SHOWN_FACTOR * row.control_value > 0:
        return f"over {format_value(_MAX_SHOWN_FACTOR * row.control_value, row)}"
    elif row.low is not None and row.control_value + row.low >= 0:  # the interval ends at 0 if no value is negative
        value = max(value, 0)
    return format_value(value, row)
