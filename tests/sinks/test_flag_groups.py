"""Which flags share a file."""

import random

import pytest

from sinks.formats.flag_groups import group_flags


@pytest.mark.parametrize(
    ("rows", "files"),
    [
        ([], []),
        ([9_000], ["a"]),
        ([199, 1], ["ab"]),
        ([200, 1], ["a", "b"]),
        ([5, 9_000, 20], ["b", "ac"]),
        ([9_000, 900, 9, 1], ["a", "b", "cd"]),
        ([800, 700, 600, 5], ["a", "b", "c", "d"]),
        ([800, 700, 600, 200, 5], ["abcd", "e"]),
        ([800, 700, 600, 199, 5], ["a", "b", "c", "de"]),
    ],
)
def test_small_flags_share_no_file_with_large_flags(rows, files):
    groups = group_flags(dict(zip("abcde", rows, strict=False)), 200)
    assert ["".join(sorted(flags)) for flags in groups] == files


@pytest.mark.parametrize("visits", [1, 10, 25, 40, 1_000])
def test_fifty_flags_of_equal_traffic_share_one_file(visits):
    rng = random.Random(visits)  # noqa: S311
    drawn = rng.choices(range(50), k=50 * visits)
    assert len(group_flags({str(flag): 5 * drawn.count(flag) for flag in drawn[:500]}, 200)) == 1
