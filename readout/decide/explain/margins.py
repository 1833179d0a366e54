"""Suggests a non-inferiority margin that a metric would be within today."""

import math
from typing import Final

from contracts.metrics.margins import Margin
from readout.format import is_percentage
from readout.result import MetricRow

_MAX_MARGIN_IN_POINTS: Final = 0.02
"""Up to this size, a proportion's margin is suggested in points rather than as a share of control."""


def smallest_margin(row: MetricRow, max_share: float = math.inf) -> Margin | None:
    """Return the smallest margin that the metric would be within; None if it is over `max_share` of control's value.

    A proportion's margin of up to 2 points is given in points. Other margins are relative if the present margin is.
    """
    if row.could_lose is None or row.low is None or row.high is None or row.could_lose <= 0:
        return None
    control = abs(row.control_value or 0)
    is_relative = row.allowed.is_relative and row.relative_low is not None  # no share of a control near 0 is enough
    harmful_limit = row.high if row.goal == "decrease" else -row.low
    possible_loss = row.could_lose * control if is_relative else row.could_lose  # in the metric's own unit
    absolute_loss = max(harmful_limit, possible_loss)

    if is_percentage(row) and absolute_loss <= _MAX_MARGIN_IN_POINTS:
        return Margin(_round_up(absolute_loss), is_relative=False)
    if control and absolute_loss > max_share * control:
        return None
    return Margin(_round_up(row.could_lose if is_relative else absolute_loss), is_relative)


def _round_up(value: float) -> float:
    """Round up to two significant digits: 0.1234 becomes 0.13."""
    second_digit = 10.0 ** (math.floor(math.log10(value)) - 1)
    return float(f"{math.ceil(value / second_digit) * second_digit:.2g}")
