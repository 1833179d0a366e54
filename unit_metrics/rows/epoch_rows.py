"""Converts exposures and facts to the calls from which `epoch_entries` selects.

Unlike in a readout, each row is judged by the version of the flag file under which it was read. A fact becomes a call
at the start of its window. It adds what only the join knows, and stands in for its deleted events.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Any, Final

import numpy as np
import pyarrow as pa

from contracts.flags import ROUTE_COLUMNS, Contract
from sinks.formats.arrays import DictionaryColumn, id_lookup, map_lookup, to_microseconds
from unit_metrics.kernel.arrays import NEVER, hash_rows
from unit_metrics.kernel.calls import (
    ATTEMPT_COLUMNS,
    CallMark,
    has_route_drift,
    read_checksums,
    read_reported_marks,
    request_keys,
)
from unit_metrics.kernel.eligibility import find_excluded, find_excluded_units, is_other_unit
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan, is_during
from unit_metrics.lake.hashing import hash_ids
from unit_metrics.lake.metrics import MetricColumn
from unit_metrics.rows.call_rows import bits_of_names
from unit_metrics.rows.profiles import encode_attributes

_SHARED: Final = {"unit_id", "variation", "contract_version", "attributes", "partition"}
EXPOSURE_COLUMNS: Final = _SHARED | ATTEMPT_COLUMNS | {"event_time", "copy", "segments", "assignment_unit"}
_FACT_COLUMNS: Final = _SHARED | {"window_start", "window_end", "checkpoint", "flags", "failures", "outcomes"}

CALL_MARKS: Final = ("fallback", "failed", "route_drift")
WINDOW_MARKS: Final = ("crossover", "variation_mismatch", "answered")


def spans_of_tests(versions: Sequence[Contract]) -> dict[str, list[TimeSpan]]:
    """Return for each version when its A/B test ran, by the experiment's newest file. Without states, it always ran."""
    newest = {contract.experiment_key: contract for contract in versions}
    spans = {}
    for contract in versions:
        states = newest[contract.experiment_key].states or contract.states or [("ab", ALL_TIME.since)]
        changes = pairwise([*states, (None, NEVER)])
        spans[contract.version] = [TimeSpan(since, until) for (state, since), (_, until) in changes if state == "ab"]
    return spans


