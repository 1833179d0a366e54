"""Reduces events to what one metric needs: which exposures take part, which events count, and what identifies them."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.aggregates import traits
from contracts.columns import Kind
from contracts.conditions import OF_GUARDRAILS
from contracts.flags import Contract, Metric, Ratio
from contracts.placement import unit_hashes
from contracts.versions import DELETED, SEQUENCE, UNREADABLE, VERSION
from sinks.formats.arrays import Booleans, Coded, Integers, as_array, entries, lookup, meet, times
from unit_metrics.unit_values.eligibility import find_excluded, is_other_unit
from unit_metrics.unit_values.observations import (
    ANY_VARIATION,
    EVERY_SAMPLE,
    EXCLUDED,
    EXPOSED,
    HASHES,
    IGNORED,
    OFFLINE,
    UNREADABLE_VALUE,
    UNTESTED,
    Floats,
    Observations,
    hash_rows,
    together,
)

RANDOMISED: Final = frozenset({"canary", "ab", "decision"})
"""The states in which units get their variation at random."""

BASIC_COLUMNS: Final = frozenset({"kind", "event_time", "unit_id", "variation"})

_GENERATION_SHIFT: Final = 48  # more bits than any offset has


def columns_of(metric: Metric | Ratio) -> set[str]:
    """Return the columns that a metric needs of events with a flag, beside `BASIC_COLUMNS`."""
    columns = {"event", "segments", "assignment_unit", "values", "event_id", "checksum"}
    for part in metric.parts:
        if part.where or part.unit:
            columns.add("attributes")
        if part.reads == "guardrail":
            columns |= {"guardrail", *OF_GUARDRAILS}
        if part.table:
            columns.add("trace_id")
    return columns


def of_kind(events: pa.Table, kind: Kind) -> pa.Table:
    is_of_kind = Coded.of(events["kind"]).where(kind.__eq__)
    if not is_of_kind.any():
        return events.slice(0, 0)
    return events if is_of_kind.all() else events.filter(pa.array(is_of_kind))


def observe_rows(contract: Contract, events: pa.Table) -> Observations:
    """Return time, unit and variation of each event. It is `ANY_VARIATION` unless the flag file has it."""
    variation = np.full(len(events), ANY_VARIATION)
    if "variation" in events.column_names:
        numbers = {name: number for number, name in enumerate(sorted(contract.variations))}
        variation = Coded.of(events["variation"]).numbers(lambda name: numbers.get(name, ANY_VARIATION))

    is_hashed = "unit_hash" in events.column_names
    hashes = events["unit_hash"].to_numpy().view(np.int64) if is_hashed else hash_texts(events["unit_id"])
    return Observations(times(events["event_time"]), _as_units(hashes), variation, np.full(len(events), EXPOSED))


def observe_metric(
    contract: Contract,
    metric: Metric | Ratio,
    events: pa.Table,
    segment_of: Callable[[pa.Table], Integers | int] = lambda _: 0,
) -> Observations:
    """Return the exposures and the metric's readings among a flag's events, or among rows of `unit_events`."""
    exposures = _observe_exposures(contract, metric, events, segment_of)
    return together([exposures, _observe_readings(contract, metric, events)])


def observe_table(part: Metric, rows: pa.RecordBatch, exposures: Observations) -> Observations:
    """Return rows of a metric's table. One that names a trace gets the unit and time of its first exposure."""
    values = rows["value"].fill_null(IGNORED).to_numpy()
    if part.field and traits(part.aggregate).counts_events:
        values = np.where(values == IGNORED, IGNORED, 1.0)
    hashes = hash_texts(rows["unit_id"])
    if part.table is None or part.table.traces_of is None:
        return Observations(times(rows["event_time"]), _as_units(hashes), np.full(len(rows), ANY_VARIATION), values)

    by_time = np.argsort(exposures.time)
    place = pc.index_in(hashes, pa.array(exposures.key[by_time])).fill_null(-1).to_numpy()
    traced = exposures.at(by_time[place[place >= 0]])
    return Observations(traced.time, traced.unit, np.full(len(traced), ANY_VARIATION), values[place >= 0])


def states_at(contract: Contract, time: Integers) -> Coded:
    """Return the state at each time: None before the first, and always `ab` for a flag without states."""
    names = [None if contract.states else "ab", *(state for state, _ in contract.states)]
    return Coded(np.searchsorted([since for _, since in contract.states], time, side="right"), names)


def is_excluded(contract: Contract, events: pa.Table) -> Booleans:
    if not contract.exclusions and contract.eligible_segment is None:
        return np.zeros(len(events), bool)
    return find_excluded(Coded(np.zeros(len(events), np.int64), [contract]), events["segments"].combine_chunks())


def duplicate_keys(events: pa.Table) -> Integers:
    """Return what the copies of an event share: its ID, or else its time and content."""
    keys = hash_texts(events["event_id"])
    if not events["event_id"].null_count:
        return keys

    has_checksum = "checksum" in events.column_names
    content = _integers(events["checksum"]) if has_checksum else _hash_maps(events["attributes"])
    return np.where(keys != 0, keys, hash_rows(times(events["event_time"]), content, _hash_maps(events["values"])))


