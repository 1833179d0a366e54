"""Hashes IDs in Arrow arrays as DuckDB's `hash` does, so that arrays and SQL queries can refer to the same unit."""

import atexit
from functools import cache

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

Hashes = npt.NDArray[np.uint64]


def hash_ids(ids: pa.Array) -> Hashes:
    """Return a 64-bit hash of each text; 0 for null.

    The faster `unit_hashes` cannot tell millions of units apart: IDs that end alike, as in `.com`, have only 32 bits.
    """
    if ids.null_count == len(ids):
        return np.zeros(len(ids), np.uint64)
    if pa.types.is_dictionary(ids.type):
        codes = ids.indices.fill_null(0) if ids.null_count else ids.indices
        hashes = hash_ids(ids.dictionary).take(codes.to_numpy())
    else:
        texts = pa.table({"id": ids})  # noqa: F841 - the query names it, which takes a third of the time of `register`
        with _database().cursor() as cursor:
            hashes = cursor.execute(_hash_query()).fetchnumpy()["hash"]
    return np.where(ids.is_valid(), hashes, 0) if ids.null_count else hashes


@cache
def _hash_query() -> duckdb.Statement:
    """Return the parsed query. Parsing takes a third of the time for a small array."""
    [statement] = _database().extract_statements("SELECT hash(id) AS hash FROM texts")
    return statement


@cache
def _database() -> duckdb.DuckDBPyConnection:
    """Return a database without threads of its own. Each query runs in its caller's thread, and keeps the row order."""
    return duckdb.connect(config={"threads": 1})


atexit.register(_database.cache_clear)  # DuckDB prints a warning if a connection outlives the interpreter
