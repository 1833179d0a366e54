"""Keeps the audit from reporting rows as wrong only because an earlier version of the pipeline wrote them.

If a stored value is what that version computed, the audit's expected value is changed to match it.
"""

import math
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from itertools import chain
from typing import Any

from contracts.fates import MARKS, MARKS_OF_ALL_RELEASES
from contracts.flags import Contract, Metric
from contracts.metrics.request_fields import CALL_FIELDS
from contracts.wire.spellings import call_field, canonical_field
from operations.audit.events import AuditedEvent
from operations.audit.packed_rows import RowList
from operations.audit.rows import ROUNDING, TableRow, aggregate, are_equal_metrics, fact_key, fact_metrics, position


def allow_drift(
    facts: Sequence[TableRow], events: RowList, stored: Sequence[TableRow], contracts: Mapping[str, Contract]
) -> None:
    """Add the mark `route_drift` to each expected fact whose stored fact got it from an earlier release.

    Releases before 0.2.0 also set the mark for any other spelling of the planned model, and up to 0.9.0 for its file.
    """
    stored_with_drift = {fact_key(row) for row in stored if "route_drift" in row["flags"]}
    for fact in facts:
        if fact_key(fact) not in stored_with_drift:
            continue
        planned_model = contracts[fact["contract_version"]].variations[fact["variation"]].model_route
        window = (fact["variation"], fact["window_start"])
        reported_models = {row["model_route"] for row in events if (row["variation"], row["window_start"]) == window}
        if planned_model is not None and reported_models - {None, planned_model}:
            fact["flags"] = sorted({*fact["flags"], "route_drift"}, key=MARKS.index)
            fact["clean"] = False


def allow_wrong_state(facts: Sequence[TableRow], stored: Sequence[TableRow], contracts: Mapping[str, Contract]) -> None:
    """Add the mark `wrong_state` to each expected fact whose stored fact got it from a release up to 0.6.0.

    Those releases also marked control while the experiment was offline, and gave it no state before the first state.
    """
    stored_with_mark = {fact_key(row) for row in stored if "wrong_state" in row["flags"]}
    for fact in facts:
        if fact["state"] == "offline" and fact_key(fact) in stored_with_mark:
            fact["state"] = contracts[fact["contract_version"]].state_at(fact["window_start"])
            fact["flags"] = sorted({*fact["flags"], "wrong_state"}, key=MARKS.index)
            fact["clean"] = False


def allow_missing_marks(facts: Sequence[TableRow], stored: Sequence[TableRow]) -> None:
    """Remove from each expected fact the newer marks that its stored fact lacks, since an earlier release set none."""
    stored_marks = {fact_key(row): row["flags"] for row in stored}
    for fact in facts:
        possible = {*MARKS_OF_ALL_RELEASES, *stored_marks.get(fact_key(fact), ())}
        fact["flags"] = [mark for mark in fact["flags"] if mark in possible]
        fact["clean"] = not fact["flags"]


def allow_metrics(
    facts: Sequence[TableRow],
    events: RowList,
    stored: Sequence[TableRow],
    contracts: Mapping[str, Contract],
    releases: Mapping[int, str],
) -> None:
    """Change the expected metrics of each fact to the stored values, if an earlier release computed those.

    `releases` has the release that wrote a checkpoint, if that is known.
    """
    stored_metrics = {fact_key(row): row["metrics"] for row in stored}
    for fact in facts:
        stored_values = stored_metrics.get(fact_key(fact))
        if stored_values is None or stored_values == fact["metrics"]:
            continue

        contract = contracts[fact["contract_version"]]
        legacy = fact | {"metrics": fact_metrics(*_joined_events(fact, events, _as_event), contract)}
        is_corrected = not are_equal_metrics(fact["metrics"], legacy["metrics"])
        if is_corrected and not _may_ignore_versions(releases.get(fact["checkpoint"], "")):
            continue

        for allow in _allow_exact_names, _allow_order, _allow_pairing, _allow_steps, _allow_shares:
            allow(legacy, events, stored_values, contract)
        if are_equal_metrics(stored_values, legacy["metrics"]):
            fact["metrics"] = legacy["metrics"]


def _may_ignore_versions(release: str) -> bool:
    """Return whether a release is unknown or before 0.13.0. Those measured the joined outcomes, without corrections."""
    return [*map(int, re.findall(r"\d+", release))] < [0, 13]


def _joined_events(
    fact: TableRow, events: RowList, convert: Callable[[TableRow], AuditedEvent]
) -> tuple[list[AuditedEvent], list[AuditedEvent]]:
    """Return a fact's exposures, and its outcomes that name its variation."""
    window = (fact["variation"], fact["window_start"])
    rows = [row for row in events if (row["fact_variation"], row["window_start"]) == window]
    exposures = [convert(row) for row in rows if row["kind"] == "exposure"]
    outcomes = [convert(row) for row in rows if row["kind"] == "outcome" and not row["mismatched"]]
    return exposures, outcomes


