"""Keeps the audit from reporting rows as wrong only because an earlier version of the pipeline wrote them.

If a stored value is what that version computed, the audit's expected value is changed to match it.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

from contracts.fates import MARKS
from contracts.flags import Contract, Metric
from operations.audit.packed_rows import RowList
from operations.audit.rows import ROUNDING, TableRow, fact_key, position


def allow_drift(
    facts: Sequence[TableRow], events: RowList, stored: Sequence[TableRow], contracts: Mapping[str, Contract]
) -> None:
    """Expect `route_drift` where a release before 0.2.0 set it for another spelling of the planned model."""
    marked = {fact_key(row) for row in stored if "route_drift" in row["flags"]}
    for fact in facts:
        if fact_key(fact) not in marked:
            continue
        planned = contracts[fact["contract_version"]].variations[fact["variation"]].model_route
        window = (fact["variation"], fact["window_start"])
        reported = {row["model_route"] for row in events if (row["variation"], row["window_start"]) == window}
        if planned is not None and reported - {None, planned}:
            fact["flags"] = sorted({*fact["flags"], "route_drift"}, key=MARKS.index)
            fact["clean"] = False


def allow_order(
    facts: Sequence[TableRow], events: RowList, stored: Sequence[TableRow], contracts: Mapping[str, Contract]
) -> None:
    """Expect the `first` or `last` value of releases before 0.3.0, which ordered simultaneous outcomes by bytes."""
    stored_metrics = {fact_key(row): row["metrics"] for row in stored}
    for fact in facts:
        stored_values = stored_metrics.get(fact_key(fact))
        if stored_values is None or stored_values == fact["metrics"]:
            continue
        for metric in contracts[fact["contract_version"]].fact_metrics:
            if metric.aggregate not in {"first", "last"} or stored_values.get(metric.name) == fact["metrics"].get(
                metric.name
            ):
                continue
            values = [row["values"][metric.field] for row in _outcomes(metric, fact, events)]
            if values:
                legacy_value = values[0] if metric.aggregate == "first" else values[-1]
                if stored_values.get(metric.name) == (
                    min(max(legacy_value, 0), 1) if metric.kind == "proportion" else legacy_value
                ):
                    fact["metrics"][metric.name] = stored_values[metric.name]


def allow_numbers(unit_rows: Mapping[str, Any]) -> None:
    """Accept that a field with a numeric string, such as "1.10", is missing from an event's stored attributes.

    Versions before 0.4.0 stored such a field only as a number.
    """
    spelled = {
        (event.topic, event.offset): event
        for event in unit_rows["records"]
        if event.attributes and not event.attributes.keys().isdisjoint(event.values)
    }
    for row in chain(unit_rows["events"], unit_rows["unjoined"]) if spelled else ():
        if event := spelled.get(position(row)):
            lost = event.values.keys() - (row["attributes"] or {}).keys()
            event.attributes = {name: text for name, text in event.attributes.items() if name not in lost}


def allow_shares(
    facts: Sequence[TableRow], events: RowList, stored: Sequence[TableRow], contracts: Mapping[str, Contract]
) -> None:
    """Accept a per-call proportion as releases before 0.4.0 computed it, where a value of -1 cancelled a 1."""
    stored_metrics = {fact_key(row): row["metrics"] for row in stored}
    for fact in facts:
        stored_values = stored_metrics.get(fact_key(fact)) or {}
        for metric in contracts[fact["contract_version"]].fact_metrics if stored_values != fact["metrics"] else ():
            if not (metric.per_call and metric.kind == "proportion" and metric.name in stored_values):
                continue
            outcomes = _outcomes(metric, fact, events)
            values = [row["values"][metric.field] for row in outcomes if _is_counted(metric, row)]
            if values and abs(stored_values[metric.name] - min(max(sum(values) / len(values), 0), 1)) < ROUNDING:
                fact["metrics"][metric.name] = stored_values[metric.name]


def _outcomes(metric: Metric, fact: TableRow, events: RowList) -> Iterator[TableRow]:
    """Yield the fact's outcomes that have the metric's field, up to the end of the metric's window."""
    window = (fact["variation"], fact["window_start"], "outcome")
    for row in events:
        is_of_fact = (row["variation"], row["window_start"], row["kind"]) == window and not row["mismatched"]
        has_field = is_of_fact and row["event"] == metric.event and metric.field in row["values"]
        if has_field and row["event_time"] < fact["window_start"] + metric.window_us:
            yield row


def _is_counted(metric: Metric, outcome: TableRow) -> bool:
    """Return whether an outcome meets the metric's `after` and `where`."""
    is_old_enough = outcome["event_time"] - outcome["window_start"] >= metric.min_event_age
    return is_old_enough and all(
        condition.holds(outcome["attributes"], outcome["values"]) for condition in metric.where
    )
