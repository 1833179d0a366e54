"""Rows that arrive in pieces are written to few files, with a bounded buffer."""

from collections import Counter

import pytest

from sinks.formats.table_writer import TableWriter
from sinks.formats.tables import day_of
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import DAY, NOON, as_staged, stamp, table

PIECES = 6


def piece(number):
    """Return many events of the first day and one of each of the next two; later pieces have earlier events."""
    days = [0] * 20 + [1, 2]
    return table("events", *({"window_start": NOON + day * DAY, "event_time": NOON - number} for day in days))


@pytest.mark.parametrize(
    ("waiting_pieces", "files_by_day"), [(0, [PIECES] * 3), (2.5, [2, 1, 1]), (2 * PIECES, [1, 1, 1])]
)
def test_a_full_buffer_first_writes_the_day_with_the_most_data(waiting_pieces, files_by_day):
    storage = MemoryStorage()
    writer = TableWriter(storage, stamp(), round(waiting_pieces * piece(0).nbytes))
    for number in range(PIECES):
        writer.add("events", piece(number))
    files = writer.finish()

    assert [count for _, count in sorted(Counter(map(day_of, files)).items())] == files_by_day
    assert len({file.name for file in files}) == len(files) == len(storage.list("staging"))
    assert sum(file.rows for file in files) == PIECES * len(piece(0))
    for rows in (as_staged(storage, file) for file in files):
        assert rows == rows.sort_by("event_time")


def test_each_table_with_rows_gets_its_own_files():
    writer = TableWriter(MemoryStorage(), stamp(), 10**6)
    writer.add("facts", table("facts", {}))
    writer.add("events", table("events", {}))
    writer.add("unjoined", table("unjoined"))
    assert [(file.table, file.rows) for file in writer.finish()] == [("events", 1), ("facts", 1)]
