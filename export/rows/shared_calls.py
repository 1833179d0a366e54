"""Counts a call once if nested runs have both recorded it. Pure.

The outer run lists such a call with `repeats`, which names the inner run's exposure and the call's step. The inner
run's call keeps its row, and also gets the variations, states and attributes of the outer run.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR
from export.rows.flag_copies import unite_maps
from export.rows.listed_calls import read_repeats
from sinks.formats.arrays import Booleans, Integers, as_array, list_offsets
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set

MAPS_BY_FLAG: Final = {"variations": "variation", "states": "state"}
"""The columns of calls with an entry for each flag, and the column of attempts that has its value."""


@dataclass(frozen=True)
class SharedCalls:
    """What some attempts say about the calls that they share. Only attempts that began in one hour can meet."""

    attempts: Integers
    """A hash of each attempt's hour and event ID."""
    repeats: pa.Table
    """A row for each repeat under each flag, with its maps. `call` is a hash of its hour and of its `repeats`."""

    @classmethod
    def of(cls, attempts: pa.Table) -> Self:
        """Read some rows from `describe_attempts`."""
        hours = attempts["time"].to_numpy() // HOUR
        lists = as_array(attempts["lists"])
        number, names = read_repeats(lists.flatten())
        rows = pc.list_parent_indices(lists).to_numpy()[number]
        repeating = attempts.select(["flag_key", "attributes", *MAPS_BY_FLAG.values()]).take(rows)

        columns = {"call": hash_rows(hours[rows], hash_texts(names)), "attributes": repeating["attributes"]}
        columns |= maps_by_flag(repeating, np.arange(len(rows)), len(rows))
        return cls(hash_rows(hours, hash_texts(attempts["event_id"])), pa.table(columns))

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        return cls(np.concatenate([part.attempts for part in parts]), pa.concat_tables(part.repeats for part in parts))

    def merge(self, calls: pa.Table, began: Integers, ended: Integers) -> pa.Table:
        """Return calls without those whose original has a row, given when each call's attempt began and ended."""
        if not len(self.repeats):
            return calls
        hours = began // HOUR
        originals = pc.replace_substring_regex(calls["repeats"], r"/\d+$", "")
        has_original = np.isin(hash_rows(hours, hash_texts(originals)), self.attempts)
        has_original |= ended // HOUR > hours  # it may be in the file of a later hour
        is_kept: Booleans = ~(is_set(calls["repeats"].is_valid()) & has_original)
        return self._add_outer_runs(calls.filter(is_kept), hours[is_kept])

    def _add_outer_runs(self, calls: pa.Table, hours: Integers) -> pa.Table:
        names = pc.binary_join_element_wise(calls["event_id"], calls["step"].cast(pa.string()), "/")
        original = pc.index_in(self.repeats["call"], pa.array(hash_rows(hours, hash_texts(names))))
        repeats = self.repeats.filter(original.is_valid())
        call = np.append(np.arange(len(calls)), original.drop_null().to_numpy())
        order = np.argsort(call, kind="stable")

        for name in (*MAPS_BY_FLAG, "attributes"):
            maps = pa.concat_arrays([as_array(calls[name]), as_array(repeats[name]).cast(calls[name].type)])
            united = unite_maps(maps.take(order), call[order], len(calls))
            calls = calls.set_column(calls.column_names.index(name), name, united)
        return calls


def maps_by_flag(attempts: pa.Table, number: Integers, count: int) -> dict[str, pa.MapArray]:
    """Return the `MAPS_BY_FLAG` of `count` attempts, given the rows of their copies and their ascending numbers."""
    maps = {}
    for name, column in MAPS_BY_FLAG.items():
        has_value = is_set(attempts[column].is_valid()) & is_set(attempts["flag_key"].is_valid())
        entries = (as_array(attempts[part].filter(has_value)).cast(pa.string()) for part in ("flag_key", column))
        maps[name] = pa.MapArray.from_arrays(list_offsets(number[has_value], count), *entries)
    return maps
