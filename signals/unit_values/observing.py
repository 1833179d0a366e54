"""Reduces a table of events to the few numbers per event that a rollback rule needs for one metric.

Start with `observe_metric`. An exposure gets a label, which says whether it takes part in the test. An event that the
metric reads becomes a *reading*: it gets a value, and a key by which `readings` drops duplicates later.

For example, for a metric on the field `cost` of the outcome `answered`, in a flag that excludes the segment `staff`:

    event                        value      label
    exposure in the state `ab`   EXPOSED    0, or the number of its segment
    exposure of `staff`          EXPOSED    EXCLUDED
    `answered` with cost 0.02    0.02       0; it would be 1 for the denominator of a ratio
    `answered` without a cost    IGNORED    0
    any other outcome            (no row)
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import ALLOWED_EARLINESS, Contract, Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.conditions import GUARDRAIL_CONDITION_FIELDS
from contracts.times import MAX_TIME
from contracts.wire.columns import Kind
from contracts.wire.markers import DELETED_MARKER, SEQUENCE_MARKER, TABLE_MARKER, VERSION_MARKER
from contracts.wire.numeric_ids import CONTENT_SUFFIX
from signals.unit_values.observations import (
    ALWAYS_SAMPLED_UNIT,
    EXCLUDED,
    EXPOSED,
    IGNORED,
    OFFLINE,
    UNREADABLE_VALUE,
    UNTESTED,
    EventArrays,
    concatenate,
)
from signals.unit_values.steps import observe_attempts, observe_steps
from sinks.formats.arrays import (
    Booleans,
    DictionaryColumn,
    Integers,
    id_lookup,
    map_lookup,
    to_microseconds,
)
from unit_metrics.kernel.arrays import Floats, hash_rows, hash_texts, is_set
from unit_metrics.kernel.calls import ATTEMPT_COLUMNS, named_requests, read_checksums
from unit_metrics.kernel.corrections import has_own_time, hash_subjects, read_marker
from unit_metrics.kernel.duplicates import COPY_COLUMNS, hash_copies, rank_versions, read_positions
from unit_metrics.kernel.eligibility import is_excluded, is_other_unit
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.kernel.event_rows import ANY_VARIATION, read_event_rows, truncate_unit_hashes
from unit_metrics.kernel.outside_events import (
    checks_requests,
    read_request_codes,
    request_codes,
    trace_codes,
)

RANDOMISED_STATES: Final = frozenset({"canary", "ab", "decision"})
"""The states in which units get their variation at random."""

BASIC_COLUMNS: Final = frozenset({"kind", "event_time", "unit_id", "variation"})


def required_columns(metric: Metric | RatioMetric) -> set[str]:
    """Return the columns that a metric needs from events with a flag, in addition to `BASIC_COLUMNS`."""
    columns = {"segments", "assignment_unit", "values", "user_request_id", *COPY_COLUMNS}
    for part in metric.parts:
        if part.where or part.unit:
            columns.add("attributes")
        if part.where:
            columns.add("contract_version")
        if part.reads == "guardrail":
            columns |= {*GUARDRAIL_CONDITION_FIELDS}
        if part.table:
            columns.add("trace_id")
        if part.needs_requests:
            columns |= ATTEMPT_COLUMNS
        if checks_requests(part):
            columns.add("trace_id")
    return columns


def filter_by_kind(events: pa.Table, kind: Kind) -> pa.Table:
    is_of_kind = _equals(events["kind"], kind)
    if not is_of_kind.any():
        return events.slice(0, 0)
    return events if is_of_kind.all() else events.filter(pa.array(is_of_kind))


def observe_rows(contract: Contract, events: pa.Table) -> EventArrays:
    """Return the time, unit and variation of each event, with the value `EXPOSED`."""
    return EventArrays(**vars(read_event_rows(contract, events)), value=np.full(len(events), EXPOSED))


def observe_metric(
    contract: Contract,
    metric: Metric | RatioMetric,
    events: pa.Table,
    segment_of: Callable[[pa.Table], Integers | int] = lambda _: 0,
) -> EventArrays:
    """Return the exposures and the metric's readings among a flag's events, or among rows of `unit_events`."""
    exposures = _observe_exposures(contract, metric, events, segment_of)
    return concatenate([exposures, _observe_readings(contract, metric, events)])


def observe_table(part: Metric, rows: pa.RecordBatch, exposures: EventArrays) -> EventArrays:
    """Return the readings in rows of a warehouse table.

    If the table is keyed by trace, each row gets the unit and time of its trace's first exposure.
    """
    values = rows["value"].fill_null(IGNORED).to_numpy()
    if part.field and aggregate_traits(part.aggregate).counts_events:
        values = np.where(values == IGNORED, IGNORED, 1.0)
    hashes = hash_texts(rows["unit_id"])
    if part.table is None or part.table.traces_of is None:
        return EventArrays(
            to_microseconds(rows["event_time"]),
            truncate_unit_hashes(hashes),
            np.full(len(rows), ANY_VARIATION),
            values,
        )

    by_time = np.argsort(exposures.time)
    exposure_index = pc.index_in(hashes, pa.array(exposures.key[by_time])).fill_null(-1).to_numpy()
    has_exposure = exposure_index >= 0
    traced = exposures.at(by_time[exposure_index[has_exposure]])
    return EventArrays(traced.time, traced.unit, np.full(len(traced), ANY_VARIATION), values[has_exposure])


def as_compared(contract: Contract) -> Contract:
    """Return the flag file for the rules that compare with control.

    If a release has no live state, its candidate should have no users. Any users that it has are guarded as in a test.
    """
    return replace(contract, states=()) if contract.live_since == MAX_TIME else contract


def states_at(contract: Contract, time: Integers) -> DictionaryColumn:
    """Return the state at each time: None before the first, and always `ab` for a flag without states."""
    names = [None if contract.states else "ab", *(state for state, _ in contract.states)]
    return DictionaryColumn(np.searchsorted([since for _, since in contract.states], time, side="right"), names)


def _observe_exposures(
    contract: Contract, metric: Metric | RatioMetric, events: pa.Table, segment_of: Callable[[pa.Table], Integers | int]
) -> EventArrays:
    """Return the exposures among a flag's events, labelled with their segment or with why they are outside the test."""
    is_exposure = _equals(events["kind"], "exposure")
    if not is_exposure.any():
        return EventArrays.empty()

    rows = observe_rows(contract, events)
    is_exposure &= rows.variation >= 0
    if metric.unit:
        owners = id_lookup(events["attributes"], metric.unit)
        is_exposure &= np.asarray(owners.is_valid())
        rows.unit = truncate_unit_hashes(hash_texts(owners))
    if any(part.table and part.table.traces_of for part in metric.parts):
        rows.key = hash_texts(events["trace_id"])
    rows.request_code = request_codes(named_requests(hash_texts(events["user_request_id"])))
    if any(map(checks_requests, metric.parts)):
        rows.rank[:] = trace_codes(hash_texts(events["trace_id"]))
    if any(part.needs_requests for part in metric.parts):
        rows = observe_attempts(rows, events)

    state = states_at(contract, rows.time)
    has_other_unit = DictionaryColumn.encode(events["assignment_unit"]).where(
        lambda name: is_other_unit(contract, name)
    )

    # Later labels take precedence.
    rows.label[:] = segment_of(events)
    rows.label[state.where(lambda name: name not in RANDOMISED_STATES) | has_other_unit] = UNTESTED
    rows.label[is_excluded(contract, events)] = EXCLUDED
    rows.label[state.where(lambda name: name == "offline")] = OFFLINE
    return rows.at(is_exposure)


