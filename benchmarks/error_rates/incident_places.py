"""Measures how often an incident's page names a place, when harm is everywhere and when it is in one region.

python -m benchmarks.error_rates.incident_places [RUNS]
"""

import sys
from collections import Counter
from typing import Final, NamedTuple

import numpy as np

from signals.statistics.concentration import Concentration, Trait, find_concentration

REGION: Final = Trait("attribute", "region")


class Outage(NamedTuple):
    """Requests in order of time. 31% of the units are in the region `eu`."""

    requests: int = 600
    units: int = 600
    in_eu: float = 0.2
    """The failure rate there."""
    elsewhere: float = 0.2
    attributes: int = 5
    """Further attributes of units, with 2 to 1,000 values. None of them matters."""
    has_retrying_unit: bool = False
    """Whether one unit makes a third of the requests, and all of them fail."""
    has_rush_hour: bool = False
    """Whether only the first fifth of the requests can fail, and 90% of those are from `eu`."""


EVERYWHERE: Final = {
    "5 attributes": Outage(),
    "50 attributes": Outage(attributes=50),
    "50 attributes, 40 requests": Outage(requests=40, units=40, attributes=50),
    "20 units with 30 requests each": Outage(units=20),
    "one unit fails 200 times": Outage(in_eu=0.02, elsewhere=0.02, has_retrying_unit=True),
    "eu is busy during the outage": Outage(in_eu=0.9, elsewhere=0.9, has_rush_hour=True),
}
IN_EU: Final = {
    "100% against 1%, 40 requests": Outage(40, 40, 1, 0.01),
    "100% against 1%, 20 units with 30 requests each": Outage(600, 20, 1, 0.01),
    "100% against 1%, 40 units with 15 requests each": Outage(600, 40, 1, 0.01),
    "20% against 1%, 200 requests": Outage(200, 200, 0.2, 0.01),
    "20% against 1%, 600 requests": Outage(600, 600, 0.2, 0.01),
    "20% against 1%, 600 requests, 50 attributes": Outage(600, 600, 0.2, 0.01, attributes=50),
    "20% against 5%, 2,000 requests": Outage(2_000, 2_000, 0.2, 0.05),
}


def locate(outage: Outage, seed: int) -> Concentration | None:
    """Draw an outage's requests, and return what the page would say."""
    random = np.random.default_rng(seed)
    start = np.arange(outage.requests)
    unit = start % outage.units
    if outage.has_retrying_unit:
        unit[::3] = 0

    is_rush_hour = outage.has_rush_hour & (np.arange(outage.units) < outage.units / 5)
    is_in_eu = (random.random(outage.units) < np.where(is_rush_hour, 0.9, 0.31))[unit]
    failed = random.random(outage.requests) < np.where(is_in_eu, outage.in_eu, outage.elsewhere)
    if outage.has_rush_hour:
        failed &= is_rush_hour[unit]
    if outage.has_retrying_unit:
        failed |= unit == 0

    columns = {REGION: np.where(is_in_eu, "eu", "us"), Trait("attribute", "request"): start}
    for number in range(outage.attributes):
        value_count = (2, 3, 5, 30, 1_000)[number % 5]
        columns[Trait("attribute", str(number))] = random.integers(value_count, size=outage.units)[unit]
    rows = zip(*(column.astype(str).tolist() for column in columns.values()), strict=True)
    return find_concentration(start, unit, failed, [dict(zip(columns, row, strict=True)) for row in rows])


def count_answers(outage: Outage, runs: int) -> Counter[str]:
    """Count how often the page names `eu`, something else, or nothing."""
    return Counter(_answer(locate(outage, seed)) for seed in range(runs))


def _answer(found: Concentration | None) -> str:
    if found is None:
        return "nothing"
    return "eu" if (found.trait, found.value) == (REGION, "eu") else "other"


if __name__ == "__main__":
    for title, outages in (("harm everywhere", EVERYWHERE), ("harm in eu", IN_EU)):
        for name, outage in outages.items():
            print(f"{title}, {name}: {dict(count_answers(outage, int(sys.argv[1]) if sys.argv[1:] else 300))}")
