"""Fact windows: which exposures open them, and which events they contain. Plain loops give the expected results."""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from pipeline.join.windows import GroupedInstants, JoinWindows, find_openers
from sinks.formats.arrays import Integers

VARIATIONS = 3

# Times 0 to 30 of a few units are the dense case. Years in µs, together with their group, need more than 63 bits.
SCALES = pytest.mark.parametrize("scale", [pytest.param(1, id="close-together"), pytest.param(2**58, id="far-apart")])
ENTRIES = st.lists(st.tuples(st.integers(0, 4), st.integers(0, 30)), max_size=20)


def integers(*numbers: int) -> Integers:
    return np.array(numbers, np.int64)


def columns(entries: Sequence[tuple[int, ...]], width: int) -> list[Integers]:
    return [*np.array(entries, np.int64).reshape(len(entries), width).T]


@SCALES
@example(entries=[(0, 30), (1, 0)], queries=[(0, 31), (1, 0), (1, 30), (2, 0)])  # the ends of neighbouring groups
@given(entries=ENTRIES, queries=ENTRIES)
def test_grouped_instants_count_the_entries_before_a_time(
    scale: int, entries: list[tuple[int, int]], queries: list[tuple[int, int]]
) -> None:
    (group, instant), (asked, at) = columns(entries, 2), columns(queries, 2)
    found = GroupedInstants(group, instant * scale).count_before(asked, at * scale)
    assert found.tolist() == [sum(entry < query for entry in entries) for query in queries]


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 40), st.integers(1, 9)), max_size=30))
def test_an_exposure_opens_a_window_unless_its_variation_has_an_open_window(
    exposures: list[tuple[int, int, int]],
) -> None:
    exposures.sort(key=lambda exposure: exposure[:2])
    expected, ends = [], dict[int, int]()
    for of, time, lasts in exposures:
        expected.append(time >= ends.get(of, -1))
        if expected[-1]:
            ends[of] = time + lasts
    assignment, start, window = columns(exposures, 3)
    assert find_openers(assignment, start, start + window).tolist() == expected


@st.composite
def some_windows(draw: st.DrawFn) -> list[tuple[int, int, int]]:
    """Return assignment, start and end of windows; windows of the same assignment do not overlap."""
    found = []
    for assignment in range(2 * VARIATIONS):
        bounds = sorted(draw(st.sets(st.integers(0, 30), max_size=6)))
        found += [(assignment, start, end) for start, end in [*pairwise(bounds)][::2]]
    return draw(st.permutations(found))


@SCALES
@given(windows=some_windows(), queries=ENTRIES)
def test_an_event_finds_the_window_of_its_arm_or_else_the_earliest_of_its_unit(
    scale: int, windows: list[tuple[int, int, int]], queries: list[tuple[int, int]]
) -> None:
    assignment, start, end = columns(windows, 3)
    made = JoinWindows.sorted(
        assignment // VARIATIONS, assignment, start * scale, end * scale, np.arange(len(assignment))
    )
    asked, at = columns(queries, 2)

    def openers(found: Integers) -> list[int]:
        return [-1 if place < 0 else int(made.opener[place]) for place in found.tolist()]

    holding = [[(s, a, n) for n, (a, s, e) in enumerate(windows) if s <= time < e] for _, time in queries]
    of_assignment = [
        next((n for _, a, n in each if a == assignment), -1)
        for each, (assignment, _) in zip(holding, queries, strict=True)
    ]
    of_unit = [
        min((each for each in held if each[1] // VARIATIONS == unit), default=(0, 0, -1))[2]
        for held, (unit, _) in zip(holding, queries, strict=True)
    ]
    assert openers(made.of_assignment(asked, at * scale)) == of_assignment
    assert openers(made.of_unit(asked, at * scale)) == of_unit


@given(windows=some_windows(), queries=st.lists(st.tuples(st.integers(0, 3), st.integers(0, 30), st.integers(0, 30))))
def test_windows_of_a_unit_that_end_in_a_span_are_found(
    windows: list[tuple[int, int, int]], queries: list[tuple[int, int, int]]
) -> None:
    assignment, start, end = columns(windows, 3)
    made = JoinWindows.sorted(assignment // VARIATIONS, assignment, start, end, np.arange(len(assignment)))
    asked, after, length = columns(queries, 3)
    expected = [
        any(a // VARIATIONS == unit and after < end <= after + length for a, _, end in windows)
        for unit, after, length in queries
    ]
    assert made.any_ended(asked, after, after + length).tolist() == expected


@given(windows=some_windows())
def test_overlapping_windows_of_two_variations_are_crossing(windows: list[tuple[int, int, int]]) -> None:
    assignment, start, end = columns(windows, 3)
    made = JoinWindows.sorted(assignment // VARIATIONS, assignment, start, end, np.arange(len(assignment)))
    expected = [
        any(a // VARIATIONS == b // VARIATIONS and a != b and s < f and t < e for b, t, f in windows)
        for a, s, e in windows
    ]
    assert made.crossing().tolist() == [expected[number] for number in made.opener]


@pytest.mark.parametrize(("length", "since", "window"), [(5, 14, 0), (4, 0, -1), (5, 15, -1)])
def test_an_early_event_joins_only_a_window_that_is_long_and_new_enough(length: int, since: int, window: int) -> None:
    zero = integers(0)
    windows = JoinWindows.sorted(zero, zero, integers(10), integers(10 + length), opener=zero)
    assert windows.upcoming(zero, zero, integers(9), within=5, since=since).tolist() == [window]
