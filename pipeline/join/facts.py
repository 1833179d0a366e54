"""Computes the fact of each window from its joined events, under the contract that the window opened with.

docs/joining.md explains each mark. A rule is a plain function of the texts that it depends on, and is called once for
each combination of them, so that neither many windows nor hundreds of flags make it slow.
"""

from collections.abc import Sequence
from functools import cached_property
from itertools import chain, zip_longest
from typing import Final, Literal, assert_never, get_args

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.aggregates import Aggregate
from contracts.columns import TIMESTAMP
from contracts.fates import MARKS, Mark
from contracts.flags import DIMENSIONS, UNUSED_STATES, Contract, unit_kind
from sinks.formats.arrays import Booleans, Coded, Integers, entries, offsets, table_of, times
from sinks.formats.tables import FACTS

_ROUTE: Final = ("assignment_unit", *DIMENSIONS)
_OF_EXPOSURES: Final = ["event_time", "variation", "segments", "fallback_used", "failed", "cancelled", *_ROUTE]
_OF_OUTCOMES: Final = ["event", "event_time", "values"]
OF_EVENTS: Final = sorted({"kind", *_OF_EXPOSURES, *_OF_OUTCOMES})
"""The columns that facts need of their events."""
OF_OPENERS: Final = sorted({"flag_key", "unit_id", "variation", "contract_version", "attributes", *_ROUTE})
"""The columns that facts need of the exposures that opened their windows."""

Count = Literal["exposures", "fallbacks", "failures", "outcomes", "guardrails"]
Numbers = npt.NDArray[np.float64]


class Facts:
    """The facts of some windows, numbered from 0 on. Their events are added in any order, in any number of pieces."""

    def __init__(self, contract: Coded, start: Integers, end: Integers, crosses: Booleans) -> None:
        """Take the windows: their contracts, times in µs, and whether a window of another variation overlaps them."""
        self._contract, self._start, self._end = contract, start, end
        self._state = contract.paired(_eras(contract.values, start))
        self._last_exposure = start.copy()
        self._metrics = FactMetrics(contract, start)
        names: tuple[Count | Mark, ...] = (*get_args(Count), *MARKS)
        self._counts = {name: np.zeros(len(start), np.int64) for name in names}
        # These two depend on the window alone, all others on its events.
        self._counts["crossover"] += crosses
        self._counts["wrong_state"] += self._state.where(_is_wrong_state)

    def add(self, events: pa.Table, fact: Integers, rank: Integers, is_mismatched: Booleans) -> None:
        """Add joined events: the fact of each, its rank among all events, and whether it names another variation."""
        kind = Coded.of(events["kind"])
        is_exposure, is_outcome = kind.where("exposure".__eq__), kind.where("outcome".__eq__)
        self._count("exposures", fact[is_exposure])
        self._count("outcomes", fact[is_outcome])
        self._count("guardrails", fact[kind.where("guardrail".__eq__)])
        self._count("variation_mismatch", fact[is_mismatched])
        self._add_exposures(events.select(_OF_EXPOSURES).filter(pa.array(is_exposure)), fact[is_exposure])
        # An outcome that names another variation may be about what that one did. It is counted, but measures nothing.
        is_outcome &= ~is_mismatched
        outcomes = events.select(_OF_OUTCOMES).filter(pa.array(is_outcome))
        self._metrics.add(outcomes, fact[is_outcome], rank[is_outcome])

    def _add_exposures(self, exposures: pa.Table, fact: Integers) -> None:
        np.maximum.at(self._last_exposure, fact, times(exposures["event_time"]))
        contract = self._contract.at(fact)
        ran = contract.paired(*(Coded.of(exposures[name]) for name in ("variation", *DIMENSIONS)))
        unit = contract.paired(Coded.of(exposures["assignment_unit"]))
        fell_back = exposures["fallback_used"].to_numpy()
        failed = pc.fill_null(exposures["failed"], fill_value=False).to_numpy()
        cancelled = pc.fill_null(exposures["cancelled"], fill_value=False).to_numpy()
        self._count("fallbacks", fact[fell_back])
        self._count("failures", fact[failed])
        self._count("fallback_contaminated", fact[fell_back])
        # A fallback runs another route on purpose, and a call without an answer may not know which one it was.
        self._count("route_drift", fact[ran.where(_drifts) & ~fell_back & ~failed & ~cancelled])
        self._count("assignment_unit_mismatch", fact[unit.where(_is_other_unit)])
        self._count("excluded_unit", fact[_is_excluded(contract, exposures["segments"].combine_chunks())])

    def _count(self, name: Count | Mark, fact: Integers) -> None:
        self._counts[name] += np.bincount(fact, minlength=len(self._start))

    def rows(self, mine: slice, opened: pa.Table, partition: int, checkpoint: int) -> pa.Table:
        """Return some facts, given the exposures that opened their windows."""
        contract, counts = self._contract.at(mine), {name: count[mine] for name, count in self._counts.items()}
        marked = np.column_stack([counts.pop(mark) > 0 for mark in MARKS])
        row, mark = np.nonzero(marked)
        others: dict[str, pa.Array | int] = {
            "experiment_key": contract.texts(lambda of: of.experiment_key),
            "state": self._state.at(mine).texts(Contract.state_at),
            "window_start": pa.array(self._start[mine], TIMESTAMP),
            "window_end": pa.array(self._end[mine], TIMESTAMP),
            "last_exposure_at": pa.array(self._last_exposure[mine], TIMESTAMP),
            **{name: pa.array(count) for name, count in counts.items()},
            "metrics": self._metrics.maps[mine],
            "flags": pa.ListArray.from_arrays(offsets(row, len(opened)), pa.array(MARKS).take(pa.array(mark))),
            "clean": pa.array(~marked.any(axis=1)),
            "attributes": kept_attributes(contract, opened["attributes"]),
            "partition": partition,
            "checkpoint": checkpoint,
        }
        return table_of(opened, others, FACTS)


