"""Slicing events by unit, dropping duplicates, and running queries in parallel."""

from threading import Barrier, Event

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from unit_metrics.population.slices import drop_duplicates, slice_by_unit
from unit_metrics.query.parallel_queries import run_queries_in_parallel
from unit_metrics.query.session import with_threads

THREADS = "SELECT current_setting('threads')"


def events(count, units):
    rng = np.random.default_rng(count)
    hashes = np.append(rng.integers(2**64, size=units - 1, dtype=np.uint64), np.uint64(2**64 - 1))
    return pa.table({"unit": rng.choice(hashes, count), "number": np.arange(count), "text": ["x"] * count})


@pytest.mark.parametrize("count", [1, 2, 7, 50])
@pytest.mark.parametrize(("rows", "units"), [(0, 1), (1, 1), (500, 1), (500, 200)])
def test_all_rows_of_a_unit_are_in_exactly_one_slice(count, rows, units):
    table = events(rows, units)
    with slice_by_unit(table.to_reader(max_chunksize=64), count) as read:
        slices = [*map(read, range(count))]
    assert pa.concat_tables(slices).sort_by("number") == table
    assert sum(len(own["unit"].unique()) for own in slices) == len(table["unit"].unique())


@pytest.mark.parametrize("count", [0, 1, 2, 20_000])
def test_deduplication_keeps_the_first_of_consecutive_copies(count):
    rng = np.random.default_rng(count)
    copies = rng.choice(rng.integers(2**64, size=count + 1, dtype=np.uint64), count)
    rows = pa.table({"copy": copies, "time": rng.permutation(count)})

    expected = []
    last_seen = {}
    for row in rows.sort_by("time").to_pylist():
        if row["time"] - last_seen.get(row["copy"], -5_000) >= 5_000:
            expected.append(row)
        last_seen[row["copy"]] = row["time"]
    assert drop_duplicates(rows, ["time"], 5_000).sort_by("time").to_pylist() == expected


def test_the_thread_count_is_restored_after_a_failed_query():
    with duckdb.connect(config={"threads": 3}) as connection:
        with pytest.raises(duckdb.CatalogException), with_threads(connection, lambda cores: cores - 1):
            connection.sql("FROM nowhere")
        assert connection.sql(THREADS).fetchall() == [(3,)]


def test_queries_that_run_together_give_their_results_in_order():
    both_run = Barrier(2, timeout=30)

    def run(query, cursor):
        both_run.wait()
        return cursor.sql(query).fetchall()

    with duckdb.connect() as connection:
        assert run_queries_in_parallel(connection, run, ["SELECT count(*) FROM range(1000000)", "SELECT 2"]) == [
            [(10**6,)],
            [(2,)],
        ]


def test_a_failed_query_interrupts_the_parallel_query():
    has_rows = Event()

    def run(query, cursor):
        if not query:
            has_rows.wait(30)
            raise OSError("the disk is full")
        for _ in cursor.sql(query).to_arrow_reader(1_000):
            has_rows.set()

    with duckdb.connect() as connection, pytest.raises(OSError, match="full"):
        run_queries_in_parallel(connection, run, ["FROM range(1::BIGINT << 60)", ""])
