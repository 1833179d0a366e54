"""Computes the fact of each window from its joined events, under the contract that the window opened with.

docs/joining.md explains each mark, and `pipeline.join.metrics` computes the metrics. A rule is a plain function of the
strings that it depends on. It is called once per combination of them, so it stays fast with many windows and flags.
"""

from collections.abc import Sequence
from typing import Final, Literal, get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.fates import MARKS, Mark
from contracts.flag_files.kept_attributes import is_kept_unlisted
from contracts.flags import ROUTE_COLUMNS, ROUTE_DIMENSIONS, Contract
from contracts.wire.columns import TIMESTAMP
from pipeline.join.metrics import OUTCOME_COLUMNS, FactMetrics
from pipeline.join.steps import STEP_COLUMNS
from sinks.formats.arrays import (
    Booleans,
    DictionaryColumn,
    Integers,
    build_table,
    list_offsets,
    map_entries,
    to_microseconds,
)
from sinks.formats.tables import FACTS
from unit_metrics.kernel.calls import has_route_drift
from unit_metrics.kernel.eligibility import find_excluded_segments, find_excluded_units, is_other_unit

_ROUTE: Final = ("assignment_unit", *ROUTE_COLUMNS)
_EXPOSURE_COLUMNS: Final = sorted({"variation", "segments", "attributes", *_ROUTE, *STEP_COLUMNS})
FACT_EVENT_COLUMNS: Final = sorted({"kind", *_EXPOSURE_COLUMNS, *OUTCOME_COLUMNS})
"""The event columns that are needed to compute facts."""
OPENER_COLUMNS: Final = sorted({"flag_key", "unit_id", "variation", "contract_version", "attributes", *_ROUTE})
"""The columns that a fact copies from the exposure that opened its window."""

CountColumn = Literal["exposures", "fallbacks", "failures", "outcomes", "guardrails"]