def _observe_readings(contract: Contract, metric: Metric | RatioMetric, events: pa.Table) -> EventArrays:
    """Return the readings of each part of a metric, labelled with the index of the part."""
    readings = [EventArrays.empty()]
    for index, part in enumerate(metric.parts):
        if part.table or (part.unit and _has_flag(events)):
            continue  # this part reads another source

        name_column = "guardrail" if part.reads == "guardrail" else "event"
        is_read = _equals(events["kind"], part.reads) & DictionaryColumn.encode(events[name_column]).where(
            part.events.__contains__
        )
        if is_read.any():
            part_events = events if is_read.all() else events.filter(pa.array(is_read))
            readings.append(_observe_part(contract, part, part_events, label=index))
    return concatenate(readings)


def _observe_part(contract: Contract, part: Metric, events: pa.Table, label: int) -> EventArrays:
    """Return the readings of a metric, or of one part of a ratio, with the columns that deduplication needs."""
    has_flag = _has_flag(events)
    rows = observe_rows(contract, events)
    rows.value = _read_values(part, events)
    rows.label[:] = label

    # Adding `has_flag` keeps an event with a flag from being a duplicate of an event without a flag.
    rows.key = hash_rows(rows.unit, hash_copies(events) + has_flag)
    rows.checksum = read_checksums(events)
    rows.subject = hash_subjects(events["event_id"], hash_rows(rows.unit) + has_flag)
    rows.version = rank_versions(read_marker(events, VERSION_MARKER))
    if rows.version.any():
        rows.subject[has_own_time(partial(read_marker, events))] = 0

    if part.needs_requests:
        rows = observe_steps(part, rows, events)
    if has_flag:
        return rows.at(rows.variation >= 0)

    rows.rank = read_positions(events)
    rows.request_code = read_request_codes(events)
    if not rows.version.any():
        return rows

    rows.subject[_is_unmarked_retry(events)] = 0
    return _rank_latest_version_first(rows, events)


