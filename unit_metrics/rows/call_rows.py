"""Converts exposures to calls: rows of a few numbers, as the current flag file interprets them."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Instant
from contracts.flags import Contract
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, id_lookup, map_lookup, to_microseconds
from unit_metrics.experiments.call_reports import REPORT_COLUMNS, encode_reports
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.kernel.calls import NO_KEY, CallMark, request_keys
from unit_metrics.kernel.eligibility import exclusion_columns, is_excluded, is_other_unit
from unit_metrics.kernel.request_ids import read_id_forms
from unit_metrics.kernel.spans import TimeSpan, is_during
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.hashing import Hashes, hash_ids
from unit_metrics.lake.record_selection import RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import render
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.rows.profiles import encode_attributes, encode_segments
from unit_metrics.rows.routes import CallClassifier
from unit_metrics.rows.unit_slice import UnitSlice


class _Owners(NamedTuple):
    """Finds the value of an attribute such as `customer_id`, which names the compared unit of an exposure.

    A user's first calls may lack it, for example before the user logs in. These calls get the user's first value.
    """

    attribute: str
    incomplete_units: Hashes
    """The assigned units that lack the attribute in some of their exposures, in ascending order."""
    first_values: pa.Array

    def of_exposures(self, exposures: pa.RecordBatch) -> pa.Array:
        owners = id_lookup(exposures["attributes"], self.attribute).cast(pa.string())
        if not len(self.incomplete_units):
            return owners
        units = hash_ids(exposures["unit_id"])
        rows = self.incomplete_units.searchsorted(units).clip(max=len(self.incomplete_units) - 1)
        return pc.coalesce(owners, self.first_values.take(pa.array(rows, mask=self.incomplete_units[rows] != units)))


@dataclass(frozen=True)
class CallConverter:
    """Converts exposures for a query of entries."""

    contract: Contract
    query: EntryQuery
    classifier: CallClassifier
    named_settings: Sequence[str]
    offline: Sequence[TimeSpan]
    events_since: Instant
    """Earlier events were deleted because of their age; their facts stand in for them."""
    has_old_events: bool
    """Whether any exposure was stored in the lake formats 1 and 2."""

    @cached_property
    def schema(self) -> pa.Schema:
        """The columns of calls."""
        query = self.query
        ids = ["unit_id"] if query.with_ids or query.unit else []
        ids += ["assigned_id"] if query.unit else []
        return pa.schema(
            {
                "unit": pa.uint64(),  # the hash of the compared unit's ID
                "time": pa.int64(),
                "copy": pa.uint64(),  # a hash that all copies of an exposure share
                "bytes": pa.int32(),  # the checksum of the record
                "is_dropped": pa.bool_(),  # whether the join has found it to be a duplicate
                "call_id": pa.int64(),  # this and `request_key` are as in `Attempts`
                "request_key": pa.int64(),
                "trace": pa.int32(),  # a hash; 0 without a trace
                "id_form": pa.uint8(),  # the `IdForm` of the request's ID
                "variation": pa.uint16(),
                "marks": pa.uint16(),
                "routes": pa.from_numpy_dtype(self.classifier.routes_type),
                "scopes": pa.uint8(),  # a bit for each scope that the call can enter
                "partition": pa.int32(),
                "segment_bits": pa.uint8(),
                **{f"attribute_{number}": pa.string() for number in range(len(query.attributes))},
                **{f"id_{number}": pa.uint64() for number in range(len(query.ids))},
                **dict.fromkeys(ids, pa.string()),
                **dict.fromkeys(["attributes", "segments"] if query.with_profiles else [], pa.binary()),
            }
        )

    @property
    def selection(self) -> RecordSelection:
        """The exposures to convert, besides those of `read_facts`."""
        query = self.query
        columns = ["unit_id", "event_time", "copy", "partition", "segments", *REPORT_COLUMNS]
        columns += ["event_id", "user_request_id", "trace_id", "checksum"]
        if query.attributes or query.ids or query.unit or query.with_profiles or exclusion_columns(self.contract):
            columns.append("attributes")
        return RecordSelection(self.contract.flag_key, ["exposure"], columns, self.events_since)

    def read_facts(self, records: LakeRecords) -> Iterator[pa.RecordBatch]:
        """Yield the exposures that only facts describe."""
        if self.events_since or self.has_old_events:
            yield from records.query(render("rows/fact_exposures.sql", **self._template_variables))

    def for_slice(self, records: LakeRecords, units: UnitSlice) -> Callable[[pa.RecordBatch], pa.RecordBatch]:
        """Return a function that converts exposures to the calls of some units. Duplicates stay."""
        if self.query.unit is None:
            return partial(self._convert_in_slice, units, itemgetter("unit_id"))

        sql = render("rows/first_owners.sql", attribute=self.query.unit, slice=units, **self._template_variables)
        rows = records.connection.sql(sql).to_arrow_table()
        owners = _Owners(self.query.unit, rows["unit"].to_numpy(), rows["first_owner"].combine_chunks())
        return partial(self._convert_in_slice, units, owners.of_exposures)

    def _convert_in_slice(
        self, units: UnitSlice, read_ids: Callable[[pa.RecordBatch], pa.Array], exposures: pa.RecordBatch
    ) -> pa.RecordBatch:
        """Return the calls of some units. `read_ids` returns the ID of each exposure's compared unit."""
        ids = read_ids(exposures)
        hashes = hash_ids(ids)
        is_read = units.contains(hashes)
        if ids.null_count:
            is_read &= np.asarray(ids.is_valid())
        if self.has_old_events and not _is_from_facts(exposures):  # `read_facts` has the old exposures
            is_read &= np.asarray(exposures["assignment_unit"].is_valid())
        if is_read.all():
            return self._convert(exposures, ids, hashes)
        return self._convert(filter_batch(exposures, is_read), ids.filter(is_read), hashes[is_read])

    @property
    def _template_variables(self) -> Mapping[str, object]:
        flag_key = self.contract.flag_key
        return {"flag_key": flag_key, "events_since": self.events_since, "has_old_events": self.has_old_events}

    def _convert(self, exposures: pa.RecordBatch, owners: pa.Array, units: Hashes) -> pa.RecordBatch:
        """Return the calls of exposures, given the ID of each exposure's compared unit, and its hash."""
        query = self.query
        time = to_microseconds(exposures["event_time"])
        reports = encode_reports(exposures, self.named_settings)
        variation, marks, routes = self.classifier.classify(reports, time)
        marks[is_during(self.offline, time)] |= CallMark.OFFLINE.value
        request_ids, traces = (self._hash_key(exposures, name) for name in ("user_request_id", "trace_id"))
        is_own_id = request_ids == (self._hash_key(exposures, "unit_id") if query.unit else units.view(np.int64))

        columns: dict[str, Any] = {
            "unit": units,
            "time": time,
            "copy": hash_rows(units, exposures["copy"].to_numpy()).view(np.uint64),
            "bytes": exposures["checksum"].fill_null(0),
            "is_dropped": np.zeros(len(time), bool),
            "call_id": hash_ids(exposures["event_id"]).view(np.int64),
            "request_key": request_keys(request_ids, traces),
            "trace": traces.astype(np.int32),
            "id_form": read_id_forms(exposures["user_request_id"], is_own_id, self.contract.unit),
            "variation": variation,
            "marks": marks,
            "routes": routes,
            "scopes": query.scopes_at(time) * ~self._is_excluded(exposures),
            "partition": exposures["partition"],
            "segment_bits": bits_of_names(exposures["segments"], query.segments),
        }
        if "unit_id" in self.schema.names:
            columns["unit_id"] = owners.cast(pa.string())
        if query.unit:
            columns["assigned_id"] = exposures["unit_id"].cast(pa.string())
        if query.with_profiles:
            columns |= _encode_profiles(exposures)
        for number, name in enumerate(query.attributes):
            columns[f"attribute_{number}"] = map_lookup(exposures["attributes"], name).cast(pa.string())
        for number, name in enumerate(query.ids):
            columns[f"id_{number}"] = hash_ids(id_lookup(exposures["attributes"], name))
        return pa.RecordBatch.from_pydict(columns, self.schema)

    def _hash_key(self, exposures: pa.RecordBatch, column: str) -> Integers:
        keys = hash_ids(exposures[column]).view(np.int64)
        if self.query.unit:  # two users of one customer make separate requests, even with the same key
            return np.where(keys != NO_KEY, hash_rows(hash_ids(exposures["unit_id"]), keys), NO_KEY)
        return keys

    def _is_excluded(self, exposures: pa.RecordBatch) -> Booleans:
        """Return which exposures the flag file leaves out, or which name another assignment unit."""
        assignment_unit = DictionaryColumn.encode(exposures["assignment_unit"])
        is_left_out = assignment_unit.where(partial(is_other_unit, self.contract))
        is_left_out |= is_excluded(self.contract, exposures)
        if _is_from_facts(exposures):
            is_left_out |= np.asarray(exposures["was_excluded"])
        return is_left_out


def _is_from_facts(exposures: pa.RecordBatch) -> bool:
    return "was_excluded" in exposures.column_names


def _encode_profiles(exposures: pa.RecordBatch) -> dict[str, pa.Array]:
    """Return the calls' `attributes` and `segments`. Facts keep no segments, so these are unknown for their calls."""
    unknown = pa.nulls(len(exposures), pa.binary())
    segments = unknown if _is_from_facts(exposures) else encode_segments(exposures["segments"])
    return {"attributes": encode_attributes(exposures["attributes"]), "segments": segments}


def bits_of_names(lists: pa.ListArray, names: Sequence[str]) -> npt.NDArray[np.uint8]:
    """Return for each list a bit for each of the names that it contains."""
    bits = np.zeros(len(lists), np.uint8)
    if names:
        listed = DictionaryColumn.encode(lists.flatten())
        rows = pc.list_parent_indices(lists).to_numpy()
        for number, name in enumerate(names):
            bits[rows[listed.where({name}.__contains__)]] |= 1 << number
    return bits