class FactBuilder:
    """Builds the facts of some windows, numbered from 0. Add their events in any order and in any number of pieces."""

    def __init__(
        self, contract: DictionaryColumn, variation: DictionaryColumn, start: Integers, end: Integers, crosses: Booleans
    ) -> None:
        """Take each fact window's contract and variation, its start and end in µs, and whether it is a crossover."""
        self._contract = contract
        self._start = start
        self._end = end
        self._state = contract.zip_with(variation, _latest_state_changes(contract.values, start))
        self._last_exposure = start.copy()
        self._metrics = FactMetrics(contract, start)

        names: tuple[CountColumn | Mark, ...] = (*get_args(CountColumn), *MARKS)
        self._counts = {name: np.zeros(len(start), np.int64) for name in names}
        # These two marks depend only on the window. All other marks depend on its events.
        self._counts["crossover"] += crosses
        self._counts["wrong_state"] += self._state.where(Contract.is_wrong_state)

    def add(self, events: pa.Table, fact: Integers, rank: Integers, is_mismatched: Booleans) -> None:
        """Add joined events to their facts.

        For each event, the arrays give the number of its fact, its position in time order, and whether it names a
        different variation from its window.
        """
        kind = DictionaryColumn.encode(events["kind"])
        is_exposure = kind.where("exposure".__eq__)
        is_outcome = kind.where("outcome".__eq__)
        is_guardrail = kind.where("guardrail".__eq__)

        self._count("exposures", fact[is_exposure])
        self._count("outcomes", fact[is_outcome])
        self._count("guardrails", fact[is_guardrail])
        self._count("variation_mismatch", fact[is_mismatched])

        exposures = events.select(_EXPOSURE_COLUMNS).filter(pa.array(is_exposure))
        self._add_exposures(exposures, fact[is_exposure])
        self._metrics.add_exposures(exposures, fact[is_exposure])

        # An outcome that names a different variation from its window may have been caused by that other variation. So
        # it adds to the fact's outcome count, but not to its metrics.
        is_measured = is_outcome & ~is_mismatched
        outcomes = events.select(OUTCOME_COLUMNS).filter(pa.array(is_measured))
        self._metrics.add(outcomes, fact[is_measured], rank[is_measured])

    def _add_exposures(self, exposures: pa.Table, fact: Integers) -> None:
        np.maximum.at(self._last_exposure, fact, to_microseconds(exposures["event_time"]))

        fell_back = exposures["fallback_used"].to_numpy()
        failed = pc.fill_null(exposures["failed"], fill_value=False).to_numpy()
        cancelled = pc.fill_null(exposures["cancelled"], fill_value=False).to_numpy()
        self._count("fallbacks", fact[fell_back])
        self._count("failures", fact[failed])
        self._count("fallback_contaminated", fact[fell_back])

        contract = self._contract.take(fact)
        route = contract.zip_with(*(DictionaryColumn.encode(exposures[name]) for name in ("variation", *ROUTE_COLUMNS)))
        # A fallback runs another route on purpose, and a call without an answer may not know its route.
        self._count("route_drift", fact[route.where(has_route_drift) & ~fell_back & ~failed & ~cancelled])

        unit = contract.zip_with(DictionaryColumn.encode(exposures["assignment_unit"]))
        self._count("assignment_unit_mismatch", fact[unit.where(is_other_unit)])
        self._count("excluded_unit", fact[find_excluded_segments(contract, exposures)])

    def _count(self, name: CountColumn | Mark, fact: Integers) -> None:
        self._counts[name] += np.bincount(fact, minlength=len(self._start))

    def replace_metrics(self, facts: Integers, metrics: pa.MapArray) -> None:
        """Give some facts other metrics, after all events were added."""
        rows = np.arange(len(self._start))
        rows[facts] = len(rows) + np.arange(len(facts))
        self._metrics.maps = pa.concat_arrays([self._metrics.maps, metrics]).take(rows)

    def rows(self, fact_range: slice, openers: pa.Table, partition: int, checkpoint: int) -> pa.Table:
        """Return some facts, given the exposures that opened their windows."""
        contract = self._contract.take(fact_range)
        self._counts["excluded_unit"][fact_range] += find_excluded_units(contract, openers)
        marked = np.column_stack([self._counts[mark][fact_range] > 0 for mark in MARKS])
        row, mark = np.nonzero(marked)

        computed: dict[str, pa.Array | int] = {
            "experiment_key": contract.map_to_strings(lambda contract: contract.experiment_key),
            "state": self._state.take(fact_range).map_to_strings(Contract.fact_state),
            "window_start": pa.array(self._start[fact_range], TIMESTAMP),
            "window_end": pa.array(self._end[fact_range], TIMESTAMP),
            "last_exposure_at": pa.array(self._last_exposure[fact_range], TIMESTAMP),
            **{name: pa.array(self._counts[name][fact_range]) for name in get_args(CountColumn)},
            **{
                name: DictionaryColumn.encode(openers[name]).map_to_strings(lambda reported: reported or "")
                for name in ROUTE_DIMENSIONS
            },
            "metrics": self._metrics.maps[fact_range],
            "flags": pa.ListArray.from_arrays(list_offsets(row, len(openers)), pa.array(MARKS).take(pa.array(mark))),
            "clean": pa.array(~marked.any(axis=1)),
            "attributes": kept_attributes(contract, openers["attributes"]),
            "partition": partition,
            "checkpoint": checkpoint,
        }
        return build_table(openers, computed, FACTS)


# ── Rules, called once for each combination of values ─────────────────────────────────────────────────────────────────


def _latest_state_changes(contracts: Sequence[Contract], time: Integers) -> DictionaryColumn:
    """Round each time down to the most recent time at which any of these experiments changed its state.

    This leaves few distinct times, so a state is looked up once per change instead of once per window.
    """
    changes = sorted({0, *(since for contract in contracts for _, since in contract.states)})
    return DictionaryColumn(np.searchsorted(changes, time, "right") - 1, changes)


def _is_listed(contract: Contract, name: str) -> bool:
    return contract.attributes is None or name in contract.attributes


def kept_attributes(contract: DictionaryColumn, attributes: pa.ChunkedArray, *labels: DictionaryColumn) -> pa.MapArray:
    """Filter each row's attributes to the names that its contract lists. A contract without a list keeps them all.

    Events keep some unlisted names too. For them, the `labels` are each row's kind and its event name.
    """
    keys, values, row = map_entries(attributes)
    contracts, names = contract.take(row), DictionaryColumn.encode(keys)
    keep = contracts.zip_with(names).where(_is_listed)
    if labels and not keep.all():
        entries = contracts.zip_with(*(label.take(row) for label in labels), names)
        keep |= entries.where(lambda own, kind, event, name: is_kept_unlisted(own.named_fields, kind, event, name))
    kept_keys = keys.filter(pa.array(keep))
    kept_values = values.filter(pa.array(keep))
    return pa.MapArray.from_arrays(list_offsets(row[keep], len(attributes)), kept_keys, kept_values)
