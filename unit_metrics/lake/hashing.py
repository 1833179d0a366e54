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
        database, query = _prepare()
        with database.cursor() as cursor:
            hashes = cursor.execute(query).fetchnumpy()["hash"]
    return np.asarray(np.where(ids.is_valid(), hashes, 0) if ids.null_count else hashes)


@cache
def _prepare() -> tuple[duckdb.DuckDBPyConnection, duckdb.Statement]:
    """Return a database and the query of `texts`. Parsing the query each time would take a third longer.

    The database has no threads of its own. Each query runs in its caller's thread, and keeps the row order.
    """
    database = duckdb.connect(config={"threads": 1})
    [query] = database.extract_statements("SELECT hash(id) AS hash FROM texts")
    return database, query


atexit.register(_prepare.cache_clear)  # DuckDB prints a warning if its objects outlive the interpreter
