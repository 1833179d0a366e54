"""Converts outcomes, guardrails and the rows of tables to readings: rows with what they add to each metric."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration, Instant
from contracts.flags import Contract
from contracts.metrics.conditions import GUARDRAIL_CONDITION_FIELDS
from contracts.metrics.request_fields import ABANDONED_FIELD
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set
from unit_metrics.kernel.bills import BillRule, bill_names
from unit_metrics.kernel.call_outcomes import OUTCOME_COLUMNS, outcome_preferences, read_outcome_columns
from unit_metrics.kernel.calls import Codes
from unit_metrics.kernel.corrections import Corrected, Versions, has_own_time, hash_subjects
from unit_metrics.kernel.duplicates import rank_versions, read_positions
from unit_metrics.kernel.event_readings import NAME_COLUMNS, NamedEvents
from unit_metrics.kernel.outside_events import event_codes, inherit_codes
from unit_metrics.kernel.spans import TimeSpan, is_during
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.hashing import hash_ids
from unit_metrics.lake.metrics import MetricColumn, MetricGroup
from unit_metrics.lake.record_selection import OUTCOME_KINDS, RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import render
from unit_metrics.rows.chunks import with_columns
from unit_metrics.rows.findings import FindingBits
from unit_metrics.rows.outside_readings import REQUEST_CODE
from unit_metrics.rows.unit_slice import UnitSlice
from unit_metrics.rows.updates import find_redated

UNNAMED: Final = -1
"""The variation of a reading without a flag."""

UNMATCHED: Final = -1
"""The `version` of a correction whose original is uncertain."""

_EVENT_COLUMNS: Final = (
    "unit_id",
    "variation",
    "event_time",
    "event_id",
    "copy",
    "checksum",
    "values",
    "user_request_id",
    "generation",
    "offset",
    *NAME_COLUMNS,
)
_CONDITION_COLUMNS: Final = ("attributes", *GUARDRAIL_CONDITION_FIELDS)
_RETRIED_CALL: Final = r'"ending":"(failed|empty)"[^}]*},'
"""Matches each call in `listed_calls` that got no answer, and that another call follows."""


class CorrectedReadings(NamedTuple):
    """Readings after their corrections."""

    rows: pa.Table
    redated: pa.Table | None = None
    """The result of `find_redated`, if there are versions."""


@dataclass(frozen=True)
class ReadingConverter:
    """Converts rows to the readings of some metrics."""

    contract: Contract
    sources: Sequence[MetricGroup]
    """The first source has the lake's events."""
    variations: Sequence[str]
    """The column `named` holds indexes into this list; its length for any other variation."""
    offline: Sequence[TimeSpan]
    events_since: Instant
    """Earlier events were deleted because of their age; their facts stand in for them."""
    findings: FindingBits = FindingBits(())  # noqa: RUF009 - immutable
    with_retries: bool = False
    """Whether to count the retries in lists of calls. An agent's lists are larger than all other columns."""

    @cached_property
    def flagless_columns(self) -> Sequence[MetricColumn]:
        """The metrics that may read events without a flag."""
        of_events = (source for source in self.sources if not source.table)
        return [column for source in of_events for column in source.columns if column.is_by_unit]

    @cached_property
    def schema(self) -> pa.Schema:
        """The columns of readings. A metric's column has what `NamedEvents.readings` gives."""
        metrics = [column for source in self.sources for column in source.columns]
        return pa.schema(
            {
                "unit": pa.uint64(),
                "time": pa.int64(),
                "copy": pa.uint64(),  # equal for the copies of one event
                "position": pa.int64(),  # as in `Copies`
                "subject": pa.int64(),  # this and the next column are as in `Versions`
                "version": pa.int64(),
                "checksum": pa.int32(),  # orders events of the same time
                "bytes": pa.int32(),  # equal for records with the same bytes
                "is_dropped": pa.bool_(),  # a duplicate that the join has found, or an unmatched correction
                "named": pa.int16(),  # the variation that the event names
                "is_outcome": pa.bool_(),
                "is_unpriced": pa.bool_(),
                "is_abandoned": pa.bool_(),
                **dict.fromkeys(self.findings.columns, pa.int64()),
                **({"retries": pa.int32()} if self.with_retries else {}),
                **({REQUEST_CODE: pa.int32()} if self.flagless_columns else {}),
                **OUTCOME_COLUMNS,
                **{column.name: pa.float64() for column in metrics},
                **{f"{column.name}_unreadable": pa.bool_() for column in metrics if column.unreadable_mark},
            }
        )

    @property
    def selection(self) -> RecordSelection:
        """The events to pass to `convert_events`. An event with a flag counts only for its assigned unit."""
        events = self.sources[0]
        has_conditions = any(column.metric.where for column in events.columns)
        columns: tuple[str, ...] = _EVENT_COLUMNS + _CONDITION_COLUMNS if has_conditions else _EVENT_COLUMNS
        if self.findings.guardrails and not has_conditions:
            columns += GUARDRAIL_CONDITION_FIELDS
        if self.with_retries:
            columns += ("listed_calls",)
        kinds = () if events.unit else OUTCOME_KINDS
        return RecordSelection(self.contract.flag_key, kinds, columns, self.events_since)

    def read_other_sources(self, records: LakeRecords, units: UnitSlice) -> Iterator[pa.RecordBatch]:
        """Yield the readings of some units from events without a flag, from warehouse tables, and from facts."""
        flag_key = self.contract.flag_key
        has_flagless_events = records.has_files("unit_events")
        if has_flagless_events:
            columns = sorted({*self.selection.columns, "trace_id"} - {"variation", "checksum", "listed_calls"})
            query = render(
                "rows/flagless_events.sql",
                columns=columns,
                metrics=[column.metric for column in self.flagless_columns],
                bill_names=sorted(bill_names(self.contract.call_event)),
                slice=units,
            )
            yield from (self.convert_events(rows, units) for rows in records.query(query))

        with_findings = has_flagless_events and bool(self.findings.guardrails)
        if with_findings or self.events_since or self.sources[1:]:
            variables = {"flag_key": flag_key, "events_since": self.events_since, "with_findings": with_findings}
            for rows in records.query(render("rows/readings.sql", sources=self.sources, slice=units, **variables)):
                yield self._convert_stand_ins(rows, units, with_findings=with_findings)

    def convert_events(self, rows: pa.RecordBatch, units: UnitSlice) -> pa.RecordBatch:
        """Return the readings of some units among events with a flag, or among the rows of `flagless_events.sql`."""
        if not units.is_whole_part:  # converting the events of all other units would take most of the time
            rows = filter_batch(rows, units.contains(hash_ids(rows["unit_id"])))
        events = NamedEvents(rows)
        columns = {name: rows[name] for name in ("unit_id", "event_time", "copy", "event", "event_id")} | {
            "version": rank_versions(events.numbers(VERSION_MARKER)),
            "position": read_positions(rows),
            "is_correctable": events.is_outcome & ~has_own_time(events.numbers),
            "checksum": _checksums(rows),
            "named": rows["variation"],
            "is_unpriced": events.is_unpriced(),
            "is_abandoned": events.numbers(ABANDONED_FIELD) > 0,
        }
        for column in self.sources[0].columns:
            columns[column.name] = events.readings(column.metric)
            if column.unreadable_mark:
                columns[f"{column.name}_unreadable"] = events.is_unreadable(column.metric)
        columns |= self._read_flagless(rows) if "bill_values" in rows.column_names else self._read_flagged(events)
        return self._convert(columns, units)

    def correct(self, readings: pa.Table, within: Duration) -> CorrectedReadings:
        """Apply the corrections among all readings of some units, and then leave out the state `offline`."""
        if not readings["version"].to_numpy().any():
            return CorrectedReadings(self._without_offline(readings))

        columns = {name: readings[name].to_numpy().view(np.int64) for name in ("subject", "version", "copy", "time")}
        if self.flagless_columns:
            codes = inherit_codes(readings[REQUEST_CODE].to_numpy(), columns["subject"], columns["version"])
            readings = with_columns(readings, **{REQUEST_CODE: codes})
        corrected = Versions(**columns, has_flag=readings["named"].to_numpy() != UNNAMED).correct(within)
        redated = find_redated(readings, corrected, self.offline)
        return CorrectedReadings(*map(self._without_offline, (_apply_corrections(readings, corrected), redated)))

    def _read_flagged(self, events: NamedEvents) -> dict[str, Any]:
        """Return the further columns of events with a flag."""
        rows = events.rows
        columns = {"bytes": rows["checksum"].fill_null(0), "is_outcome": events.is_outcome, **self._read_calls(events)}
        if self.findings.guardrails:
            columns |= self.findings.of_events(events)
        if self.with_retries:
            columns["retries"] = pc.count_substring_regex(rows["listed_calls"].cast(pa.string()), _RETRIED_CALL)
        return columns

    def _read_flagless(self, rows: pa.RecordBatch) -> dict[str, Any]:
        """Return the further columns of events without a flag. Only bills among them describe a call."""
        bills = {name: rows[name] for name in ("event", "event_id", "variation", "user_request_id")}
        bills |= {"kind": pc.if_else(rows["bill_values"].is_valid(), "outcome", None), "values": rows["bill_values"]}
        columns = {"bytes": rows["bytes"], **self._read_calls(NamedEvents(pa.record_batch(bills)))}
        if self.flagless_columns:
            columns[REQUEST_CODE] = _read_request_codes(rows)
        return columns

    def _convert_stand_ins(self, rows: pa.RecordBatch, units: UnitSlice, *, with_findings: bool) -> pa.RecordBatch:
        """Return the readings among the rows of `readings.sql`. They have no ID, and cannot be corrected."""
        no_text = pa.nulls(len(rows), pa.string())
        columns = {name: rows[name] for name in rows.column_names} | dict.fromkeys(["event", "event_id"], no_text)
        if with_findings:
            columns |= self.findings.of_severe(rows, rows["severe_value"].to_numpy(zero_copy_only=False))
        return self._convert(columns | {"is_correctable": np.zeros(len(rows), bool)}, units)

    def _read_calls(self, events: NamedEvents) -> dict[str, Any]:
        preferences = outcome_preferences(self.contract, self.contract.call_event)
        return read_outcome_columns(events, preferences, BillRule.of(self.contract.flag.bills), hash_ids)

    def _without_offline(self, readings: pa.Table) -> pa.Table:
        is_offline = is_during(self.offline, readings["time"].to_numpy())
        return readings.filter(pa.array(~is_offline)) if is_offline.any() else readings

    def _convert(self, columns: dict[str, Any], units: UnitSlice) -> pa.RecordBatch:
        """Convert IDs, names and times to numbers, and keep the readings of some units.

        Absent columns are null if they may be unknown, as those of other sources' metrics, or else 0. Duplicates stay.
        """
        hashes = hash_ids(columns["unit_id"])
        time = to_microseconds(columns["event_time"])
        numbers = {name: number for number, name in enumerate(self.variations)} | {None: UNNAMED}
        named = DictionaryColumn.encode(columns["named"])
        scope = hash_rows(hashes, hash_texts(columns["event"]) + is_set(columns["named"].is_valid()))
        columns |= {
            "unit": hashes,
            "subject": hash_subjects(columns["event_id"], scope, hash_ids) * columns["is_correctable"],
            "time": time,
            "is_dropped": np.zeros(len(time), bool),
            "copy": hash_rows(hashes, columns["copy"].to_numpy()).view(np.uint64),
            "named": named.map_to_integers(lambda name: numbers.get(name, len(self.variations)), np.int16),
        }
        absent = {field.name: _absent(field.type, len(time)) for field in self.schema if field.name not in columns}
        readings = pa.RecordBatch.from_pydict(columns | absent, self.schema)
        return filter_batch(readings, units.contains(hashes))


