"""Divides attempts into model calls. An attempt is one call, unless its outcomes list their calls. Pure."""

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from contracts.durations import HOUR
from sinks.formats.arrays import Booleans, Integers, as_array, is_run_start
from unit_metrics.kernel.arrays import Floats, is_set, latest_marked_row

_FIELDS: Final = {
    "model": ("reported_model", pa.string()),
    "helper": ("is_helper", pa.bool_()),
    "ending": ("ending", pa.string()),
    "errorType": ("error_type", pa.string()),
    "startMs": ("start_ms", pa.float64()),
    "latencyMs": ("latency_ms", pa.float64()),
    "inputTokens": ("input_tokens", pa.float64()),
    "cachedInputTokens": ("cached_input_tokens", pa.float64()),
    "outputTokens": ("output_tokens", pa.float64()),
    "cacheWriteTokens": ("cache_write_tokens", pa.float64()),
    "reasoningTokens": ("reasoning_tokens", pa.float64()),
    "estimatedCost": ("cost", pa.float64()),
    "repeats": ("repeats", pa.string()),
}
"""The column and the type of each key of a `ListedCall`."""

CALL_SCHEMA: Final = pa.schema([*_FIELDS.values(), ("failed", pa.bool_())])
"""What distinguishes the calls of one attempt."""

_LINE: Final = pa.schema({"calls": pa.list_(pa.struct({key: kind for key, (_, kind) in _FIELDS.items()}))})
_BLOCK_BYTES: Final = 4 * 2**20  # above the longest list
_ROUNDING: Final = 1e-9


def count_listed(lists: pa.ChunkedArray) -> Floats:
    """Return the length of each list; NaN for null."""
    counts = np.full(len(lists), np.nan)
    if lists.null_count < len(lists):
        counts[np.asarray(lists.is_valid())] = pc.list_value_length(_parse(lists.drop_null()))
    return counts


def may_have_repeats(lists: pa.ChunkedArray | pa.Array) -> Booleans:
    """Return which lists have a call that `repeats` another, without parsing them."""
    return is_set(pc.match_substring(lists, '"repeats":'))


def read_repeats(lists: pa.Array) -> tuple[Integers, pa.Array]:
    """Return the number of the list of each call that repeats another, and its `repeats`."""
    numbers = np.flatnonzero(may_have_repeats(lists))
    parsed = _parse(lists.take(numbers))
    names = parsed.flatten().field("repeats")
    return numbers[pc.list_parent_indices(parsed).to_numpy()][is_set(names.is_valid())], names.drop_null()


def read_listed(lists: pa.ChunkedArray, totals: Floats) -> tuple[Integers, pa.Table]:
    """Return the calls in some lists, and the number of each call's list. `totals` are their outcomes' costs, or NaN.

    A total counts, also if its list adds up to another amount, as after a correction. The difference goes to the last
    call that is unpriced but did not fail. Without such a call, or if the total is lower, the prices are scaled to it.
    """
    parsed = _parse(lists)
    number = pc.list_parent_indices(parsed).to_numpy()
    calls = parsed.flatten()
    columns = {name: calls.field(key) for key, (name, _) in _FIELDS.items()}
    ending = columns["ending"].fill_null("answered")
    failed = pc.is_in(ending, pa.array(["failed", "empty"]))  # as the clients mark an exposure

    cost = _fit_to_totals(columns["cost"].to_numpy(zero_copy_only=False), np.asarray(failed), number, totals)
    columns |= {"ending": ending, "failed": failed, "cost": pa.array(cost, from_pandas=True)}
    return number, pa.table(columns | {"is_helper": pc.coalesce(columns["is_helper"], pa.scalar(value=False))})


def start_times(calls: pa.Table, attempt: Integers, began: Integers, ended: Integers) -> Integers:
    """Return when each call began, given the number of its attempt, and when that attempt began and ended.

    A call without `start_ms` begins when the previous call ends, but early enough to end with its attempt. In an
    attempt of 5 s, calls of 1 s, 2 s and 3 s begin after 0 s, 1 s and 2 s.
    """
    stated = _to_microseconds(calls["start_ms"])
    latency = _to_microseconds(calls["latency_ms"])
    elapsed = np.cumsum(latency) - latency
    is_anchor = is_run_start(attempt) | np.asarray(calls["start_ms"].is_valid())
    anchor = latest_marked_row(is_anchor)  # the latest call whose start is known

    inferred = np.minimum(stated[anchor] + elapsed - elapsed[anchor], np.maximum(ended - began - latency, 0))
    start = began + np.where(is_anchor, stated, inferred)
    end_of_hour = (began // HOUR + 1) * HOUR - 1
    return np.minimum(start, end_of_hour)  # a call is written to the file of its attempt's hour


def _to_microseconds(milliseconds: pa.ChunkedArray) -> Integers:
    """Return durations from 0 to an hour; 0 for null."""
    limited = np.clip(milliseconds.fill_null(0).to_numpy(), 0, HOUR / 1000)
    return np.asarray(np.rint(limited * 1000), np.int64)


def _fit_to_totals(cost: Floats, failed: Booleans, number: Integers, totals: Floats) -> Floats:
    """Return costs that add up to the known totals, given the number of each call's list."""
    listed = np.bincount(number, np.nan_to_num(cost), len(totals))[number]
    difference = totals[number] - listed
    differs = np.abs(difference) > _ROUNDING
    is_unpriced = np.isnan(cost) & ~failed
    has_unpriced = np.bincount(number, is_unpriced)[number] > 0
    is_scaled = differs & (listed > 0) & ((difference < 0) | ~has_unpriced)
    cost = cost * np.divide(totals[number], listed, out=np.ones(len(cost)), where=is_scaled)

    rows = np.flatnonzero(differs & ~is_scaled)
    rows = rows[np.lexsort([-rows, ~is_unpriced[rows], number[rows]])]
    rows = rows[is_run_start(number[rows])]
    cost[rows] = np.nan_to_num(cost[rows]) + difference[rows]
    return cost


def _parse(lists: pa.ChunkedArray) -> pa.ListArray:
    if not len(lists):
        return pa.array([], _LINE.field("calls").type)
    lines = as_array(pc.binary_join_element_wise('{"calls":', lists, "}\n", "")).cast(pa.large_string())
    [text] = pc.binary_join(pa.LargeListArray.from_arrays([0, len(lines)], lines), pa.scalar("", pa.large_string()))
    table = pyarrow.json.read_json(
        pa.BufferReader(text.as_buffer()),
        pyarrow.json.ReadOptions(use_threads=False, block_size=_BLOCK_BYTES),
        pyarrow.json.ParseOptions(explicit_schema=_LINE, unexpected_field_behavior="ignore"),
    )
    return as_array(table["calls"])
