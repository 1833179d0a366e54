"""A `PositionSet` behaves like a set."""

from hypothesis import given
from hypothesis import strategies as st

from contracts.wire.positions import PositionSet, format_position, parse_position

OFFSETS = st.sampled_from([0, 1, 63, 64, 65, 127, 10**17])
POSITIONS = st.tuples(st.integers(1, 2), st.sampled_from(["a", "b.c"]), st.integers(0, 1), OFFSETS)


@given(st.sets(POSITIONS), st.sets(POSITIONS), st.sets(POSITIONS), POSITIONS)
def test_it_equals_a_plain_set(first, added, removed, other):
    positions = PositionSet(first)
    positions.add_blocks(PositionSet(added).blocks())
    positions.remove_blocks(PositionSet(removed).blocks())

    expected = (first | added) - removed
    assert ({*positions}, len(positions), other in positions) == (expected, len(expected), other in expected)
    assert positions.add(other) == (other not in expected)
    assert parse_position(format_position(other)) == other