def hash_texts(texts: pa.ChunkedArray | pa.Array) -> Integers:
    """Return a hash of each text; 0 for null."""
    array = as_array(texts)
    if array.null_count == len(array):
        return np.zeros(len(array), np.int64)
    if pa.types.is_dictionary(array.type):
        hashes = hash_texts(array.dictionary).take(array.indices.fill_null(0).to_numpy())
    else:
        hashes = unit_hashes(array.fill_null("")).view(np.int64)
    return np.where(array.is_valid(), hashes, 0)


def _observe_exposures(
    contract: Contract, metric: Metric | Ratio, events: pa.Table, segment_of: Callable[[pa.Table], Integers | int]
) -> Observations:
    """Return the exposures among a flag's events. Those that take part in the test have their segment as label."""
    is_exposure = Coded.of(events["kind"]).where("exposure".__eq__)
    if not is_exposure.any():
        return together([])

    rows = observe_rows(contract, events)
    is_exposure &= rows.variation >= 0
    if metric.unit:
        owners = lookup(events["attributes"], metric.unit)
        is_exposure &= np.asarray(owners.is_valid())
        rows.unit = _as_units(hash_texts(owners))
    if any(part.table and part.table.traces_of for part in metric.parts):
        rows.key = hash_texts(events["trace_id"])

    state = states_at(contract, rows.time)
    rows.label[:] = segment_of(events)
    rows.label[~state.where(RANDOMISED.__contains__)] = UNTESTED
    rows.label[Coded.of(events["assignment_unit"]).where(lambda name: is_other_unit(contract, name))] = UNTESTED
    rows.label[is_excluded(contract, events)] = EXCLUDED
    rows.label[state.where(lambda name: name == "offline")] = OFFLINE
    return rows.at(is_exposure)


def _observe_readings(contract: Contract, metric: Metric | Ratio, events: pa.Table) -> Observations:
    has_flag = "variation" in events.column_names
    parts = []
    for number, part in enumerate(metric.parts):
        if part.table or (part.unit and has_flag):
            continue
        name = Coded.of(events["guardrail" if part.reads == "guardrail" else "event"])
        is_read = Coded.of(events["kind"]).where(part.reads.__eq__) & name.where({part.event}.__contains__)
        if not is_read.any():
            continue
        read = events if is_read.all() else events.filter(pa.array(is_read))

        rows = replace(observe_rows(contract, read), value=_read_values(part, read), key=duplicate_keys(read))
        rows.label[:] = number
        rows.key = hash_rows(rows.unit, rows.key + has_flag)
        rows.version = _integers(lookup(read["values"], VERSION))
        if has_flag:
            rows.rank = _integers(read["checksum"])
            rows = rows.at(rows.variation >= 0)
        else:
            rows.rank = _integers(read["generation"]) << _GENERATION_SHIFT | _integers(read["offset"])
            rows = _as_versions(rows, read) if rows.version.any() else rows
        parts.append(rows)
    return together(parts)


def _as_versions(rows: Observations, events: pa.Table) -> Observations:
    """Return events without a flag such that the latest version of each ranks first, and no deletion counts."""
    sequence = lookup(events["values"], SEQUENCE)
    is_change = np.asarray(sequence.is_valid())
    is_deleted = np.asarray(lookup(events["values"], DELETED).is_valid())

    # The ID of a table's row holds across units. Under its unit's key, a change replaces what came without a version.
    replacing = replace(rows, value=np.full(len(rows), IGNORED)).at(is_change)
    versions = replace(
        rows,
        unit=np.where(is_deleted, EVERY_SAMPLE, rows.unit),
        value=np.where(is_deleted, IGNORED, rows.value),
        key=np.where(is_change, hash_texts(events["event_id"]), rows.key),
        rank=np.select([is_change, rows.version > 0], [-_integers(sequence), -rows.rank], rows.rank),
    )
    return together([versions, replacing])


def _read_values(metric: Metric, events: pa.Table) -> Floats:
    values = np.ones(len(events))
    if metric.field is not None:
        values = lookup(events["values"], metric.field).fill_null(IGNORED).to_numpy()

    if traits(metric.aggregate).counts_events:
        values = np.where(values == IGNORED, IGNORED, 1.0)
    if metric.field is not None and metric.missing is not None:
        values = np.where(lookup(events["values"], UNREADABLE + metric.field).is_valid(), UNREADABLE_VALUE, values)

    counts = np.ones(len(events), bool)
    for condition in metric.where:
        if metric.reads == "guardrail" and condition.field in OF_GUARDRAILS:
            counts &= Coded.of(events[condition.field]).where(condition.matches)
        else:
            counts &= meet([condition], events)
    return np.where(counts, values, IGNORED)


def _hash_maps(maps: pa.ChunkedArray) -> Integers:
    keys, values, row = entries(maps)
    numbers = hash_texts(values) if pa.types.is_string(values.type) else values.to_numpy()
    hashes = np.zeros(len(maps), np.int64)
    np.add.at(hashes, row, hash_rows(hash_texts(keys), numbers))
    return hashes


def _integers(column: pa.ChunkedArray | pa.Array) -> Integers:
    return np.asarray(column.fill_null(0), np.int64)


def _as_units(hashes: Integers) -> Integers:
    return hashes >> 32 & HASHES - 1
