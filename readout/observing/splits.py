"""Checks the assignment of a cohort: its split in each period, and the balance of its attributes at entry."""

import math
from collections.abc import Iterator, Sequence

import numpy as np

from contracts.times import to_datetime
from readout.observed import Imbalance
from readout.observing.samples import share_of
from readout.result import PeriodRow
from readout.statistics import SPLIT_LEVEL, split_p_value
from sinks.population.cohort import Both, Cohort
from sinks.population.history import Allocation
from sinks.population.periods import Period


def period_rows(cohort: Cohort, allocations: Sequence[Allocation]) -> Iterator[PeriodRow]:
    """Yield the periods, each checked for a sample ratio mismatch if there are `allocations`."""
    total = sum(period.weight for period in cohort.periods)
    for period in cohort.periods:
        # A period without weight is a rollback or a full rollout, unless there has never been another.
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


def find_imbalance(cohort: Cohort, attributes: Sequence[str]) -> Imbalance | None:
    """Return the value of these attributes whose share differs most, in standard errors; None without any."""
    scores = {
        (attribute, value): score for attribute in attributes for value, score in _imbalance_scores(cohort, attribute)
    }
    if not scores:
        return None

    attribute, value = max(scores, key=lambda key: (round(scores[key], 6), str(key)))
    members = (group.attribute(attribute).where(lambda own: own == value) for group in cohort.groups)
    return Imbalance(attribute, value, Both(*map(share_of, members, cohort.weights)), len(scores))


def _is_declared(period: Period, cohort: Cohort, allocations: Sequence[Allocation]) -> bool:
    """Return whether a split is that of the allocation in force, or of the one before or after it.

    The flag file and the flag service are never changed at the same instant.
    """
    used = {number: allocation.used for number, allocation in enumerate(allocations) if allocation.used}
    not_over = [number for number, span in used.items() if span.until > period.since] or [len(allocations) - 1]
    in_force = [number for number in not_over if number in used and used[number].since < period.until] or not_over[:1]

    for allocation in allocations[max(min(in_force) - 1, 0) : max(in_force) + 2]:
        shares = [allocation.shares.get(name, 0) for name in cohort.names]
        if not all(shares):
            continue
        p_value = split_p_value([period.control, period.candidate], [share / sum(shares) for share in shares])
        if p_value >= SPLIT_LEVEL / len(cohort.periods):
            return True
    return False


def _imbalance_scores(cohort: Cohort, attribute: str) -> Iterator[tuple[str | None, float]]:
    """Yield each value with a number that grows with the evidence that its share differs."""
    if not cohort.is_concurrent:
        return
    columns = [group.attribute(attribute) for group in cohort.groups]
    values = columns[0].values
    control, candidate = (
        np.bincount(column.codes, weights, minlength=len(values)) / weights.sum()
        for column, weights in zip(columns, cohort.weights, strict=True)
    )
    for value, one, other in zip(values, control.tolist(), candidate.tolist(), strict=True):
        share = (one + other) / 2
        if 0 < share < 1 - 1e-9:
            yield value, abs(one - other) / math.sqrt(share * (1 - share))
