"""Runs queries at the same time, each in a thread of its own."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from typing import TypeVar

import duckdb

from unit_metrics.query.session import configure

_T = TypeVar("_T")


def run_queries_in_parallel(
    connection: duckdb.DuckDBPyConnection, run: Callable[[str, duckdb.DuckDBPyConnection], _T], queries: Sequence[str]
) -> list[_T]:
    """Call `run` for each query with its own cursor, and return the results.

    A cursor lacks the connection's variables and temporary tables. If one query fails, the others are interrupted.
    """
    with ExitStack() as stack:
        cursors = [stack.enter_context(connection.cursor()) for _ in queries]
        pool = stack.enter_context(ThreadPoolExecutor(len(queries)))
        for cursor in cursors:
            configure(cursor)
            stack.callback(cursor.interrupt)

        results = [pool.submit(run, query, cursor) for query, cursor in zip(queries, cursors, strict=True)]
        for result in as_completed(results):
            result.result()
        return [result.result() for result in results]
