"""Samples a metric under the other readings of its data. `readout.decide.second_readings` has their questions."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import is_declared_optional, reads_yes_or_no
from readout.observe.metrics.samples import MetricSampler
from readout.observe.metrics.usage import sample_after_attrition
from readout.observed import SamplePair
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.spans import TimeSpan


@dataclass(frozen=True)
class SecondSampler:
    """Samples the second readings of a candidate's metrics."""

    recounts: Mapping[str, Sequence[Callable[[Metric | RatioMetric], SamplePair]]]
    """For each cause, the functions that sample a metric in its recounts."""
    undeclared_spans: Sequence[TimeSpan]

    def sample(self, sampler: MetricSampler, metric: Metric | RatioMetric) -> dict[str, list[SamplePair]]:
        """Return the samples of each cause that applies, given the sampler of the metric's own figures."""
        by_cause = {
            "undeclared_split": [sampler.without(self.undeclared_spans).pair()] if self.undeclared_spans else [],
            "attrition": [*filter(None, [sample_after_attrition(sampler, metric)])],
            "absent": [*_sample_with_zeros(sampler, metric)],
            "scale": [*_sample_ratings(sampler, metric)],
            **{cause: [sample(metric) for sample in recounts] for cause, recounts in self.recounts.items()},
        }
        return {cause: pairs for cause, pairs in by_cause.items() if pairs}


def _sample_with_zeros(sampler: MetricSampler, metric: Metric | RatioMetric) -> Iterator[SamplePair]:
    """Yield a quantile of sums with 0 for each unit without events, unless the flag file says what those mean."""
    if isinstance(metric, RatioMetric) or not metric.quantile or metric.aggregate != "sum":
        return
    if not (metric.states_missing or is_declared_optional(metric)):
        yield replace(sampler, values=partial(_read_with_zeros, read_values=sampler.values), undiluted=None).pair()


def _sample_ratings(sampler: MetricSampler, metric: Metric | RatioMetric) -> Iterator[SamplePair]:
    """Yield a yes-or-no metric as the mean of its field, if that has both 1 and more. It may be counts, or stars."""
    undeclared = [part for part in metric.parts if reads_yes_or_no(part) and not part.reads_counts]
    if rated := [part for part in undeclared if all(sampler.cohort.summarise_both(_count_grades, part))]:
        yield replace(
            sampler, values=partial(_read_ratings, read_values=sampler.values, metric=metric, rated=rated)
        ).pair()


def _read_with_zeros(group: UnitGroup, read_values: ReadValues) -> GroupValues:
    values = read_values(group)
    return GroupValues(values.is_due, np.ones(len(group), bool), np.nan_to_num(values.total))


def _count_grades(group: UnitGroup, metric: Metric) -> tuple[int, int]:
    """Count the units with a 1, and those whose mean is larger."""
    has_one, rating = (group.metric_column(metric.name, part) for part in ("_has_one", "_rating"))
    return int(np.count_nonzero(has_one)), int(np.count_nonzero(rating > 1))


def _read_ratings(
    group: UnitGroup, read_values: ReadValues, metric: Metric | RatioMetric, rated: Sequence[Metric]
) -> GroupValues:
    """Return a metric in which the `rated` parts have the mean of each unit's numbers."""
    values = read_values(group)
    totals = [
        np.where(own.has_rows, group.metric_column(part.name, "_rating"), own.total) if part in rated else own.total
        for part, own in zip(metric.parts, values.parts or [values], strict=True)
    ]
    total, *denominator = (np.where(np.isnan(values.total), np.nan, total) for total in totals)
    return GroupValues(values.is_due & values.has_rows, values.has_rows, total, size=next(iter(denominator), None))