def _as_event(row: TableRow) -> AuditedEvent:
    columns = {field.name: row[field.name] for field in fields(AuditedEvent) if field.name in row}
    return AuditedEvent(**columns, value=b"")


def _allow_pairing(fact: TableRow, events: RowList, stored_values: Mapping[str, float], contract: Contract) -> None:
    """Change expected metrics to the stored values, if 0.14.0 computed those. It ignored an outcome's request ID."""
    exposures, outcomes = _joined_events(fact, events, _as_event)
    if any(outcome.user_request_id for outcome in outcomes):
        by_time = fact_metrics(exposures, [replace(outcome, user_request_id=None) for outcome in outcomes], contract)
        if are_equal_metrics(stored_values, by_time):
            fact["metrics"] = by_time


def _allow_order(fact: TableRow, events: RowList, stored_values: Mapping[str, float], contract: Contract) -> None:
    """Change expected `first` and `last` metrics to the stored value, if a release before 0.3.0 computed that.

    Those releases ordered simultaneous outcomes by their bytes.
    """
    for metric in contract.fact_metrics:
        stored_value = stored_values.get(metric.name)
        if metric.aggregate not in {"first", "last"} or stored_value == fact["metrics"].get(metric.name):
            continue
        values = [row["values"][metric.field] for row in _outcomes(metric, fact, events)]
        if not values:
            continue

        legacy_value = values[0] if metric.aggregate == "first" else values[-1]
        if metric.kind == "proportion":
            legacy_value = min(max(legacy_value, 0), 1)
        if stored_value == legacy_value:
            fact["metrics"][metric.name] = stored_value


def allow_numbers(unit_rows: Mapping[str, Any]) -> None:
    """Remove from a unit's expected attributes the numeric strings, such as "1.10", that its stored rows lack.

    Releases before 0.4.0 stored such a field only as a number, and not also as an attribute.
    """
    events_with_numeric_text = {
        (event.topic, event.offset): event
        for event in unit_rows["records"]
        # A numeric string is both an attribute and a value.
        if event.attributes and not event.attributes.keys().isdisjoint(event.values)
    }
    if not events_with_numeric_text:
        return
    for row in chain(unit_rows["events"], unit_rows["unjoined"]):
        if event := events_with_numeric_text.get(position(row)):
            unstored_names = event.values.keys() - (row["attributes"] or {}).keys()
            event.attributes = {name: text for name, text in event.attributes.items() if name not in unstored_names}


def _allow_shares(fact: TableRow, events: RowList, stored_values: Mapping[str, float], contract: Contract) -> None:
    """Change expected per-call proportions to the stored value, if a release before 0.4.0 computed that.

    Those releases limited only the mean to the range 0 to 1, and not each value. So a -1 cancelled a 1.
    """
    for metric in contract.fact_metrics:
        if not (metric.per_call and metric.kind == "proportion" and metric.name in stored_values):
            continue
        outcomes = _outcomes(metric, fact, events)
        values = [row["values"][metric.field] for row in outcomes if _is_counted(metric, row)]
        if not values:
            continue
        legacy_value = min(max(sum(values) / len(values), 0), 1)
        if abs(stored_values[metric.name] - legacy_value) < ROUNDING:
            fact["metrics"][metric.name] = stored_values[metric.name]


def allow_ignored_request_ids(unit_rows: Mapping[str, Any]) -> None:
    """Remove `userRequestId` from a unit's events if their stored rows lack it.

    Releases before 0.8.0 ignored it, and releases up to 0.13.0 kept it only in exposures.
    """
    with_id = {(event.topic, event.offset): event for event in unit_rows["records"] if event.user_request_id}
    for row in chain(unit_rows["events"], unit_rows["unjoined"]) if with_id else ():
        if row["user_request_id"] is None and (event := with_id.get(position(row))):
            event.user_request_id = None


def allow_ignored_numbers(unit_rows: Mapping[str, Any]) -> None:
    """Give an outcome its stored ID or time, if it has that field as a number such as `"event_id": 7`.

    Releases before lake format 8 read such a number only as a value.
    """
    columns = {"eventId": "event_id", "timestamp": "event_time"}
    names = {name for event in unit_rows["records"] for name in event.values}
    column_of = {name: columns[field] for name in names if (field := canonical_field("outcome", name)) in columns}
    if not column_of:
        return
    events = {(event.topic, event.offset): event for event in unit_rows["records"]}
    for row in chain(unit_rows["segments"], unit_rows["events"], unit_rows["unjoined"]):
        if event := events.get(position(row)):
            for name in column_of.keys() & event.values.keys():
                setattr(event, column_of[name], row[column_of[name]])