# ── Rules, called once for each combination of values ─────────────────────────────────────────────────────────────────


def _drifts(contract: Contract, variation: str, *ran: str) -> bool:
    """Return whether an exposure ran something other than the contract names for its variation."""
    route = contract.variations.get(variation)
    return route is not None and bool(route.drift(*ran))


def _is_other_unit(contract: Contract, unit: str) -> bool:
    """Return whether an exposure names another kind of unit; `user`, `user_id` and `userId` are one."""
    return contract.unit not in {None, unit_kind(unit)}


def _is_wrong_state(contract: Contract, at: int) -> bool:
    """Return whether the experiment had not begun, was offline or in cleanup."""
    return bool(contract.states) and contract.state_at(at) in UNUSED_STATES


def _eras(contracts: Sequence[Contract], time: Integers) -> Coded:
    """Return for each time the last one, until then, at which an experiment changed its state."""
    changes = sorted({0, *(since for contract in contracts for _, since in contract.states)})
    return Coded(np.searchsorted(changes, time, "right") - 1, changes)


def _is_excluded(contract: Coded, segments: pa.ListArray) -> Booleans:
    """Return which exposures are of an excluded segment, or name segments without the eligible one."""
    row = pc.list_parent_indices(segments).to_numpy()
    named = contract.at(row).paired(Coded.of(segments.flatten()))
    found = np.zeros(len(segments), bool)
    found[row[named.where(lambda of, _: of.eligible_segment is not None)]] = True
    found[row[named.where(lambda of, segment: segment == of.eligible_segment)]] = False
    found[row[named.where(lambda of, segment: segment in of.exclusions)]] = True
    return found


def kept_attributes(contract: Coded, attributes: pa.ChunkedArray) -> pa.MapArray:
    """Return the attributes that the contracts keep."""
    keys, values, row = entries(attributes)
    named = contract.at(row).paired(Coded.of(keys))
    keep = named.where(lambda of, key: of.attributes is None or key in of.attributes)
    keys, values = keys.filter(pa.array(keep)), values.filter(pa.array(keep))
    return pa.MapArray.from_arrays(offsets(row[keep], len(attributes)), keys, values)


# ── Metrics ───────────────────────────────────────────────────────────────────────────────────────────────────────────