def _is_unmarked_retry(events: pa.Table) -> Booleans:
    """Return which outcomes keep their own time although they lack `MOVED_MARKER`, which explains why."""
    has_declared_id = is_set(pc.invert(pc.match_substring_regex(events["event_id"].cast(pa.string()), CONTENT_SUFFIX)))
    version = read_marker(events, VERSION_MARKER)
    is_dated_earlier = to_microseconds(events["event_time"]) + ALLOWED_EARLINESS <= version
    return np.asarray(has_declared_id & is_dated_earlier & (version <= MAX_TIME))


def _rank_latest_version_first(rows: EventArrays, events: pa.Table) -> EventArrays:
    """Prepare relayed events without a flag so that deduplication keeps only the latest version of each event.

    For example, a database row is inserted with the rating 2, updated to 5, and deleted. All three changes get the same
    key. The deletion wins and has the value `IGNORED`, so no rating counts.
    """
    sequence = map_lookup(events["values"], SEQUENCE_MARKER)
    is_row_change = np.asarray(sequence.is_valid())
    is_deleted = np.asarray(map_lookup(events["values"], DELETED_MARKER).is_valid())

    versions = replace(
        rows,
        unit=np.where(is_deleted, ALWAYS_SAMPLED_UNIT, rows.unit),
        value=np.where(is_deleted, IGNORED, rows.value),
        # The key of a database row omits the unit, because an update may move the row to another unit.
        key=np.where(is_row_change, hash_texts(events["event_id"]), rows.key),
        rank=np.where(is_row_change, _integers(sequence), rows.rank),
    )

    # A change also replaces any copy that came without a version. Such a copy has the key that includes the unit.
    tombstones = replace(rows, value=np.full(len(rows), IGNORED)).at(is_row_change)

    # Row IDs are unique only within a database table, so the key includes the table. Version 0.4.0 relayed rows without
    # their table, so each change also replaces any copy whose key lacks the table.
    table = _integers(map_lookup(events["values"], TABLE_MARKER))
    without_table = replace(versions, value=np.full(len(rows), IGNORED)).at(table != 0)
    versions = replace(versions, key=versions.key ^ table)
    return concatenate([versions, tombstones, without_table])


def _read_values(metric: Metric, events: pa.Table) -> Floats:
    """Return the number that each event contributes to a metric, or `IGNORED`, or `UNREADABLE_VALUE`."""
    named = NamedEvents(events, for_one_metric=True)
    values: Floats = named.readings(metric).to_numpy(zero_copy_only=False)
    # In a readout, an event that fails the conditions adds 0 to a count. A rule must not see a new unit in it.
    is_ignored = np.isnan(values) | ~named.meets_conditions(metric)
    values = np.where(is_ignored, IGNORED, values)
    if metric.field is not None and metric.missing is not None:
        values = np.where(named.is_unreadable(metric), UNREADABLE_VALUE, values)
    return values


def _has_flag(events: pa.Table) -> bool:
    """Return whether a table holds a flag's events, rather than rows of `unit_events`."""
    return "variation" in events.column_names


def _equals(column: pa.ChunkedArray, expected: str | None) -> Booleans:
    return DictionaryColumn.encode(column).where(lambda text: text == expected)


def _integers(column: pa.ChunkedArray | pa.Array) -> Integers:
    return np.asarray(column.fill_null(0), np.int64)
