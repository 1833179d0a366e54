"""Dividing events into chunks of whole units, and dropping duplicates."""

from contextlib import closing

import numpy as np
import pyarrow as pa
import pytest

from unit_metrics.rows.chunks import UnitChunks, mark_duplicates
from unit_metrics.rows.unit_slice import UnitSlice


def events(count, units):
    rng = np.random.default_rng(count)
    hashes = np.append(rng.integers(2**64, size=units - 1, dtype=np.uint64), np.uint64(2**64 - 1))
    return pa.table({"unit": rng.choice(hashes, count), "number": np.arange(count), "text": ["x"] * count})


@pytest.mark.parametrize("count", [1, 2, 7, 50])
@pytest.mark.parametrize(("rows", "units"), [(0, 1), (1, 1), (500, 1), (500, 200)])
def test_all_rows_of_a_unit_are_in_exactly_one_chunk(count, rows, units):
    table = events(rows, units)
    with closing(UnitChunks(table.schema, UnitSlice(0, 1, None, count, range(count)))) as divided:
        for batch in table.to_batches(max_chunksize=64):
            divided.add(batch)
        chunks = [*divided]
    assert len(chunks) == count
    assert pa.concat_tables(chunks).sort_by("number") == table
    assert sum(len(own["unit"].unique()) for own in chunks) == len(table["unit"].unique())


@pytest.mark.parametrize("count", [0, 1, 2, 20_000])
def test_deduplication_keeps_the_first_of_consecutive_copies(count):
    rng = np.random.default_rng(count)
    copies = rng.choice(rng.integers(2**64, size=count + 1, dtype=np.uint64), count)
    rows = pa.table({"copy": copies, "time": rng.permutation(count), "is_dropped": rng.random(count) < 0.1})
    rows = rows.append_column("bytes", pa.array(np.zeros(count, np.int32)))

    expected = []
    last_seen = {}
    for row in rows.sort_by("time").to_pylist():
        if row["is_dropped"]:
            continue
        if row["time"] - last_seen.get(row["copy"], -5_000) >= 5_000:
            expected.append(row)
        last_seen[row["copy"]] = row["time"]
    assert rows.filter(~mark_duplicates(rows, 5_000)).sort_by("time").to_pylist() == expected