class FactMetrics:
    """The metrics of windows, computed from their outcomes.

    Each window has a cell for each metric of its contract. All cells are one array, so an aggregate takes one call for
    all windows.
    """

    def __init__(self, contract: Coded, start: Integers) -> None:
        """Take the contract of each window, and its start in µs."""
        self._contract, self._start = contract, start
        # By name, so that the same facts are the same bytes, whatever the order in the flag file.
        self._of = {of: sorted(of.fact_metrics, key=lambda metric: metric.name) for of in contract.values}
        self._all = [*chain(*self._of.values())]
        self._first_cell = np.append(0, np.cumsum(contract.numbers(lambda of: len(of.fact_metrics))))
        self._read = [(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0))]
        """Cells, with the ranks and values of the outcomes that count there."""

    def add(self, outcomes: pa.Table, fact: Integers, rank: Integers) -> None:
        """Add outcomes: the fact of each, and its rank among all events."""
        keys, values, row = entries(outcomes["values"])
        field, value = Coded.of(keys), values.to_numpy()
        if any(metric.field is None for metric in self._all):  # counts events: as if each had a field without a name
            every = np.arange(len(outcomes))
            field = Coded(np.append(field.codes, np.full(len(every), len(field.values))), [*field.values, None])
            row, value = np.append(row, every), np.append(value, np.ones(len(every)))
        named = self._contract.at(fact).paired(Coded.of(outcomes["event"])).at(row).paired(field)
        since = (times(outcomes["event_time"]) - self._start[fact])[row]
        readers = [
            [(nth, each.window_us) for nth, each in enumerate(self._of[of]) if (each.event, each.field) == (event, key)]
            for of, event, key in named.values
        ]
        # One round if no two metrics read the same field. Every outcome is after a window that ended long ago.
        for reader in zip_longest(*readers, fillvalue=(0, -(2**62))):
            nth, lasts = np.array(reader, np.int64).T
            # Each metric has a window of its own, from the start of the fact's. The fact's is the longest of them.
            found = np.flatnonzero(since < lasts[named.codes])
            of = row[found]
            self._read.append((self._first_cell[fact[of]] + nth[named.codes[found]], rank[of], value[found]))

    @cached_property
    def maps(self) -> pa.MapArray:
        """The metrics of each window by name, once all outcomes are added; those without a value are absent."""
        cell, rank, value = (np.concatenate(column) for column in zip(*self._read, strict=True))
        self._read.clear()  # frees their memory
        # For `first` and `last`; and sums in another order would differ in their last digits from run to run.
        order = np.argsort(rank, kind="stable")
        cell, value = cell[order], value[order]
        # Most cells of units without outcomes have no value, so what follows is computed for those that have one.
        has_value = np.zeros(self._first_cell[-1], np.bool_)
        has_value[cell] = True
        found, places = np.flatnonzero(has_value), np.empty(len(has_value), np.int64)
        places[found] = np.arange(len(found))
        place = places[cell]
        window = np.searchsorted(self._first_cell, found, "right") - 1
        first = np.cumsum([0, *map(len, self._of.values())])[self._contract.codes[window]]
        metric, result = Coded(first + found - self._first_cell[window], self._all), np.zeros(len(found))
        for aggregate in {each.aggregate for each in self._all}:
            mine = np.flatnonzero(metric.where(lambda each, its=aggregate: each.aggregate == its)[place])
            if len(mine):
                _aggregate(aggregate, place[mine], value[mine], result)
        is_share = metric.where(lambda each: each.kind == "proportion")
        result = np.where(is_share, np.clip(result, 0, 1), result)  # a thumb down is no, not -1
        names = metric.texts(lambda each: each.name)
        return pa.MapArray.from_arrays(offsets(window, len(self._start)), names, pa.array(result))


def _aggregate(aggregate: Aggregate, cell: Integers, value: Numbers, result: Numbers) -> None:
    """Write the aggregate of each cell's values, which are in the order of time, to `result`."""
    match aggregate:
        case "first":
            result[cell[::-1]] = value[::-1]  # the last assignment counts
        case "last":
            result[cell] = value
        case "count" | "sum" | "mean":
            count, total = np.bincount(cell, minlength=len(result)), np.bincount(cell, value, len(result))
            result[cell] = {"count": count, "sum": total, "mean": total / np.maximum(count, 1)}[aggregate][cell]
        case "happened":
            result[cell] = 1
        case "max" | "any":
            result[cell] = -np.inf
            np.maximum.at(result, cell, value if aggregate == "max" else (value > 0).astype(float))
        case "min" | "all":
            result[cell] = np.inf
            np.minimum.at(result, cell, value if aggregate == "min" else (value > 0).astype(float))
        case _:
            assert_never(aggregate)
