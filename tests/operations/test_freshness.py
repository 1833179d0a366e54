"""When a readout is used, refreshed or recomputed."""

from dataclasses import replace

import pytest

from contracts.durations import HOUR, MINUTE
from operations.readout_jobs.freshness import (
    ComparedRoutes,
    ComparisonBasis,
    FlagPresent,
    ReadoutInputs,
    choose_refresh,
)

SEEN = ReadoutInputs(0, test=ComparedRoutes("a"), basis=ComparisonBasis("v1"), records={"exposures": 100})
STORED = replace(SEEN, cost=2 * MINUTE, duration=2 * MINUTE)
GROWN = {"records": {"exposures": 111}}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"at": HOUR - 1, "records": {"exposures": 110}}, "use"),
        ({"at": HOUR}, "recompute"),
        (GROWN, "recompute"),
        ({"records": {"exposures": 100, "outcomes": 1}}, "recompute"),
        ({"basis": ComparisonBasis("v2")}, "recompute"),
        ({"present": FlagPresent(signals=frozenset("a"))}, "recompute"),
        ({"stored": STORED}, "refresh"),
    ],
)
def test_a_readout_without_a_stored_comparison(change, expected):
    assert choose_refresh(SEEN, replace(SEEN, **change)) == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, "use use use use"),
        ({"present": FlagPresent(signals=frozenset("a"))}, "refresh refresh refresh refresh"),
        (GROWN | {"at": 20 * MINUTE - 1}, "refresh refresh refresh refresh"),
        (GROWN | {"at": 20 * MINUTE}, "recompute refresh refresh refresh"),
        ({"at": 20 * MINUTE}, "use use use use"),
        ({"at": 122 * MINUTE}, "recompute refresh refresh refresh"),
        ({"at": 122 * MINUTE + 1}, "recompute recompute recompute refresh"),
        ({"basis": ComparisonBasis("v2")}, "recompute recompute refresh recompute"),
        ({"basis": ComparisonBasis("v2"), "test": ComparedRoutes("b")}, "recompute recompute recompute recompute"),
        ({"stored": None}, "recompute recompute recompute recompute"),
    ],
)
def test_a_readout_with_a_stored_comparison(change, expected):
    seen = replace(SEEN, stored=STORED)
    purposes = ("store", "decide", "show", "inspect")
    assert [choose_refresh(seen, replace(seen, **change), purpose) for purpose in purposes] == expected.split()


def test_a_step_that_awaits_traffic_counts_any_record():
    assert choose_refresh(SEEN, replace(SEEN, records={"exposures": 101}), growth=0) == "recompute"


def test_a_fingerprint_overrules_the_estimated_counts():
    seen = replace(SEEN, fingerprint="a")
    assert choose_refresh(seen, replace(seen, **GROWN)) == "use"
    assert choose_refresh(seen, replace(seen, fingerprint="b")) == "recompute"
