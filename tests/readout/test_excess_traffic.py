"""The latest exposures show a gross excess of the candidate quickly, and chance does not."""

import pytest

from contracts.durations import MINUTE
from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.steps import Split
from readout.decide.release.excess import UnitExposure, find_excess

PRO = AttributeValue("plan", "pro")


def units(count, with_candidate, age=0, attributes=(), *, is_excluded=False):
    variations = ["candidate"] * with_candidate + ["control"] * (count - with_candidate)
    return [UnitExposure(-age, variation, attributes, is_excluded) for variation in variations]


@pytest.mark.parametrize(
    ("allowed", "count", "with_candidate", "is_excess"),
    [
        (0.05, 5, 5, False),
        (0.05, 6, 6, True),
        (0.05, 1000, 120, False),
        (0.05, 1000, 125, True),
        (0.5, 1000, 0, False),
        (0.5, 49, 49, True),
        (0, 1000, 10, False),
        (0, 100, 20, True),
    ],
)
def test_only_a_share_far_above_the_split_is_an_excess(allowed, count, with_candidate, is_excess):
    assert bool(find_excess(units(count, with_candidate), "candidate", Split(allowed), 0)) == is_excess


def test_earlier_units_do_not_hide_a_sudden_excess():
    assert find_excess(units(990, 50, age=2 * MINUTE) + units(10, 10), "candidate", Split(0.05), 0)


def test_each_segment_has_its_own_share():
    pro = units(20, 10, attributes=[("plan", "pro")], is_excluded=True)
    assert [group.segment for group in find_excess(pro, "candidate", Split.of(0.5, excluded=[PRO]), 0)] == [PRO]
    assert not find_excess(pro, "candidate", Split.of(0, included=[PRO]), 0)
    assert not find_excess(pro, "candidate", Split(), 0)  # the flag file leaves these units out