@dataclass(frozen=True)
class EpochConverter:
    """Converts the rows of one flag. The columns `version` and `variation` hold indexes into the first two fields."""

    versions: Sequence[Contract]
    variations: Sequence[str]
    tests: Mapping[str, Sequence[TimeSpan]]
    """When units enter, for each version of the wanted experiments."""
    texts: Sequence[str]
    """Which of the columns `unit_id` and `attributes` the calls have."""
    owners: Sequence[str]
    """The attributes that name other kinds of unit, such as `customer_id`."""
    stored_metrics: Sequence[MetricColumn]
    """The metrics to take from facts."""
    checkpoints: Mapping[int, int] | None
    """Facts that were published after these checkpoints are left out."""

    @cached_property
    def schema(self) -> pa.Schema:
        return pa.schema(
            {
                **dict.fromkeys(["unit", "copy", *(f"owner_{name}" for name in self.owners)], pa.uint64()),
                **dict.fromkeys(["time", "call_id", "request_key", "window_end", "checkpoint"], pa.int64()),
                **dict.fromkeys(["bytes", "trace", "partition"], pa.int32()),
                **dict.fromkeys(["version", "variation", "marks"], pa.uint16()),
                **dict.fromkeys(["is_fact", "is_in_test", "is_left_out", *CALL_MARKS, *WINDOW_MARKS], pa.bool_()),
                **dict.fromkeys(self.texts, pa.binary()),
                **{f"stored_{column.name}": pa.float64() for column in self.stored_metrics},
            }
        )

    @property
    def fact_columns(self) -> set[str]:
        return _FACT_COLUMNS | {"metrics"} if self.stored_metrics else _FACT_COLUMNS

    def convert_exposures(self, exposures: pa.RecordBatch) -> pa.RecordBatch:
        contract, columns = self._read_shared(exposures, "event_time")
        marks = read_reported_marks(exposures)
        route = contract.zip_with(*(DictionaryColumn.encode(exposures[name]) for name in ("variation", *ROUTE_COLUMNS)))
        assignment_unit = contract.zip_with(DictionaryColumn.encode(exposures["assignment_unit"]))
        ids = {name: hash_ids(exposures[name]).view(np.int64) for name in ("event_id", "user_request_id", "trace_id")}

        columns["is_left_out"] |= find_excluded(contract, exposures) | assignment_unit.where(is_other_unit)
        columns |= {
            "copy": hash_rows(columns["unit"], exposures["copy"].to_numpy()).view(np.uint64),
            "bytes": read_checksums(exposures),
            "call_id": ids["event_id"],
            "request_key": request_keys(ids["user_request_id"], ids["trace_id"]),
            "trace": ids["trace_id"].astype(np.int32),
            "marks": marks,
            "fallback": CallMark.FALLBACK_USED.is_in(marks),
            "failed": CallMark.FAILED.is_in(marks),
            "route_drift": route.where(has_route_drift) & ~CallMark.INCIDENT.is_in(marks),
        }
        return self._as_batch(columns)

    def convert_facts(self, facts: pa.RecordBatch) -> pa.RecordBatch:
        """Return a call for each fact. Its `copy` is 0, so it sorts before the exposure that opened its window."""
        _, columns = self._read_shared(facts, "window_start")
        columns["is_left_out"] |= bits_of_names(facts["flags"], ["excluded_unit", "assignment_unit_mismatch"]) > 0
        if (checkpoints := self.checkpoints) is not None:
            newest = DictionaryColumn.encode(facts["partition"]).map_to_integers(lambda key: checkpoints.get(key, -1))
            columns["is_left_out"] |= facts["checkpoint"].to_numpy() > newest

        columns |= {
            "is_fact": np.ones(len(facts), bool),
            "window_end": to_microseconds(facts["window_end"]),
            "checkpoint": facts["checkpoint"],
            "answered": facts["outcomes"].to_numpy() > 0,
            "failed": facts["failures"].fill_null(0).to_numpy() > 0,
            "fallback": bits_of_names(facts["flags"], ["fallback_contaminated"]) > 0,
        }
        for mark in ("route_drift", "crossover", "variation_mismatch"):
            columns[mark] = bits_of_names(facts["flags"], [mark]) > 0
        for column in self.stored_metrics:
            columns[f"stored_{column.name}"] = map_lookup(facts["metrics"], column.metric.name)
        return self._as_batch(columns)

    def _read_shared(self, rows: pa.RecordBatch, time_column: str) -> tuple[DictionaryColumn, dict[str, Any]]:
        """Return each row's flag file, and the columns that exposures and facts have alike."""
        numbers = {contract.version: number for number, contract in enumerate(self.versions)}
        newest = {contract.experiment_key: contract for contract in self.versions}
        version = DictionaryColumn.encode(rows["contract_version"])
        contracts = [self.versions[numbers[name]] for name in version.values]

        time = to_microseconds(rows[time_column])
        is_in_test = np.zeros(len(rows), bool)
        current = DictionaryColumn(version.codes, [newest[contract.experiment_key] for contract in contracts])
        is_left_out = find_excluded_units(current, rows)
        for code, contract in enumerate(contracts):
            is_of_version = version.codes == code
            is_in_test |= is_of_version & is_during(self.tests.get(contract.version, ()), time)
            for excluded in newest[contract.experiment_key].excluded_values:
                values = DictionaryColumn.encode(map_lookup(rows["attributes"], excluded.attribute))
                is_left_out |= is_of_version & values.where({excluded.value}.__contains__)

        columns = {
            "unit": hash_ids(rows["unit_id"]),
            "time": time,
            "version": version.map_to_integers(numbers.__getitem__, np.uint16),
            "variation": DictionaryColumn.encode(rows["variation"]).map_to_integers(self.variations.index, np.uint16),
            "partition": rows["partition"],
            "is_in_test": is_in_test,
            "is_left_out": is_left_out,
            **{f"owner_{name}": hash_ids(id_lookup(rows["attributes"], name)) for name in self.owners},
        }
        if "unit_id" in self.texts:
            columns["unit_id"] = rows["unit_id"].cast(pa.binary())
        if "attributes" in self.texts:
            columns["attributes"] = encode_attributes(rows["attributes"])
        return DictionaryColumn(version.codes, contracts), columns

    def _as_batch(self, columns: Mapping[str, Any]) -> pa.RecordBatch:
        """Fill the columns that only the other kind of row has with zeros."""
        absent = (field for field in self.schema if field.name not in columns)
        zeros = {field.name: pa.repeat(pa.scalar(0).cast(field.type), len(columns["unit"])) for field in absent}
        return pa.RecordBatch.from_pydict({**columns, **zeros}, self.schema)
