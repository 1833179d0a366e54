"""Whether the exposures since a step show its split."""

from datetime import UTC, datetime, timedelta

import numpy as np
import pytest

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.steps import Split
from readout.decide.release.traffic import UnitCount, judge_traffic

START = datetime(2026, 6, 7, tzinfo=UTC)
PRO = AttributeValue("plan", "pro")


def status(before, after, *counts):
    """Judge counts of units and candidate units, each a minute after the one before."""
    rows = [
        UnitCount(START + timedelta(minutes=minute), segment[0] if segment else None, units, hits)
        for minute, (units, hits, *segment) in enumerate(counts)
    ]
    return judge_traffic(before, after, rows).status


@pytest.mark.parametrize(
    ("before", "after", "units", "hits", "expected"),
    [
        (0, 0.05, 19, 2, "too_few"),
        (0, 0.05, 20, 2, "shown"),
        (0, 0.05, 20, 1, "too_few"),
        (0, 0.05, 400, 0, "differs"),
        (0, 0.05, 40, 38, "differs"),
        (0.05, 0.5, 1_000, 300, "differs"),
        (0.05, 0.5, 10**6, 452_000, "shown"),
        (0.05, 0.5, 10**6, 445_000, "differs"),
        (0.5, 1, 10**6, 991_000, "shown"),
        (0.5, 1, 10**6, 988_000, "differs"),
    ],
)
def test_a_share_is_shown_if_it_fits_the_new_split_and_not_the_old_one(before, after, units, hits, expected):
    assert status(Split(before), Split(after), (units, hits)) == expected


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ([(100, 50), (14, 0, PRO)], "shown"),
        ([(100, 50), (13, 0, PRO)], "too_few"),
        ([(100, 50), (20, 9, PRO)], "differs"),
        ([(999, 500)], "too_few"),
        ([(1_000, 500)], "shown"),
        ([(20, 9, PRO), (1_500, 750)], "differs"),
        ([(20, 9, PRO), (1_500, 750), (14, 0, PRO)], "shown"),
    ],
)
def test_an_exclusion_needs_units_of_its_segment_or_many_others(counts, expected):
    assert status(Split(0.5), Split(0.5).without([PRO]), *counts) == expected


def test_internal_traffic_is_shown_only_by_internal_users():
    internal = Split.of(0, [PRO])
    assert status(Split(), internal, (5_000, 0)) == "too_few"
    assert status(Split(), internal, (5_000, 0), (1, 1, PRO)) == "shown"
    assert status(Split(), internal, (5_000, 500)) == "differs"


def test_the_time_before_the_change_does_not_count():
    shares = [5] * 180 + [50] * 3
    counts = [UnitCount(START + timedelta(minutes=minute), None, 100, hits) for minute, hits in enumerate(shares)]
    traffic = judge_traffic(Split(0.05), Split(0.5), counts)
    assert (traffic.status, traffic.since, traffic.groups[0].units) == ("shown", START + timedelta(hours=3), 300)


@pytest.mark.parametrize(("before", "after"), [(0, 0.05), (0.05, 0.5), (0.5, 1)])
def test_chance_neither_verifies_an_unchanged_flag_nor_blames_a_changed_one(before, after):
    rng = np.random.default_rng(1)

    def statuses(share):
        runs = ([(10, int(hits)) for hits in rng.binomial(10, share, 40)] for _ in range(200))
        return {status(Split(before), Split(after), *counts) for counts in runs}

    assert (statuses(before), statuses(after)) == ({"differs"}, {"shown"})
