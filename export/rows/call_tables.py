"""Computes `requests` and `model_calls` together, since reading and pairing the calls is most of the work."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path

import numpy as np
import pyarrow as pa

from contracts.durations import HOUR
from export.rows.call_rows import call_rows, describe_attempts, hash_outcomes
from export.rows.calls import CallPiece, Calls
from export.rows.cost_estimates import with_estimates
from export.rows.file_rows import hours_of_rows
from export.rows.request_rows import request_rows
from export.rows.request_rules import RequestRules
from export.rows.shared_calls import SharedCalls
from export.rows.shares import Shares
from export.specs import MODEL_CALLS, REQUESTS, TableSpec
from unit_metrics.kernel.arrays import hash_rows


def call_tables(
    by_unit: Shares[CallPiece], hours: Collection[int], rules: Mapping[str, RequestRules], scratch: Path
) -> Iterator[tuple[TableSpec, Iterable[pa.RecordBatch]]]:
    """Yield each table with its rows of some hours. Read a table's rows before the next table."""
    by_time = Shares[pa.Table](scratch / "attempts", _share_by_time, by_unit.records)
    paired = [np.empty(0, np.int64)]
    shared: list[SharedCalls] = []

    def read_requests() -> Iterator[pa.RecordBatch]:
        for calls in (Calls.of(pieces, rules) for pieces in by_unit):
            paired.append(hash_outcomes(calls.outcomes.at(calls.attempt >= 0)))
            attempts = describe_attempts(calls)
            attempts = _in_hours(attempts, np.maximum(attempts["time"].to_numpy() // HOUR, 1), hours)
            by_time.add(attempts, 2 * len(attempts), attempts["lists"])  # most have an exposure and an outcome
            shared.append(SharedCalls.of(attempts))
            del attempts
            requests = request_rows(calls)
            yield from _in_hours(requests, hours_of_rows(requests), hours).to_batches()

    def read_calls() -> Iterator[pa.Table]:
        for pieces in by_time:
            attempts = pa.concat_tables(pieces).unify_dictionaries().combine_chunks()
            del pieces
            if (orphans := attempts["orphan"].to_numpy()).any():  # another flag may have the attempt of such an outcome
                attempts = attempts.filter(~np.isin(orphans, np.concatenate(paired)))
            if len(attempts):
                yield call_rows(attempts, rules, SharedCalls.concatenate(shared))

    requests = read_requests()
    yield REQUESTS, requests
    for _ in requests:  # its caller may not need that table
        pass
    yield MODEL_CALLS, chain.from_iterable(map(pa.Table.to_batches, with_estimates(read_calls())))


def _in_hours(rows: pa.Table, hour_of_row: np.ndarray, hours: Collection[int]) -> pa.Table:
    is_wanted = np.isin(hour_of_row, [*hours])
    return rows if is_wanted.all() else rows.filter(is_wanted)


def _share_by_time(attempts: pa.Table, number: int, shares: int) -> pa.Table:
    return attempts.filter((hash_rows(attempts["time"].to_numpy()) >> 32) % shares == number)
