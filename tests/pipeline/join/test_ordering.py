"""The order of events: by time, then bytes, then offset."""

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.wire.columns import EVENT, plain_schema
from pipeline.join.fates import rank_events
from sinks.formats.segments import in_memory_segment

PREFIX = b"x" * 600  # longer than the part of a value that is compared at a time

VALUES = st.builds(lambda head, tail: head + tail, st.sampled_from([b"", PREFIX, PREFIX * 2]), st.binary(max_size=2))


def records(values: list[bytes]) -> pa.Table:
    """Make events with these values and descending offsets."""
    fields: dict[str, object] = {
        "offset": range(len(values), 0, -1),
        "value": values,
        "kind": ["outcome"] * len(values),
        "topic": ["outcomes"] * len(values),
    }
    columns = [pa.array(fields.get(field.name, [None] * len(values)), field.type) for field in plain_schema(EVENT)]
    return pa.table(columns, schema=plain_schema(EVENT))


@pytest.mark.parametrize("size", [pytest.param(0, id="in-blocks"), pytest.param(10**6, id="at-once")])
@given(events=st.lists(st.tuples(st.integers(0, 2), st.integers(0, 1), VALUES), min_size=1, max_size=12))
def test_events_are_ordered_by_time_then_bytes_then_offset(size: int, events: list[tuple[int, int, bytes]]) -> None:
    """Values may have long common prefixes, and may be compared in small parts."""
    time, unit, values = zip(*events, strict=True)
    count = len(events)
    turn, copies = rank_events(
        np.array(time), np.array(unit), [in_memory_segment(records([*values]))], np.arange(count), size
    )
    order = np.argsort(turn)
    keys = [(at, which, value, -row) for row, (at, which, value) in enumerate(events)]
    for which in set(unit):
        mine = [row for row in order.tolist() if unit[row] == which]
        assert mine == sorted((row for row in range(count) if unit[row] == which), key=keys.__getitem__)
    assert [time[row] for row in order] == sorted(time)
    for one in range(count):
        for other in range(one):
            if copies[one] >= 0 or events[one] == events[other]:
                assert (copies[one] == copies[other]) == (events[one] == events[other])
