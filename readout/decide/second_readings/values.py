"""Second readings of what a metric's numbers, or their absence, mean."""

from dataclasses import replace

from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.margins import Margin
from contracts.metrics.traits import NEARLY_ALL_SHARE, reads_yes_or_no
from readout.decide.comparison import ComparisonCriteria, compare, falls_behind, looks_worse
from readout.decide.question import Question
from readout.decide.second_readings.reading import SecondReading, SecondResult
from readout.format import join_names
from readout.observed import value_or_zero


class AbsenceAsZero(SecondReading):
    """Gives a quantile of sums a 0 for each unit without an event.

    It only objects, since the median of a rare sum is 0 in both variations, and never as good.
    """

    cause = "absent"

    @property
    def question(self) -> Question:
        return Question(
            "Does no event mean 0?",
            yes=f"add missing: 0 to the metric {self.metric.name}",
            no=f"add missing: null to the metric {self.metric.name}",
            condition="with 0 for the units without an event",
        )

    def judge(self, criteria: ComparisonCriteria) -> SecondResult:
        result = super().judge(criteria)
        return result.only_objecting(objects=looks_worse(result.comparison, self.metric))


class NumbersAsRatings(SecondReading):
    """Takes the numbers of a yes-or-no metric for ratings, whose mean must not be significantly worse.

    If no unit says no, as with stars, the share says nothing. The mean must then confirm the verdict.
    """

    cause = "scale"

    @property
    def question(self) -> Question:
        part = self.metric.parts[self._rated_part]
        edits = ["kind: mean"]
        if aggregate_traits(part.aggregate).is_boolean:
            edits.append("aggregate: mean")
        if part.missing is not None:  # or else one star would still be a gain over no rating
            edits.append("missing: null")
        return Question(
            "Are these ratings?",
            yes=f"set {join_names(edits)} in the metric {part.name}",
            no=f"add values: counts to the metric {part.name}",
            condition="as the mean of its numbers",
            seen=f"The yes-or-no metric {part.name} gets numbers above 1, and each is a yes.",
            rule="unfit",
        )

    def judge(self, criteria: ComparisonCriteria) -> SecondResult:
        as_mean = self._as_mean
        comparison = compare(self.pair, as_mean, criteria)
        result = SecondResult(self, as_mean, comparison, comparison.finding)

        control = self.stats.overall.control
        rated = control.parts[self._rated_part] if control.parts else control
        has_no_noes = value_or_zero(rated) >= NEARLY_ALL_SHARE and not rated.units_with_zero
        if has_no_noes or self.pair.control.summary is None:
            return result
        return result.only_objecting(objects=falls_behind(comparison, as_mean, overall=None))

    @property
    def _rated_part(self) -> int:
        """The position of the yes-or-no metric among the parts of a ratio."""
        return next((number for number, part in enumerate(self.metric.parts) if reads_yes_or_no(part)), 0)

    @property
    def _as_mean(self) -> Metric | RatioMetric:
        """The metric as the mean of the units that have a number, with a margin of the same relative size."""
        metric, control = self.metric, self.stats.overall.control
        as_mean = metric if isinstance(metric, RatioMetric) else replace(metric, kind="mean", per_call=False)
        if not metric.margin or not value_or_zero(control):
            return as_mean

        relative_margin = metric.margin.in_unit_of(value_or_zero(control)) / abs(value_or_zero(control))
        if not metric.margin.is_relative and not control.parts:
            relative_margin *= control.units_with_rows / control.units / control.value_share
        return replace(as_mean, margin=Margin(relative_margin, is_relative=True))
