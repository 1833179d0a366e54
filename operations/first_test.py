"""Sizes the test of a flag that has not run yet, from the requests without a variation that ran control's model.

Those requests are written to a temporary lake as control's. So each metric is measured exactly as in a test.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec
import pyarrow as pa

from contracts.durations import Instant
from contracts.events import UNASSIGNED_EVENT
from contracts.flags import Contract, ContractBook
from contracts.wire.columns import Kind
from operations.importing.destinations import EventBatches, LocalLake
from pipeline.join.stored_values import to_records
from readout.decide.plan import PlanningInputs
from readout.observe.rehearsal import length_of_rehearsal, rehearse
from runtime.settings import Settings
from sinks.formats.anonymous_units import IS_ANONYMOUS_SQL
from sinks.storage.temporary import process_directory
from unit_metrics.lake.connection import translated_errors
from unit_metrics.tasks.engine import LocalEngine
from unit_metrics.views import connect

_MAX_EVENTS: Final = 100_000
"""Beyond about this many events, a sample of the units is measured."""

_ENDINGS: Final = ("failed", "cancelled", "fallbackUsed")

_EVENTS: Final = f"""
    -- A row is an event without a flag, of a unit that has had control's model.
    WITH events AS (
        SELECT *, event = $request AND regexp_full_match(coalesce(attributes['modelRoute'], ''), $model) AS is_control
        FROM source.unit_records
        WHERE event_time >= make_timestamptz($since) AND NOT {IS_ANONYMOUS_SQL}
    ),
    of_units AS (FROM events WHERE unit_id IN (SELECT unit_id FROM events WHERE is_control))
    SELECT
        kind, event, event_id, event_time, unit_id, "values", attributes, user_request_id, guardrail, severity,
        confirmed, is_control, one_in
    FROM of_units, (SELECT count(*) // $max_events + 1 AS one_in FROM of_units)
    WHERE hash(unit_id) % one_in::UBIGINT = 0
"""  # noqa: S608 - our own constant


def rehearse_unassigned(settings: Settings, contract: Contract, now: Instant) -> PlanningInputs | None:
    """Return the figures for a flag file in `settings.flags`; None without such requests. Raises LakeError."""
    events = _read_events(settings.lake, contract, since=now - length_of_rehearsal(contract) - contract.history_us)
    if not len(events):
        return None

    with TemporaryDirectory(dir=process_directory()) as lake:
        writer = LocalLake(settings.model_copy(update={"lake": lake}))
        writer.write(_as_batches(events, contract), ContractBook([contract]), reject=lambda _row: None)
        figures = rehearse(lake, contract, LocalEngine)
    if figures is None:
        return None

    one_in = events["one_in"][0].as_py()
    units_a_day = figures.units_a_day and figures.units_a_day * one_in
    source = "the requests without a variation on control's model"
    if not _control_model(contract):
        source = "all requests without a variation, of any feature, since the flag names no model"
    return replace(figures, units_a_day=units_a_day, rehearsed_on=source)


def _control_model(contract: Contract) -> str | None:
    return contract.variations[contract.control or ""].model_pattern


def _read_events(lake: str, contract: Contract, since: Instant) -> pa.Table:
    parameters = {
        "request": UNASSIGNED_EVENT,
        "model": _control_model(contract) or ".*",
        "since": since,
        "max_events": _MAX_EVENTS,
    }
    with closing(connect(lake, flag_views=False, records_since=since)) as connection, translated_errors(lake):
        return connection.sql(_EVENTS, params=parameters).to_arrow_table().combine_chunks()


def _as_batches(events: pa.Table, contract: Contract) -> EventBatches:
    by_kind = defaultdict[Kind, list[dict[str, Any]]](list)
    kinds, are_control = (events[name].to_pylist() for name in ("kind", "is_control"))
    for kind, is_control, record in zip(kinds, are_control, to_records(events), strict=True):
        for own_kind, event in _as_control(record, contract) if is_control else [(kind, record)]:
            row = {"file": "", "line": 0, "unit_id": event["unitId"], "value": msgspec.json.encode(event)}
            by_kind[own_kind].append(row)
    return [(kind, pa.RecordBatch.from_pylist(rows)) for kind, rows in by_kind.items()]


def _as_control(request: dict[str, Any], contract: Contract) -> Iterator[tuple[Kind, dict[str, Any]]]:
    """Yield the exposure and the call outcome that a request would have had under the flag."""
    endings = {name: bool(request.pop(name, False)) for name in _ENDINGS}
    call = request | {"event": contract.call_event, "flagKey": contract.flag_key, "variation": contract.control}
    shared = ("flagKey", "variation", "unitId", "timestamp", "eventId", "userRequestId", "attributes")
    exposure = {name: call[name] for name in shared if name in call}

    yield "exposure", exposure | endings | {"event": "answered", "assignmentUnit": contract.unit or "user"}
    yield "outcome", call
