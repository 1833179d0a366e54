"""Computes the positions of interval bars, for the terminal and the page. Right always means better."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from readout.result import EffectRow, MarginRow

_REACHES: Final = (3.0, 6.0)
"""How many margins a chart shows to each side, at least and at most. Longer bars are cut."""


class Bar(NamedTuple):
    """An interval and its middle, on the same scale as `MarginScale.margin`."""

    low: float
    middle: float
    high: float
    goes_on: tuple[bool, bool]
    """Whether the interval goes on to the left and to the right of the chart."""


class MarginScale:
    """A common scale for bars of different metrics: each in units of its own margin."""

    def __init__(self, metrics: Sequence[MarginRow], rows: Sequence[EffectRow]) -> None:
        """Show the middle of each of these bars, as far as possible."""
        self._margins = {(row.name, row.variation): row.allowed for row in metrics}
        least, most = _REACHES
        middles = [abs(found[1]) for row in rows if (found := self._in_margins(row))]
        self._reach = min(max([least, *(1.2 * middle for middle in middles)]), most)
        self.margin = 0.5 - 0.5 / self._reach
        """Where the margin is, from 0 (worst) over 0.5 (no change) to 1 (best)."""

    def bar(self, row: EffectRow) -> Bar | None:
        """Return the bar of a row; None where there is no interval."""
        places = [0.5 + value / (2 * self._reach) for value in self._in_margins(row)]
        if not places:
            return None
        low, middle, high = (min(max(place, 0), 1) for place in places)
        return Bar(low, middle, high, (places[0] < 0, places[-1] > 1))

    def _in_margins(self, row: EffectRow) -> Sequence[float]:
        """Return interval and middle in units of the margin, the worse end first."""
        margin = self._margins[row.name, row.variation]
        values, size = [row.low, row.effect, row.high], margin.amount
        if margin.is_relative and row.relative is not None:
            values = [row.relative_low, row.relative, row.relative_high]
        elif margin.is_relative:
            size *= abs(row.control_value or 0)
        found = [value for value in values if value is not None]
        if len(found) < len(values):
            return ()
        size = size or max(map(abs, found)) / _REACHES[0] or 1.0  # control has 0, of which a share is no margin
        return [value / size for value in found] if row.goal == "increase" else [-value / size for value in found[::-1]]
