"""Checks the assignment of a cohort: its split in each period, and the balance of its attributes at entry."""

import math
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from contracts.times import to_datetime
from readout.observed import CovariateImbalance
from readout.observing.samples import share_of
from readout.result import PeriodRow
from readout.statistics import SPLIT_LEVEL, split_p_value
from unit_metrics.population.cohort import Cohort, ControlAndCandidate
from unit_metrics.population.history import DeclaredSplit
from unit_metrics.population.periods import Period
from unit_metrics.population.traffic import TimeSpan

_PRIOR_VARIANCE: Final = 0.2
"""The variance of the log odds ratios that the balance test looks for."""

_MIN_VARIANCE: Final = 1.0
"""The variance that a value's count needs for the normal approximation: four units at an even split."""


def period_rows(cohort: Cohort, allocations: Sequence[DeclaredSplit]) -> Iterator[PeriodRow]:
    """Yield the periods, each checked for a sample ratio mismatch if there are `allocations`."""
    total = sum(period.weight for period in cohort.periods)
    for period in cohort.periods:
        # A period without weight is a rollback or a full rollout. It is checked only if no period has weight.
        is_checked = allocations and (period.weight or not total)
        yield PeriodRow(
            variation=cohort.names.candidate,
            from_=to_datetime(period.since),
            until=to_datetime(period.until),
            control_units=period.control,
            units=period.candidate,
            weight=round(period.weight / total, 6) if total else 0.0,
            is_declared=_is_declared(period, cohort, allocations) if is_checked else None,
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


def _is_declared(period: Period, cohort: Cohort, allocations: Sequence[DeclaredSplit]) -> bool:
    """Return whether a split is that of the allocation in force, or of the one before or after it.

    The flag file and the flag service are never changed at the same instant. A rollback declares no split.
    """
    allocations = [split for split in allocations if all(split.shares.get(name) for name in cohort.names)]
    used = {number: allocation.used for number, allocation in enumerate(allocations) if allocation.used}
    not_over = [number for number, span in used.items() if span.until > period.since] or [len(allocations) - 1]
    in_force = [number for number in not_over if number in used and used[number].since < period.until]
    in_force = in_force or not_over[:1]
    before = max((number for number in used if number < min(in_force)), default=0)
    after = min((number for number in used if number > max(in_force)), default=len(allocations))

    for allocation in allocations[before : after + 1]:
        shares = [allocation.shares[name] for name in cohort.names]
        p_value = split_p_value([period.control, period.candidate], [share / sum(shares) for share in shares])
        if p_value >= SPLIT_LEVEL / len(cohort.periods):
            return True
    return False


def _log_bayes_factors(cohort: Cohort, attribute: str) -> dict[str | None, float]:
    """Return for each value the log Bayes factor that its units are split differently from their periods.

    Their sum is a sequential form of Pearson's chi-squared test, so that many small accounts add up.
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
