"""Decides whether its history (CUPED) adjusts a metric's change, and finds the reason if it does not."""

from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from contracts.flags import Metric, RatioMetric
from readout.observe.metrics.samples import MetricSampler
from readout.observe.metrics.variance_reduction import differed_before
from readout.observed import SamplePair, UnusedHistory
from readout.thresholds import MIN_UNITS_FOR_ABSENCE
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.history.unit_histories import UnitHistories
from unit_metrics.tasks.distribution import WeightedDistribution

_ORDINARY_SHARE: Final = 0.99
"""If a history helps only when it is capped at this quantile, its largest values are why it is not used."""


class HistoryUse(NamedTuple):
    """What a comparison does with a metric's history."""

    adjusts: bool = False
    second_reading: SamplePair | None = None
    """The adjusted samples, if the variations differed before, and the flag file has not answered that."""
    unused: UnusedHistory | None = None


class _ValueRange(NamedTuple):
    """The histories of a metric, or of one part of a ratio."""

    lowest: float
    highest_ordinary: float
    highest: float

    @property
    def outlier_factor(self) -> float:
        return self.highest / (abs(self.highest_ordinary) or 1)


def choose_history_use(sampler: MetricSampler, metric: Metric | RatioMetric, histories: UnitHistories) -> HistoryUse:
    """Use a history if that is fair and helps. `sampler` is the metric's own.

    A difference before the release is always reported. Other reasons are only for a history that the user has declared,
    since the default history is of no use for most rates.
    """
    is_wanted = any(part.history_us for part in metric.parts)
    parts = [part for part in metric.parts if part.history_us or not is_wanted]
    found = [histories[part.name] for part in parts if part.name in histories]
    is_stated = any(part.stated_history_us for part in parts)
    if not found:
        return HistoryUse(unused=UnusedHistory("quantile" if metric.quantile else "absent") if is_stated else None)

    adjusted = replace(sampler, uses_history=True).pair()
    if differed_before(adjusted, sampler.cohort.experiment.contract):
        unused = UnusedHistory("differed", _sample_histories(sampler, metric))
        return HistoryUse(second_reading=adjusted if is_wanted else None, unused=unused)
    if adjusted.control.adjustment:
        return HistoryUse(adjusts=is_wanted)
    is_imported = any(history.is_imported for history in found)
    is_declared = is_stated or (is_wanted and is_imported)
    return HistoryUse(unused=_find_reason(sampler, adjusted) if is_declared else None)


def _find_reason(sampler: MetricSampler, pair: SamplePair) -> UnusedHistory:
    """Return why a history does not narrow the interval."""
    if min(sample.summary.count if sample.summary else 0 for sample in pair) < MIN_UNITS_FOR_ABSENCE:
        return UnusedHistory("few_units")
    tallies = sampler.cohort.summarise_both(_tally_histories, sampler.values)
    shares = np.array([0, _ORDINARY_SHARE, 1])
    ranges = [None if tally is None else _ValueRange(*tally.quantiles(shares).tolist()) for tally in tallies]
    known = [*filter(None, ranges)]
    if not known:
        return UnusedHistory("absent")
    if all(values.lowest == values.highest for values in known):
        return UnusedHistory("constant")

    limits = [np.inf if values is None else values.highest_ordinary for values in ranges]
    capped = partial(_cap_histories, read_values=sampler.values, limits=limits)
    if replace(sampler, values=capped, uses_history=True).pair().control.adjustment:
        most_extreme = max(known, key=lambda values: values.outlier_factor)
        return UnusedHistory("outliers", largest=most_extreme.highest)
    return UnusedHistory("weak")


def _sample_histories(sampler: MetricSampler, metric: Metric | RatioMetric) -> dict[str, SamplePair]:
    """Return the mean history of the compared units that have any, by the name of the metric or of its parts."""
    pairs = {
        part.name: replace(sampler, values=partial(_read_history, read_values=sampler.values, part=number)).pair()
        for number, part in enumerate(metric.parts)
    }
    return {name: pair for name, pair in pairs.items() if any(sample.summary for sample in pair)}


def _read_history(group: UnitGroup, read_values: ReadValues, part: int) -> GroupValues:
    values = read_values(group)
    history = (values.parts or [values])[part].history
    total = np.full(len(group), np.nan) if history is None else history
    return GroupValues(values.is_due & ~np.isnan(values.total), ~np.isnan(total), total)


def _tally_histories(group: UnitGroup, read_values: ReadValues) -> list[WeightedDistribution | None]:
    """Return the distribution of the due units' histories, for each part of a metric."""
    values = read_values(group)
    tallies = []
    for part in values.parts or [values]:
        known = np.empty(0) if part.history is None else part.history[values.is_due & np.isfinite(part.history)]
        tallies.append(WeightedDistribution.of(known).compact() if len(known) else None)
    return tallies


def _cap_histories(group: UnitGroup, read_values: ReadValues, limits: list[float]) -> GroupValues:
    values = read_values(group)
    capped = [
        part if part.history is None else replace(part, history=np.minimum(part.history, limit))
        for part, limit in zip(values.parts or [values], limits, strict=True)
    ]
    return replace(values, parts=capped) if values.parts else capped[0]
