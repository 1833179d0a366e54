"""Computes a metric's `MetricSample` from the merged sums of its units. Standard errors are clustered by unit."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Final

import numpy as np

from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.observe.metrics.adjustment import adjust
from readout.observe.metrics.sums import (
    ALL_ROWS,
    FailureSums,
    MissingFieldSums,
    RatioSums,
    ReportSums,
    SampleSums,
    sum_calls_up_to,
    sum_sample,
)
from readout.observed import MetricSample, SamplePair
from readout.statistics import RUNGS, quantile_bounds
from sinks.formats.arrays import Rows
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.tasks.distribution import WeightedDistribution
from unit_metrics.tasks.summaries import merge

Subset = Callable[[UnitGroup], Rows]
"""Selects some units of a block. Tasks call it, so it must be picklable."""

ReadWeights = Callable[[UnitGroup], Floats]

_ERRORS: Final = np.array(RUNGS)


def all_units(_: UnitGroup) -> Rows:
    return ALL_ROWS


def entered_in(span: TimeSpan) -> Subset:
    """Return the subset of the units that entered in a span."""
    return partial(UnitGroup.rows_in, span=span)


@dataclass(frozen=True)
class MetricSampler:
    """Computes the statistics of a metric in a cohort, for all of its units or for subsets."""

    cohort: Cohort
    values: ReadValues
    quantile: float | None = None
    weights: ReadWeights | None = None
    """By default, the cohort's weights."""
    undiluted: ControlAndCandidate[float] | None = None
    """The observed quantiles that bound the quantiles of the pure routes, if calls ran other routes too."""
    identified: ControlAndCandidate[tuple[int, int]] = ControlAndCandidate((0, 0), (0, 0))  # noqa: RUF009 - immutable
    """See `MetricSample.identified`."""
    uses_history: bool = False

    def pair(self) -> SamplePair:
        """Return the samples of all units."""
        [pair] = self.pairs([all_units])
        return pair

    def pairs(self, subsets: Sequence[Subset]) -> list[SamplePair]:
        """Return the samples of each subset."""
        return self._finish(subsets, self.sums(subsets)) if subsets else []

    def cumulative_pairs(self, times: Sequence[int]) -> list[SamplePair]:
        """Return for each of these ascending times the samples of the units that entered before it."""
        steps = [entered_in(TimeSpan(since, until)) for since, until in pairwise([0, *times])]
        cumulative_sums = [[*accumulate(step_sums, merge)] for step_sums in self.sums(steps)]
        subsets = [entered_in(TimeSpan(0, time)) for time in times]
        return self._finish(subsets, ControlAndCandidate(*cumulative_sums))

    def sums(self, subsets: Sequence[Subset]) -> ControlAndCandidate[list[SampleSums]]:
        """Return for each variation the sums of each subset."""
        function = partial(sum_subsets, with_history=self.uses_history)
        return self.cohort.summarise(function, self.values, self._weights, self.quantile, subsets)

    def without(self, spans: Sequence[TimeSpan]) -> MetricSampler:
        """Leave out the units that entered in these spans."""
        return replace(self, values=partial(_values_outside, read_values=self.values, spans=spans))

    @property
    def _weights(self) -> ReadWeights:
        return self.weights or self.cohort.weights.of_units

    def _finish(self, subsets: Sequence[Subset], sums: ControlAndCandidate[list[SampleSums]]) -> list[SamplePair]:
        """Turn each variation's sums of the subsets into a pair of samples per subset."""
        samples = self._sample_at(ControlAndCandidate(self.quantile, self.quantile), subsets, sums)
        if self.undiluted:
            # Some calls ran another route, so also sample the quantiles that bound those of the pure routes.
            bounds = self._sample_at(ControlAndCandidate(*self.undiluted), subsets, sums)
            samples = [
                [*map(_with_undiluted_limits, variation_samples, variation_bounds, strict=True)]
                for variation_samples, variation_bounds in zip(samples, bounds, strict=True)
            ]

        control, candidate = (
            [replace(sample, identified=identified) for sample in variation_samples]
            for variation_samples, identified in zip(samples, self.identified, strict=True)
        )
        return [*map(with_adjustment, control, candidate, *sums, strict=True)]

    def _sample_at(
        self,
        quantiles: ControlAndCandidate[float | None],
        subsets: Sequence[Subset],
        sums: ControlAndCandidate[list[SampleSums]],
    ) -> list[list[MetricSample]]:
        """Return for each variation a sample per subset: at the variation's quantile, or the mean if that is None.

        The interval of a per-call quantile depends on how alike a unit's calls are. To measure that, a second round of
        tasks counts each unit's calls whose value is at most the estimated quantile.
        """
        estimates = {
            name: [estimate(subset, quantile) if subset.has_calls else None for subset in variation_sums]
            for name, variation_sums, quantile in zip(self.cohort.names, sums, quantiles, strict=True)
        }
        calls_up_to: Sequence[Sequence[RatioSums | None]] = [[None] * len(subsets)] * len(sums)
        is_per_call_quantile = any(value is not None for values in estimates.values() for value in values)
        if is_per_call_quantile:
            calls_up_to = self.cohort.summarise(_sum_calls_up_to, self.values, self._weights, subsets, estimates)

        samples = []
        for quantile, variation_sums, variation_calls in zip(quantiles, sums, calls_up_to, strict=True):
            by_subset = zip(variation_sums, variation_calls, strict=True)
            samples.append([sample_from(subset_sums, quantile, calls) for subset_sums, calls in by_subset])
        return samples