def _absent(kind: pa.DataType, count: int) -> pa.Array:
    return pa.nulls(count, kind) if kind == pa.float64() else pa.array(np.zeros(count, kind.to_pandas_dtype()))


def _apply_corrections(readings: pa.Table, corrected: Corrected) -> pa.Table:
    """Drop the replaced readings. An unmatched correction becomes a dropped copy, which a recount can restore."""
    changed = {
        "copy": corrected.copy.view(np.uint64),
        "time": corrected.time,
        "version": np.where(corrected.is_unmatched, UNMATCHED, readings["version"]),
        "is_dropped": is_set(readings["is_dropped"]) | corrected.is_unmatched,
    }
    rows = pa.table({name: changed.get(name, readings[name]) for name in readings.column_names})
    return rows.filter(pa.array(~corrected.is_replaced))


def _read_request_codes(rows: pa.RecordBatch) -> Codes:
    """Return the request codes of events without a flag, with the hashes that the calls of a readout have."""
    request_ids, traces = (hash_ids(rows[name]).view(np.int64) for name in ("user_request_id", "trace_id"))
    return event_codes(request_ids, traces, is_set(rows["is_unassigned"]))


def _checksums(events: pa.RecordBatch) -> pa.Array:
    """Return the checksum of each event. The lake formats 1 and 2 had none, so bits of `copy` take its place."""
    if not events["checksum"].null_count:
        return events["checksum"]
    return events["checksum"].fill_null(pa.array((events["copy"].to_numpy() >> 33).astype(np.int32)))
