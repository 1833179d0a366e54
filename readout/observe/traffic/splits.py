"""Checks the assignment of a cohort: its split in each period, and the balance of its attributes at entry."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import numpy as np

from contracts.durations import MINUTE, SECOND
from contracts.metrics.intervals import ControlAndCandidate
from contracts.times import to_datetime
from readout.observe.metrics.influential_units import InfluenceFinder
from readout.observe.metrics.large_shares import IdColumn, IdKey
from readout.observe.metrics.samples import MetricSampler
from readout.observe.metrics.segments import count_values
from readout.observed import CovariateImbalance
from readout.result import PeriodRow
from readout.statistics import BALANCE_LEVEL, SPLIT_LEVEL, split_p_value
from readout.thresholds import DOMINANT_SHARE
from sinks.formats.arrays import Integers
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.periods import Period, find_periods
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.experiment import DeclaredSplit
from unit_metrics.experiments.silences import find_silences
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.tasks.summaries import TimeCounts, align_counts, merge

_PRIOR_VARIANCE: Final = 0.2
"""The variance of the log odds ratios that the balance test looks for."""

_MIN_VARIANCE: Final = 1.0
"""An attribute value is tested only if its unit count has this variance, which takes four units at an even split.

With less variance, the normal approximation is unreliable.
"""

_SAMPLED_UNITS: Final = 100_000
"""The IDs of about this many units are counted, since each unit may have its own."""

_MACHINE: Final = re.compile(r"(?i)(^|[_.-])(pod|host|node|instance|container|replica|server|worker|deployment)")
"""The name of an attribute that says where a request ran. Each variation may have its own machines."""


CountSeconds = Callable[[TimeSpan], Sequence[TimeCounts]]
"""Returns how many units of control and of the candidate entered in each second of a span."""


def period_rows(
    periods: Sequence[Period],
    names: ControlAndCandidate[str],
    count_seconds: CountSeconds,
    allocations: Sequence[DeclaredSplit],
) -> Iterator[PeriodRow]:
    """Yield the periods, each checked for a sample ratio mismatch if there are `allocations`."""
    total = sum(period.weight for period in periods)
    for period in periods:
        # A period without weight is a rollback or a full rollout. It is checked only if no period has weight.
        is_declared = None
        if allocations and (period.weight or not total):
            splits = [*_declared_splits(period, names, allocations)]
            unit_counts = _unit_counts(period, count_seconds)
            p_values = (split_p_value(units, split) for units in unit_counts for split in splits)
            level = SPLIT_LEVEL / len(periods)  # Bonferroni correction
            is_declared = any(p_value >= level for p_value in p_values)  # one matching split is enough
        yield PeriodRow(
            variation=names.candidate,
            from_=to_datetime(period.since),
            until=to_datetime(period.until),
            control_units=period.control,
            units=period.candidate,
            weight=round(period.weight / total, 6) if total else 0.0,
            is_declared=is_declared,
        )


def period_rows_of_times(
    entry_times: Sequence[Integers], names: ControlAndCandidate[str], allocations: Sequence[DeclaredSplit]
) -> list[PeriodRow]:
    """Like `period_rows`, for units whose ascending entry times are at hand: those of control and of the candidate."""

    def count_seconds(span: TimeSpan) -> list[TimeCounts]:
        return [TimeCounts.of(times[span.contains(times)], SECOND) for times in entry_times]

    control, candidate = (TimeCounts.of(times, MINUTE) for times in entry_times)
    return [*period_rows(find_periods(control, candidate), names, count_seconds, allocations)]


def find_imbalance(cohort: Cohort, attributes: Sequence[str], ids: InfluenceFinder) -> CovariateImbalance | None:
    """Test for covariate imbalance: whether any attribute differs between the variations; None if none is testable.

    An A/B test also has its ID attributes tested, since the flag service may assign whole accounts.
    """
    if not cohort.is_concurrent:
        return None
    listed = [IdColumn("text", name) for name in attributes]
    factors = {column: _log_bayes_factors(cohort, column) for column in listed}
    if ids.population.phase == "ab":
        factors = dict(_test_ids(cohort, [column for column in ids.id_columns if column not in listed])) | factors
    evidence = {column: sum(by_value.values()) for column, by_value in factors.items() if len(by_value) > 1}
    if not evidence:
        return None

    # Report the most imbalanced value of the most imbalanced attribute. Rounding makes ties reproducible.
    column = max(evidence, key=lambda column: round(evidence[column], 6))
    key = max(factors[column], key=lambda key: (round(factors[column][key], 6), str(key)))
    shares = MetricSampler(cohort, partial(_is_member, column=column, key=key)).pair()
    attribute_p_value = math.exp(-max(evidence[column], 0))  # the inverse of the Bayes factor
    p_value = min(len(evidence) * attribute_p_value, 1)  # Bonferroni correction
    value = key
    if isinstance(value, int):  # looking up an ID takes a pass over the lake
        value = ids.look_up_id(column.attribute, value) if p_value < BALANCE_LEVEL else ""
    return CovariateImbalance(column.attribute, value, shares, p_value)


def count_entry_seconds(group: UnitGroup, span: TimeSpan) -> TimeCounts:
    """Return how many units entered in each second of a span."""
    return TimeCounts.of(group.entered_at[group.rows_in(span)], SECOND)


def _unit_counts(period: Period, count_seconds: CountSeconds) -> Iterator[list[int]]:
    """Yield both variations' unit counts in a period, in up to two versions.

    The first version has all units. The second leaves out the seconds in which either variation was switched off.

    Periods consist of whole minutes. After a rollback at 10:01:30, control's units of the next 30 seconds would
    otherwise look like units that the candidate has lost.
    """
    yield [period.control, period.candidate]

    # `counts` has a row per variation, and a column per second.
    _, counts = align_counts(*count_seconds(TimeSpan(period.since, period.until)))
    units_of_both = counts.sum(axis=0)
    interruptions = [seconds for units in counts for seconds in find_silences(units_of_both, units)]
    for seconds in interruptions:
        counts[:, seconds] = 0

    remaining_units = counts.sum(axis=1)
    if remaining_units.all():
        yield remaining_units.tolist()


def _declared_splits(
    period: Period, names: ControlAndCandidate[str], allocations: Sequence[DeclaredSplit]
) -> Iterator[list[float]]:
    """Yield the acceptable splits of a period: the allocations in force, and the previous and next allocation.

    Those two are acceptable because the flag file and the flag service are never changed at the same instant.
    Allocations that give either variation no units, as in a rollback, are ignored.
    """
    allocations = [split for split in allocations if all(split.shares.get(name) for name in names)]
    spans = {number: allocation.used for number, allocation in enumerate(allocations) if allocation.used}

    # If no allocation overlaps the period, the next one counts as in force, or else the last one.
    not_ended = [number for number, span in spans.items() if span.until > period.since] or [len(allocations) - 1]
    overlapping = [number for number in not_ended if number in spans and spans[number].since < period.until]
    in_force = overlapping or not_ended[:1]

    previous = max((number for number in spans if number < min(in_force)), default=0)
    following = min((number for number in spans if number > max(in_force)), default=len(allocations))
    for allocation in allocations[previous : following + 1]:
        shares = [allocation.shares[name] for name in names]
        yield [share / sum(shares) for share in shares]


def _test_ids(cohort: Cohort, columns: Sequence[IdColumn]) -> Iterator[tuple[IdColumn, dict[IdKey, float]]]:
    """Yield the log Bayes factors of the IDs that many groups of units share, unless a metric has them as its unit.

    A few IDs may name the variations' prompts or deployments. If they are accounts, each is a dominant customer.
    """
    metric_units = {metric.unit for metric in cohort.experiment.contract.all_metrics}
    for column in columns:
        if column.attribute not in metric_units and not _MACHINE.search(column.attribute):
            factors = _log_bayes_factors(cohort, column)
            for no_id in (None, 0):
                factors.pop(no_id, None)
            if len(factors) * DOMINANT_SHARE >= 1:
                yield column, factors


def _log_bayes_factors(cohort: Cohort, column: IdColumn) -> dict[IdKey, float]:
    """Return a log Bayes factor for each value of an attribute.

    It measures the evidence that the units with this value are split differently from all units of the same periods.

    The sum of these logarithms is a sequential form of Pearson's chi-squared test, so small imbalances in many values
    add up.
    """
    periods = [period for period in cohort.periods if period.weight]
    one_in = sum(map(len, cohort.units)) // _SAMPLED_UNITS + 1
    counts = cohort.summarise(_count_values_by_period, column, periods, one_in)

    excess = defaultdict[IdKey, float](float)  # the candidate's units beyond its share of the period
    variance = defaultdict[IdKey, float](float)
    for period, in_control, in_candidate in zip(periods, *counts, strict=True):
        share = period.candidate / (period.control + period.candidate)
        for value, units in merge(in_control, in_candidate).items():
            excess[value] += in_candidate.get(value, 0) - share * units
            variance[value] += share * (1 - share) * units

    def log_bayes_factor(value: IdKey) -> float:
        precision = 1 + _PRIOR_VARIANCE * variance[value]
        return (_PRIOR_VARIANCE * excess[value] ** 2 / precision - math.log(precision)) / 2

    return {value: log_bayes_factor(value) for value in variance if variance[value] >= _MIN_VARIANCE}


def _count_values_by_period(
    group: UnitGroup, column: IdColumn, periods: Sequence[Period], one_in: int
) -> list[dict[Any, int]]:
    """Count the units with each value. Of the IDs that are stored as hashes, only one in `one_in` is counted."""
    period_rows = [group.rows_in(TimeSpan(period.since, period.until)) for period in periods]
    if column.kind == "text":
        return [count_values(group, column.attribute, rows) for rows in period_rows]
    period_hashes = [group.id_hashes(column.attribute)[rows] for rows in period_rows]
    return [dict(Counter(hashes[hashes % one_in == 0].tolist())) for hashes in period_hashes]


def _is_member(group: UnitGroup, column: IdColumn, key: IdKey) -> GroupValues:
    """Return 1 for each unit with this value of an attribute, and 0 for all others."""
    is_member = column.has_any(group, [key])
    return GroupValues(np.ones(len(group), bool), is_member, is_member.astype(float))
