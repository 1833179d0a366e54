"""Checks that flags split their common units independently, so that one flag's effect is not credited to another.

Two flags that both target `plan=pro`, or that were ramped up on the same day, look dependent over all units. So units
are compared only within strata: groups that are alike in the attributes, the segments and the time of entry that
predict either flag's variation.
"""

import math
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from itertools import combinations, product
from typing import Final, Self

import numpy as np

from contracts.durations import Instant
from contracts.flags import Contract
from contracts.text.formatting import count_of
from operations.doctor.findings import CheckResult, DoctorFinding, FindingDetail, PassedCheck, SampleShare
from operations.doctor.sample import FlagSample, SampledEvent, TopicsSample
from operations.doctor.variations import MIN_DIFFERENCE, MIN_UNITS, SIGNIFICANCE_LEVEL
from readout.overlap import Overlap
from sinks.formats.arrays import Booleans, Integers

_TIME_SLICES: Final = 20
_MIN_TARGETING_SCORE: Final = 4  # standard deviations; a trait that passes by chance only adds strata
_MAX_SHOWN_PAIRS: Final = 10


@dataclass(frozen=True)
class _Assignments:
    """A flag's units at their first exposure. `unit`, `variation` and `stratum` have a number for each of `events`."""

    flag_key: str
    events: list[SampledEvent]
    unit: Integers
    variation: Integers
    stratum: Integers

    @classmethod
    def of(cls, flag: FlagSample, unit_numbers: dict[str, int]) -> Self:
        """Read a flag's assignments. New units are added to `unit_numbers`, which all flags share."""
        events = sorted(flag.first_exposures.values(), key=lambda event: event.time)
        unit = np.array([unit_numbers.setdefault(event.unit, len(unit_numbers)) for event in events])
        variation = _encode(event.variation for event in events)
        targeted = [trait for trait in _traits(events) if _predicts(trait, variation)]
        if events and _is_randomised(flag.contract, events[0].time):  # then only an effect can tell the variation
            targeted = [trait for trait in targeted if not _names_variation(trait, variation)]
        stratum = _encode(zip(*targeted, strict=True)) if targeted else np.zeros_like(unit)
        return cls(flag.contract.flag_key, events, unit, variation, stratum)


def check_independence(sample: TopicsSample) -> Iterator[CheckResult]:
    """Report each pair of flags in which a unit's variation of one flag says something about its other variation."""
    unit_numbers: dict[str, int] = {}
    split_flags = (flag for flag in sample.flags if len({event.variation for event in flag.exposures}) > 1)
    flags = [_Assignments.of(flag, unit_numbers) for flag in split_flags]

    details: list[FindingDetail] = []
    has_compared = False
    for first, second in combinations(flags, 2):
        _, first_rows, second_rows = np.intersect1d(first.unit, second.unit, assume_unique=True, return_indices=True)
        if len(first_rows) >= MIN_UNITS:
            has_compared = True
            details += _find_dependence(first, second, first_rows, second_rows)

    if len(details) > _MAX_SHOWN_PAIRS:
        details[_MAX_SHOWN_PAIRS:] = [FindingDetail(f"and {count_of(len(details) - _MAX_SHOWN_PAIRS, 'more pair')}")]
    if details:
        yield DoctorFinding("dependent_flags", "The assignments of some flags depend on each other.", details)
    elif has_compared:
        yield PassedCheck("no flag's assignments are seen to depend on another flag's")


def _find_dependence(
    first: _Assignments, second: _Assignments, first_rows: Integers, second_rows: Integers
) -> Iterator[FindingDetail]:
    """Describe two variations that go together, if any do. The rows are those of the flags' common units."""
    strata = first.stratum[first_rows] * len(second.events) + second.stratum[second_rows]
    _, stratum = np.unique(strata, return_inverse=True)
    pairs = product(_members(first.variation[first_rows]), _members(second.variation[second_rows]))
    dependent = [pair for pair in pairs if _go_together(*pair, stratum)]
    if not dependent:
        return

    # The rarest variation is usually the candidate.
    has_first, has_second = min(dependent, key=lambda pair: pair[0].sum())
    has_both = has_first & has_second
    example = first.events[first_rows[has_both.argmax()]]
    other_variation = second.events[second_rows[has_both.argmax()]].variation
    among_first = SampleShare(int(has_both.sum()), int(has_first.sum()))
    among_others = SampleShare(int((has_second & ~has_first).sum()), int((~has_first).sum()))
    yield FindingDetail(
        f"{first.flag_key} and {second.flag_key}: {among_first} units with {example.variation} of {first.flag_key} "
        f"have {other_variation} of {second.flag_key}, against {among_others} other units",
        example.position,
    )


def _go_together(has_first: Booleans, has_second: Booleans, stratum: Integers) -> bool:
    """Return whether far more units have both variations than chance explains."""
    units = np.bincount(stratum)
    first, second, both = (
        np.bincount(stratum[has], minlength=len(units)) for has in (has_first, has_second, has_first & has_second)
    )
    overlap = Overlap.of(units=units, first=first, second=second, both=both)
    return overlap.difference >= MIN_DIFFERENCE and overlap.is_significant(SIGNIFICANCE_LEVEL)


def _members(variation: Integers) -> list[Booleans]:
    """Return for each variation which units have it."""
    return [variation == number for number in np.unique(variation)]


def _traits(events: list[SampledEvent]) -> Iterator[Integers]:
    """Yield what a flag may target, as a number for each unit: its time of entry, each attribute, and its segments."""
    yield np.arange(len(events)) * _TIME_SLICES // len(events)
    yield _encode(frozenset(event.segments or ()) for event in events)
    for name in {name for event in events for name in event.attributes}:
        yield _encode(event.attributes.get(name) for event in events)


def _predicts(trait: Integers, variation: Integers) -> bool:
    """Return whether the split differs between the values of a trait, by Pearson's chi-squared statistic."""
    counts = np.zeros((trait.max() + 1, variation.max() + 1))
    np.add.at(counts, (trait, variation), 1)
    counts = counts[counts.any(axis=1)]
    expected = np.outer(counts.sum(axis=1), counts.sum(axis=0)) / len(trait)
    degrees: int = (counts.shape[0] - 1) * (counts.shape[1] - 1)
    statistic = float(((counts - expected) ** 2 / expected).sum())
    return degrees > 0 and statistic > degrees + _MIN_TARGETING_SCORE * math.sqrt(2 * degrees)


def _is_randomised(contract: Contract, time: Instant) -> bool:
    """Return whether the flag file says that units get their variations at random."""
    return bool(contract.allocation) and (not contract.states or contract.state_at(time) in {"canary", "ab"})


def _names_variation(trait: Integers, variation: Integers) -> bool:
    """Return whether a trait alone tells the variation, as the model does. Its strata would hide all."""
    return len(np.unique(trait * (variation.max() + 1) + variation)) == len(np.unique(trait))


def _encode(values: Iterable[Hashable]) -> Integers:
    """Return a number for each value. Distinct values are numbered from 0."""
    numbers = dict[Hashable, int]()
    return np.array([numbers.setdefault(value, len(numbers)) for value in values], np.int64)