def sample_from(sums: SampleSums, quantile: float | None = None, calls_up_to: RatioSums | None = None) -> MetricSample:
    """Return the mean, ratio or quantile of a sample.

    For a quantile of calls, `calls_up_to` is the result of `sum_calls_up_to` for the estimate. Without it, the limits
    are as wide as if each unit had made one call.
    """
    parts = [*map(sample_from, sums.parts)]
    if sums.values is None:
        return MetricSample(None, sums.units, sums.units_with_rows, 0.0, parts=parts)

    failures = sums.failures or FailureSums()
    fields = sums.missing_fields or MissingFieldSums()
    reports = sums.reports or ReportSums()
    sample = MetricSample(
        summary=sums.values.stats(),
        units=sums.units,
        units_with_rows=sums.units_with_rows,
        value_share=1.0 if sums.values.count == sums.units else sums.values.weight / sums.weight,
        may_be_negative=sums.values.totals.low < 0,
        units_with_zero=sums.units_with_zero,
        cached_units=sums.cached_units,
        failed_share=failures.some_failed / sums.weight,
        unserved_share=failures.all_failed / sums.weight,
        missing_field_share=_average(fields.missing, fields.units),
        excused_field_share=_average(fields.excused, fields.units),
        abandoned_share=sums.abandoned / sums.units,
        later_call_share=_average(reports.later_calls, sums.units_with_rows),
        missing_event_share=_average(reports.missing_events, sums.units_with_rows),
        extra_event_share=_average(reports.extra_events, sums.units_with_rows),
        parts=parts,
    )
    if quantile is None or sums.distribution is None:
        return sample

    effective_size = sums.values.effective_size
    if calls_up_to:
        effective_size = _effective_calls(calls_up_to, sums.distribution) or effective_size
        sample = replace(sample, effective_calls=round(effective_size, 1))
    limits = sums.distribution.limits(quantile, effective_size, _ERRORS).tolist()
    summary = _quantile_stats(limits, sums.values.effective_count)
    is_negative = sample.may_be_negative or limits[0] < 0
    return replace(sample, summary=summary, quantile_limits=limits, may_be_negative=is_negative)


def estimate(sums: SampleSums, quantile: float | None) -> float | None:
    """Return only the value of a sample, without its error; None if it has no value."""
    if quantile is not None:
        return float(sums.distribution.quantiles(np.array(quantile))) if sums.distribution else None
    stats = sums.values.stats() if sums.values else None
    return stats.value if stats else None


def sum_subsets(  # noqa: PLR0913 - what to sum
    group: UnitGroup,
    read_values: ReadValues,
    read_weights: ReadWeights,
    quantile: float | None,
    subsets: Sequence[Subset],
    *,
    with_history: bool = False,
) -> list[SampleSums]:
    """Return the sums of each subset of a block's units."""
    values = read_values(group)
    weights = read_weights(group)
    sum_rows = partial(sum_sample, with_distribution=quantile is not None, with_history=with_history)
    return [sum_rows(values, weights, subset(group)) for subset in subsets]


def with_adjustment(
    control: MetricSample, candidate: MetricSample, control_sums: SampleSums, candidate_sums: SampleSums
) -> SamplePair:
    """Return a pair of samples, adjusted by their own slope if their units have a history."""
    moments = control_sums.history, candidate_sums.history
    if moments[0] and moments[1] and (adjustments := adjust(moments[0], moments[1])):
        control = replace(control, adjustment=adjustments.control)
        candidate = replace(candidate, adjustment=adjustments.candidate)
    return ControlAndCandidate(control, candidate)


def _sum_calls_up_to(
    group: UnitGroup,
    read_values: ReadValues,
    read_weights: ReadWeights,
    subsets: Sequence[Subset],
    limits: Mapping[str, Sequence[float | None]],
) -> list[RatioSums | None]:
    """Return `sum_calls_up_to` for each subset of a block's units. `limits` has each subset's limit, by variation."""
    rows = [subset(group) for subset in subsets]
    return [*sum_calls_up_to(read_values(group), read_weights(group), rows, limits[group.variation])]


def _values_outside(group: UnitGroup, read_values: ReadValues, spans: Sequence[TimeSpan]) -> GroupValues:
    values = read_values(group)
    return replace(values, is_due=values.is_due & group.entered_outside(spans))


def _effective_calls(calls_up_to: RatioSums, distribution: WeightedDistribution) -> float | None:
    """Return how many independent calls would give an equally precise quantile; None if the units do not differ.

    The calls of a unit are correlated (the design effect). If 100 units make 10 identical calls each, the effective
    sample size is about 100, not 1,000.
    """
    share = calls_up_to.stats()
    if share is None or not share.variance:
        return None
    squared_error = share.variance / share.count
    independent_calls = share.value * (1 - share.value) / squared_error  # n independent calls give p(1 - p) / n
    return min(independent_calls, distribution.effective_size)


def _quantile_stats(limits: Sequence[float], count: int) -> SummaryStats:
    """Return a quantile with an approximate variance, so that its sample size can be planned like that of a mean."""
    bounds = quantile_bounds(limits, 2)  # two standard errors to each side
    standard_error = max(bounds.down, bounds.up) / 2
    return SummaryStats(count, bounds.value, float(np.nan_to_num(count * standard_error * standard_error)))


def _with_undiluted_limits(sample: MetricSample, bound: MetricSample) -> MetricSample:
    return replace(sample, undiluted_limits=bound.quantile_limits)


def _average(total: float, units: int) -> float:
    return round(total / units, 6) if total else 0.0