def allow_plain_numeric_ids(unit_rows: Mapping[str, Any]) -> None:
    """Give an event its stored ID, if that is a number which the record has in any spelling of `eventId`.

    Releases up to 0.10.0 took 0 for an ID, and added no hash to `"event_id": 7`.
    """
    events = {(event.topic, event.offset): event for event in unit_rows["records"]}
    for row in chain(unit_rows["segments"], unit_rows["events"], unit_rows["unjoined"]):
        event = events.get(position(row))
        if event and row["event_id"] not in {None, event.event_id}:
            sent_number = rf'(?i)event[_-]*id"\s*:\s*{re.escape(row["event_id"])}\b'
            if re.search(sent_number.encode(), event.value):
                event.event_id = row["event_id"]


def allow_plain_checksums(unit_rows: Mapping[str, Any]) -> None:
    """Give an event its stored checksum, if that is the CRC-32 of its bytes, or if its row has none.

    In releases up to 0.14.0, the checksum of an event without an ID and a timestamp did not depend on its position.
    """
    without_id = {(event.topic, event.offset): event for event in unit_rows["records"] if event.event_id is None}
    for row in chain(unit_rows["segments"], unit_rows["events"], unit_rows["unjoined"]) if without_id else ():
        if event := without_id.get(position(row)):
            plain = int.from_bytes(zlib.crc32(event.value).to_bytes(4), signed=True)
            if row["checksum"] in {plain, None}:
                event.checksum = plain


def _allow_exact_names(fact: TableRow, events: RowList, stored_values: Mapping[str, float], contract: Contract) -> None:
    """Change expected metrics to the stored values, if a release before lake format 8 computed those.

    Those releases read another spelling of a call field, such as `latency_ms`, as a custom field.
    """
    contract = replace(contract, fact_metrics=tuple(map(_reading_custom_names, contract.fact_metrics)))
    legacy_values = fact_metrics(*_joined_events(fact, events, _with_custom_names), contract)
    for name in [*fact["metrics"]]:
        stored_value = stored_values.get(name)
        if stored_value is None and name not in legacy_values:
            del fact["metrics"][name]
        elif stored_value is not None and math.isclose(stored_value, legacy_values.get(name, math.nan)):
            fact["metrics"][name] = stored_value


def _as_custom(name: str) -> str:
    """Return a name that is no spelling of a call field, unless it is the standard name."""
    return f"custom.{name}" if call_field(name) and name not in CALL_FIELDS else name


def _with_custom_names(row: TableRow) -> AuditedEvent:
    return _as_event(row | {"values": {_as_custom(name): number for name, number in row["values"].items()}})


def _reading_custom_names(metric: Metric) -> Metric:
    field = metric.field and _as_custom(metric.field)
    conditions = tuple(replace(condition, field=_as_custom(condition.field)) for condition in metric.where)
    return replace(metric, field=field, where=conditions, step_rule=metric.step_rule if field == metric.field else None)


def _allow_steps(fact: TableRow, events: RowList, stored_values: Mapping[str, float], contract: Contract) -> None:
    """Change expected metrics of requests to the stored value, if a release before 0.8.0 computed that.

    Those releases read each step of a request as it is. They cannot have written a fact whose events have request IDs.
    """
    if any(row["user_request_id"] for row in events if row["window_start"] == fact["window_start"]):
        return
    for metric in contract.fact_metrics:
        if not (metric.step_rule and metric.name in stored_values):
            continue
        steps = [row for row in _outcomes(metric, fact, events) if _is_counted(metric, row)]
        steps.sort(key=lambda row: (row["event_time"], row["checksum"]))
        values = [row["values"][metric.field] for row in steps]
        if values and math.isclose(stored_values[metric.name], aggregate(metric, values), rel_tol=ROUNDING):
            fact["metrics"][metric.name] = stored_values[metric.name]


def _outcomes(metric: Metric, fact: TableRow, events: RowList) -> Iterator[TableRow]:
    """Yield the fact's outcomes that have the metric's field, up to the end of the metric's window."""
    window_end = fact["window_start"] + metric.window_us
    for row in events:
        is_in_fact = row["variation"] == fact["variation"] and row["window_start"] == fact["window_start"]
        if not is_in_fact or row["kind"] != "outcome" or row["mismatched"]:
            continue
        if row["event"] == metric.event and metric.field in row["values"] and row["event_time"] < window_end:
            yield row


def _is_counted(metric: Metric, outcome: TableRow) -> bool:
    """Return whether an outcome meets the metric's `after` and `where`."""
    is_old_enough = outcome["event_time"] - outcome["window_start"] >= metric.min_event_age
    return is_old_enough and all(
        condition.holds(outcome["attributes"], outcome["values"]) for condition in metric.where
    )
