"""Finds a field whose false or 0 the service seems to leave out, as Go's `omitempty` and Protobuf's JSON do.

Events without the field do not count, so 75% and 62% solved tasks both look like 100%. A field that is only ever true
is therefore useless. A number that is never 0 may instead be optional, like a rating. It is in doubt only if reading
the absent values as 0 would make the candidate worse by more than the margin.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from contracts.comparison import ControlAndCandidate
from contracts.flags import Metric, RatioMetric
from contracts.metric_traits import omissible_field
from readout.decide.comparison import MetricComparison
from readout.observed import FieldUse, MetricStats
from readout.statistics import proportions_differ
from readout.thresholds import COMPLETE_SHARE, MIN_UNITS_FOR_ABSENCE

_MAX_IGNORED_SHARE: Final = 1 - COMPLETE_SHARE
_UNITS_OF_TIME: Final = frozenset({"ms", "s", "min", "h"})


@dataclass(frozen=True, slots=True)
class Omission:
    """A field that is never false or 0, and is often absent."""

    metric: Metric
    """The metric that reads the field. It may be a part of a ratio."""
    left_out: Literal["false", "zero"]
    use: ControlAndCandidate[FieldUse]
    only_in: int | None = None
    """The index of the variation without zeros, if the other variation has some."""

    @property
    def field(self) -> str | None:
        return omissible_field(self.metric)

    @property
    def is_certain(self) -> bool:
        """Whether the field has been seen so often that chance does not explain why it is never false."""
        return sum(use.with_field for use in self.use) >= MIN_UNITS_FOR_ABSENCE

    def may_hide_harm(self, metric: Metric | RatioMetric, comparison: MetricComparison, alpha: float) -> bool:
        """Return whether the absent values, read as 0, would move the candidate beyond the margin of the metric.

        For example, both variations have a mean of 2 errors, but in 10% and 30% of their events. That is 0.2 against
        0.6. A duration is never in doubt: it is absent because nothing was timed.
        """
        summary = comparison.pair.control.summary
        if summary is None or comparison.effect is None or self.metric.measured_in in _UNITS_OF_TIME:
            return False
        if not proportions_differ([round(use.ignored) for use in self.use], [use.units for use in self.use], alpha):
            return False

        control, candidate = (summary.value * (1 - use.ignored_share) for use in self.use)
        is_denominator = self.metric != metric.parts[0]
        loss = candidate - control if (metric.goal == "decrease") != is_denominator else control - candidate
        return loss > comparison.margin.in_unit_of(control)


def find_omissions(metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Omission]:
    """Yield each part of a metric whose field has values but no zeros, in both variations or in one."""
    for part in metric.parts:
        if (pair := stats.field_use.get(part.name)) and (omission := _find_omission(part, pair)):
            yield omission


def _find_omission(metric: Metric, pair: ControlAndCandidate[FieldUse]) -> Omission | None:
    left_out: Literal["false", "zero"] = "zero" if any(use.with_amount for use in pair) else "false"
    # A count with `where: {solved: false}` reads a false as 1.
    has_zeros = [bool(use.with_zero if metric.field else use.with_one) for use in pair]
    if not any(has_zeros):
        is_often_absent = any(use.ignored_share > _MAX_IGNORED_SHARE for use in pair)
        has_values = any(use.with_field for use in pair)
        return Omission(metric, left_out, pair) if has_values and is_often_absent else None
    if all(has_zeros):
        return None

    # If only one variation's code leaves out zeros, its events lack the field more often than the other's.
    side = has_zeros.index(False)
    extra_share = pair[side].ignored_share - pair[1 - side].ignored_share
    is_omitted = extra_share > _MAX_IGNORED_SHARE and pair[side].with_field >= MIN_UNITS_FOR_ABSENCE
    return Omission(metric, left_out, pair, only_in=side) if is_omitted else None
