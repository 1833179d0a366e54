"""Computes the positions of interval bars, for the terminal and the page. Right always means better."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from readout.result import EffectRow, MarginRow, MetricRow

_MIN_HALF_WIDTH: Final = 3.0
_MAX_HALF_WIDTH: Final = 6.0
"""How many margins a chart shows on each side of "no change". Longer bars are cut."""

_HEADROOM: Final = 1.2  # so that the largest estimate is not at the edge


class IntervalBar(NamedTuple):
    """An interval and its middle, on the same scale as `MarginScale.margin`."""

    low: float
    middle: float
    high: float
    goes_on: tuple[bool, bool]
    """Whether the interval goes on to the left and to the right of the chart."""


class MarginScale:
    """A common scale for bars of different metrics: each in units of its own margin."""

    def __init__(self, metrics: Sequence[MarginRow], rows: Sequence[EffectRow]) -> None:
        """Choose a scale that shows the estimates of all `rows`, if possible. `metrics` gives their margins."""
        self._margins = {(row.name, row.variation): row.allowed for row in metrics}
        self._defaults = {row.name for row in metrics if isinstance(row, MetricRow) and row.margin_is_default}
        intervals = filter(None, map(self._in_margins, rows))
        largest_estimate = max((abs(estimate) for _, estimate, _ in intervals), default=0)
        self._half_width = min(max(_MIN_HALF_WIDTH, _HEADROOM * largest_estimate), _MAX_HALF_WIDTH)
        self.margin = 0.5 - 0.5 / self._half_width
        """The position of the margin, on a scale where 0 is worst, 0.5 is no change and 1 is best."""

    def bar(self, row: EffectRow) -> IntervalBar | None:
        """Return the bar of a row; None where there is no interval."""
        positions = [0.5 + value / (2 * self._half_width) for value in self._in_margins(row)]
        if not positions:
            return None
        low, middle, high = (min(max(position, 0), 1) for position in positions)
        is_cut_left = positions[0] < 0
        is_cut_right = positions[-1] > 1
        return IntervalBar(low, middle, high, goes_on=(is_cut_left, is_cut_right))

    def has_margin(self, row: EffectRow) -> bool:
        """Return whether a row's margin allows any loss.

        A margin in percent of a control's value of 0 does not. Nor does the default margin, once a loss is significant.
        """
        if row.verdict == "worse" and row.name in self._defaults:
            return False
        margin = self._margins[row.name, row.variation]
        return margin.amount > 0 and not (margin.is_relative and row.control_value == 0)

    def _in_margins(self, row: EffectRow) -> Sequence[float]:
        """Return the worst case, the estimate and the best case of an effect, as multiples of the metric's margin.

        A gain is positive. The result is empty if the row has no interval.
        """
        margin = self._margins[row.name, row.variation]
        values = [row.low, row.effect, row.high]
        margin_size = margin.amount
        if margin.is_relative and row.relative is not None:
            values = [row.relative_low, row.relative, row.relative_high]
        elif margin.is_relative:
            margin_size *= abs(row.control_value or 0)
        known = [value for value in values if value is not None]
        if len(known) < len(values):
            return ()

        # A relative margin is 0 if control's value is 0. The interval itself then gives the scale.
        if not margin_size:
            margin_size = max(map(abs, known)) / _MIN_HALF_WIDTH if any(known) else 1.0
        if row.goal == "increase":
            return [value / margin_size for value in known]
        return [-value / margin_size for value in reversed(known)]
