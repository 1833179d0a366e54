"""Tests whether harmed requests share a trait, such as a region, more than chance would explain. Pure.

Three things make such a pattern by chance, and the test allows for each:

- One unit fails again and again. So only one request of each unit is tested, which is chosen at random.
- A region happens to be busy during an outage of all regions. So a request is compared with its neighbours in time.
- Among many traits and values, one looks special. So the level is divided by their number (Bonferroni).

Results of the harm are no findings either: fields that only harmed requests have, such as an error code, and the route
of a fallback.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

import numpy as np

from signals.statistics.spans import binomial_surprise
from sinks.formats.arrays import Booleans, Integers

_ALPHA: Final = 0.01
_NEIGHBOURS: Final = 40
"""How many consecutive requests are compared with each other."""

MIN_SHARE_OF_HARM: Final = 0.5
MIN_RISK_RATIO: Final = 2
"""A finding has at least half of the harm, and its requests are harmed at least twice as often as the others."""


class Trait(NamedTuple):
    """A field of exposures."""

    source: Literal["attribute", "route", "setting"]
    name: str


class Concentration(NamedTuple):
    """The value of a trait that most harmed requests have."""

    trait: Trait
    value: str
    share_of_harm: float
    share_of_requests: float


def find_concentration(
    start: Integers, unit: Integers, is_harmed: Booleans, traits: Sequence[Mapping[Trait, str]]
) -> Concentration | None:
    """Return the clearest concentration of harm; None if there is none. Each argument has an entry per request."""
    tested = _one_request_per_unit(start, unit)
    if not is_harmed[tested].any():
        return None

    # A trait that only harmed requests have, such as an error code, is a result of the harm.
    of_healthy = {trait for row in np.flatnonzero(~is_harmed).tolist() for trait in traits[row]}
    rows_by_value: dict[tuple[Trait, str], list[int]] = defaultdict(list)
    for row, of_request in enumerate(traits):
        for trait in of_healthy.intersection(of_request):
            rows_by_value[trait, of_request[trait]].append(row)

    # A value of a single unit, such as an ID, cannot be a finding, and so needs no correction.
    repeated = {key: rows for key, rows in rows_by_value.items() if len({*unit[rows]}) > 1}
    needed_surprise = math.log10(max(len(repeated), 1) / _ALPHA)
    harmed_count = np.count_nonzero(is_harmed)

    findings = []
    for (trait, value), rows in sorted(repeated.items()):
        share_of_harm = np.count_nonzero(is_harmed[rows]) / harmed_count
        share_of_requests = len(rows) / len(start)
        if _is_large(share_of_harm, share_of_requests):
            surprise = _surprise(np.isin(tested, rows), is_harmed[tested])
            if surprise >= needed_surprise:
                findings.append((surprise, Concentration(trait, value, float(share_of_harm), share_of_requests)))
    return max(findings, key=lambda finding: finding[0])[1] if findings else None


def _one_request_per_unit(start: Integers, unit: Integers) -> Integers:
    """Return the row of a random request of each unit, in order of time. The same requests give the same rows."""
    shuffled = np.random.default_rng(0).permutation(np.lexsort((unit, start)))
    _, first_of_unit = np.unique(unit[shuffled], return_index=True)
    rows = shuffled[first_of_unit]
    return rows[np.argsort(start[rows], kind="stable")]


def _is_large(share_of_harm: float, share_of_requests: float) -> bool:
    if share_of_harm < MIN_SHARE_OF_HARM or share_of_requests == 1:
        return False
    risk_of_others = (1 - share_of_harm) / (1 - share_of_requests)
    return share_of_harm / share_of_requests >= MIN_RISK_RATIO * risk_of_others


def _surprise(has_value: Booleans, is_harmed: Booleans) -> float:
    """Return how surprising it is that so many harmed requests have a value, given its share among their neighbours."""
    group_count = max(len(has_value) // _NEIGHBOURS, 1)
    group = np.arange(len(has_value)) * group_count // len(has_value)
    share_in_group = np.bincount(group, has_value) / np.bincount(group)
    expected_share = float(share_in_group[group[is_harmed]].mean())

    trials = np.array([np.count_nonzero(is_harmed)], float)
    hits = np.array([np.count_nonzero(is_harmed & has_value)], float)
    return float(binomial_surprise(trials, hits, expected_share)[0])
