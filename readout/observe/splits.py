"""Checks the assignment of a cohort: its split in each period, and the balance of its attributes at entry."""

import math
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from contracts.comparison import ControlAndCandidate
from contracts.times import to_datetime
from readout.observe.samples import share_of
from readout.observed import CovariateImbalance
from readout.result import PeriodRow
from readout.statistics import SPLIT_LEVEL, split_p_value
from sinks.formats.arrays import Integers
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.history import DeclaredSplit
from unit_metrics.population.periods import Period
from unit_metrics.population.silences import find_silences
from unit_metrics.population.traffic import TimeSpan

_PRIOR_VARIANCE: Final = 0.2
"""The variance of the log odds ratios that the balance test looks for."""

_MIN_VARIANCE: Final = 1.0
"""An attribute value is tested only if its unit count has this variance, which takes four units at an even split.

With less variance, the normal approximation is unreliable.
"""


def period_rows(
    periods: Sequence[Period],
    names: ControlAndCandidate[str],
    entry_times: Sequence[Integers],
    allocations: Sequence[DeclaredSplit],
) -> Iterator[PeriodRow]:
    """Yield the periods, each checked for a sample ratio mismatch if there are `allocations`."""
    total = sum(period.weight for period in periods)
    for period in periods:
        # A period without weight is a rollback or a full rollout. It is checked only if no period has weight.
        is_declared = None
        if allocations and (period.weight or not total):
            splits = [*_declared_splits(period, names, allocations)]
            p_values = (split_p_value(units, split) for units in _unit_counts(period, entry_times) for split in splits)
            is_declared = any(p_value >= SPLIT_LEVEL / len(periods) for p_value in p_values)
        yield PeriodRow(
            variation=names.candidate,
            from_=to_datetime(period.since),
            until=to_datetime(period.until),
            control_units=period.control,
            units=period.candidate,
            weight=round(period.weight / total, 6) if total else 0.0,
            is_declared=is_declared,
        )


def find_imbalance(cohort: Cohort, attributes: Sequence[str]) -> CovariateImbalance | None:
    """Test for covariate imbalance: whether any attribute differs between the variations; None if none is testable."""
    if not cohort.is_concurrent:
        return None
    evidence = {attribute: _log_bayes_factors(cohort, attribute) for attribute in attributes}
    totals = {attribute: sum(by_value.values()) for attribute, by_value in evidence.items() if len(by_value) > 1}
    if not totals:
        return None

    attribute = max(totals, key=lambda name: round(totals[name], 6))
    value = max(evidence[attribute], key=lambda name: (round(evidence[attribute][name], 6), str(name)))
    members = (group.attribute(attribute).where(lambda name: name == value) for group in cohort.groups)
    p_value = min(len(totals) * math.exp(-max(totals[attribute], 0)), 1)
    return CovariateImbalance(attribute, value, ControlAndCandidate(*map(share_of, members, cohort.weights)), p_value)


def _unit_counts(period: Period, entry_times: Sequence[Integers]) -> Iterator[list[int]]:
    """Yield both variations' unit counts in a period, in up to two versions.

    The first version has all units. The second leaves out the seconds in which either variation was switched off.

    Periods consist of whole minutes. After a rollback at 10:01:30, control's units of the next 30 seconds would
    otherwise look like units that the candidate has lost.
    """
    yield [period.control, period.candidate]

    entry_seconds = [times[TimeSpan(period.since, period.until).contains(times)] // 1_000_000 for times in entry_times]
    seconds = np.unique(np.concatenate(entry_seconds))
    counts = np.array([np.diff(np.searchsorted(times, seconds), append=len(times)) for times in entry_seconds])
    interruptions = [run for units in counts for run in find_silences(counts.sum(axis=0), units)]
    for run in interruptions:
        counts[:, run] = 0
    if counts.sum(axis=1).all():
        yield counts.sum(axis=1).tolist()


def _declared_splits(
    period: Period, names: ControlAndCandidate[str], allocations: Sequence[DeclaredSplit]
) -> Iterator[list[float]]:
    """Yield the acceptable splits of a period: the allocations in force, and the previous and next allocation.

    The flag file and the flag service are never changed at the same instant. A rollback declares no split.
    """
    allocations = [split for split in allocations if all(split.shares.get(name) for name in names)]
    used = {number: allocation.used for number, allocation in enumerate(allocations) if allocation.used}
    not_over = [number for number, span in used.items() if span.until > period.since] or [len(allocations) - 1]
    in_force = [number for number in not_over if number in used and used[number].since < period.until]
    in_force = in_force or not_over[:1]
    before = max((number for number in used if number < min(in_force)), default=0)
    after = min((number for number in used if number > max(in_force)), default=len(allocations))

    for allocation in allocations[before : after + 1]:
        shares = [allocation.shares[name] for name in names]
        yield [share / sum(shares) for share in shares]


def _log_bayes_factors(cohort: Cohort, attribute: str) -> dict[str | None, float]:
    """Return a log Bayes factor for each value of an attribute.

    It measures the evidence that the units with this value are split differently from all units of the same periods.

    The sum of these logarithms is a sequential form of Pearson's chi-squared test, so small imbalances in many values
    add up.
    """
    columns = [group.attribute(attribute) for group in cohort.groups]
    values = columns[0].values
    excess, variance = np.zeros((2, len(values)))
    for period in (period for period in cohort.periods if period.weight):
        control, candidate = (
            np.bincount(column.codes[group.rows_in(TimeSpan(period.since, period.until))], minlength=len(values))
            for column, group in zip(columns, cohort.groups, strict=True)
        )
        share = period.candidate / (period.control + period.candidate)
        excess += candidate - share * (control + candidate)
        variance += share * (1 - share) * (control + candidate)

    precision = 1 + _PRIOR_VARIANCE * variance
    factors = (_PRIOR_VARIANCE * excess**2 / precision - np.log(precision)) / 2
    return {values[code]: float(factors[code]) for code in np.flatnonzero(variance >= _MIN_VARIANCE).tolist()}
