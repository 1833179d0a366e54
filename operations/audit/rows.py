"""The rows of the lake's tables that events become, in plain Python."""

import json
import math
from collections.abc import Mapping, Sequence
from operator import attrgetter, itemgetter
from sys import intern
from typing import Any, Final, assert_never

from contracts.dead_letters import REPLAYED_HEADER
from contracts.durations import Duration, Instant
from contracts.events import CALL_KEYS
from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from contracts.flags import Contract, Metric
from contracts.records import strip_registry_framing
from contracts.times import parse_time
from contracts.wire.markers import CALLS_FIELD, CORRECTED_MARKER, UNREADABLE_PREFIX, VERSION_MARKER
from contracts.wire.route_settings import read_settings, step_models
from contracts.wire.spellings import find_number
from operations.audit.events import AuditedEvent
from operations.audit.steps import find_steps, values_by_request

TableRow = dict[str, Any]
"""A row of a table of the lake, by column."""

ROUNDING: Final = 1e-9  # sums in another order differ in their last digits

fact_key: Final = itemgetter("flag_key", "unit_id", "variation", "window_start")


def position(row: TableRow) -> tuple[str, int]:
    """Return the topic and offset of an event's row."""
    return intern(row["topic"]), row["offset"]


def are_equal_metrics(stored: Mapping[str, float], expected: Mapping[str, float]) -> bool:
    """Return whether the metrics of two facts differ by no more than rounding errors."""
    return stored.keys() == expected.keys() and all(
        math.isclose(stored[name], expected[name], rel_tol=ROUNDING, abs_tol=ROUNDING) for name in stored
    )


_COPIED_COLUMNS: Final = (
    *("flag_key", "unit_id", "kind", "topic", "offset", "event", "event_time", "variation"),
    *("model_route", "prompt_version", "retrieval_profile", "fallback_used", "failed"),
    *("guardrail", "severity", "confirmed", "contract_version"),
    *("event_id", "checksum", "assignment_unit", "cancelled", "trace_id", "settings", "user_request_id"),
    *("error_type", "listed_calls"),
)
_copied_cells: Final = attrgetter(*_COPIED_COLUMNS)


def joined_row(event: AuditedEvent, opener: AuditedEvent, partition: int, contract: Contract) -> TableRow:
    """Return an event's row in the table `events`.

    `opener` is the exposure that opened the fact window, and `contract` is the version that applies to `event`.
    """
    return {
        **_event_columns(event),
        "attributes": _kept_attributes(event, contract),
        "fact_variation": opener.variation,
        "window_start": opener.event_time,
        "mismatched": event.variation != opener.variation,
        "partition": partition,
    }


def unjoined_row(event: AuditedEvent, reason: str, partition: int, contract: Contract) -> TableRow:
    """Return the row of the table unjoined for an event that belongs to no fact."""
    return {
        **_event_columns(event),
        "attributes": dict(event.attributes or {}),
        "value": (strip_registry_framing(event.value) or event.value).decode(),
        "reason": reason,
        "is_dead_letter": _is_dead_letter(event, reason, contract),
        "partition": partition,
    }


def is_rewritten_record(value: str, row: TableRow) -> bool:
    """Return whether a text is the record of an unjoined row, as workers write it to leave out ignored text."""
    try:
        fields = json.loads(value)
        is_same_time = parse_time(fields["timestamp"]) == row["event_time"]
    except ValueError, TypeError, KeyError:
        return False
    names = {
        "event": "event",
        "eventId": "event_id",
        "flagKey": "flag_key",
        "unitId": "unit_id",
        "variation": "variation",
    }
    numbers = {name: number for name, number in fields.items() if isinstance(number, float)}
    has_same_names = all(fields.get(name) == row[column] for name, column in names.items())
    return is_same_time and has_same_names and numbers.items() <= dict(row["values"] or {}).items()


def has_unknown_call_key(value: bytes) -> bool:
    """Return whether a record's listed calls have an unknown key. Workers up to 0.17.0 have ignored such a list."""
    try:
        calls = json.loads(strip_registry_framing(value) or value)[CALLS_FIELD]
        return any(call.keys() - CALL_KEYS for call in calls)
    except ValueError, KeyError:
        return False


def fact_row(
    counted: Sequence[AuditedEvent], measured: Sequence[AuditedEvent], contract: Contract, *, crosses: bool
) -> TableRow:
    """Return the row of the table facts for a window, from the events that count in it, in order.

    The first exposure opened the window. It supplies the variation, route, attributes and contract version.
    `measured` has the outcomes after corrections. Partition and checkpoint are left out.
    """
    exposures = [event for event in counted if event.kind == "exposure"]
    outcomes = [event for event in counted if event.kind == "outcome"]
    opener = exposures[0]
    state = _state_at(opener.event_time, contract)
    is_waiting = bool(contract.states) and state in {None, "offline"}
    is_retired = opener.variation in (contract.flag.retired or contract.variations)
    is_candidate = opener.variation in contract.candidates
    marks = {
        "fallback_contaminated": any(event.fallback_used for event in exposures),
        "variation_mismatch": any(event.variation != opener.variation for event in counted),
        "route_drift": any(_drifts(event, contract) for event in exposures),
        "crossover": crosses,
        "assignment_unit_mismatch": any(_is_other_unit(event, contract) for event in exposures),
        "excluded_unit": any(_is_excluded(event, contract) for event in exposures),
        "wrong_state": (is_waiting and is_candidate) or (state == "cleanup" and is_retired),
    }
    return {
        "flag_key": opener.flag_key,
        "experiment_key": contract.experiment_key,
        "unit_id": opener.unit_id,
        "assignment_unit": opener.assignment_unit,
        "variation": opener.variation,
        "state": "offline" if is_waiting and not is_candidate else state,
        "window_start": opener.event_time,
        "window_end": opener.event_time + contract.window_us,
        "last_exposure_at": exposures[-1].event_time,
        "exposures": len(exposures),
        "fallbacks": sum(event.fallback_used is True for event in exposures),
        "failures": sum(event.failed is True for event in exposures),
        "model_route": opener.model_route or "",
        "prompt_version": opener.prompt_version or "",
        "retrieval_profile": opener.retrieval_profile or "",
        "outcomes": len(outcomes),
        "guardrails": len(counted) - len(exposures) - len(outcomes),
        "metrics": fact_metrics(
            exposures, [event for event in measured if event.variation == opener.variation], contract
        ),
        "flags": [mark for mark, applies in marks.items() if applies],
        "clean": not any(marks.values()),
        "attributes": _kept_attributes(opener, contract),
        "contract_version": opener.contract_version,
    }


def _event_columns(event: AuditedEvent) -> TableRow:
    """Return the columns that the tables `events` and `unjoined` both copy from an event."""
    return {
        **dict(zip(_COPIED_COLUMNS, _copied_cells(event), strict=True)),
        "values": dict(event.values),
        "segments": None if event.segments is None else list(event.segments),
    }


def _kept_attributes(event: AuditedEvent, contract: Contract) -> dict[str, str]:
    """Return the attributes of an event that the lake stores.

    These are the attributes that the flag file lists, or all if it has no list. Outcomes and guardrails also keep the
    fields that conditions name, and a tool's outcome keeps its name and error.
    """
    attributes = event.attributes or {}
    if contract.attributes is None:
        return dict(attributes)
    kept_names = {*contract.attributes, *(contract.named_fields if event.kind != "exposure" else ())}
    if (event.kind, event.event) == ("outcome", "ai_tool_call"):
        kept_names |= {"tool", "errorType"}
    return {name: text for name, text in attributes.items() if name in kept_names}


def _state_at(instant: Instant, contract: Contract) -> str | None:
    """Return the state of the experiment at a time, None before the first."""
    begun = [state for state, since in contract.states if since <= instant]
    return begun[-1] if begun else None


def _drifts(exposure: AuditedEvent, contract: Contract) -> bool:
    """Return whether a call ran another route than its variation's. Fallbacks and unanswered calls never drift."""
    if exposure.fallback_used or exposure.failed or exposure.cancelled:
        return False
    models = (exposure.model_route, *step_models(exposure.settings))
    route = contract.variations[exposure.variation]
    if any(model and not route.accepts_model(model) for model in models):
        return True
    if any(route.settings.get(name, value) != value for name, value in read_settings(exposure.settings).items()):
        return True
    # Two distinct values mean that both sides name a value, and that they differ.
    prompts = {route.prompt_version, exposure.prompt_version} - {None}
    profiles = {route.retrieval_profile, exposure.retrieval_profile} - {None}
    return len(prompts) > 1 or len(profiles) > 1


def _is_other_unit(exposure: AuditedEvent, contract: Contract) -> bool:
    """Return whether the exposure's assignment unit differs from the flag file's.

    `userId`, `user_id` and `user` count as equal.
    """
    unit_names = {exposure.assignment_unit, contract.assignment_unit} - {None}
    normalized = {str(name).removesuffix("_id").removesuffix("Id").lower() for name in unit_names}
    return len(normalized) > 1


def _is_excluded(exposure: AuditedEvent, contract: Contract) -> bool:
    """Return whether the exposure matches an exclusion, or has a list of segments that lacks the eligible segment."""
    segments = exposure.segments or ()
    attributes = exposure.attributes or {}
    if any(attributes.get(excluded.attribute) == excluded.value for excluded in contract.excluded_values):
        return True
    if exposure.unit_id in contract.excluded_units or any(name in contract.exclusions for name in segments):
        return True
    return bool(segments) and contract.eligible_segment is not None and contract.eligible_segment not in segments


def fact_metrics(
    exposures: Sequence[AuditedEvent], outcomes: Sequence[AuditedEvent], contract: Contract
) -> dict[str, float]:
    """Return the value of each metric that has outcomes in its window. All windows start at the first exposure."""
    # The checksum orders simultaneous outcomes, so that `first` and `last` do not depend on their arrival.
    outcomes = sorted(outcomes, key=lambda event: (event.event_time, event.checksum or 0))
    steps = find_steps(exposures, [event for event in outcomes if event.event == contract.call_event])
    start = exposures[0].event_time

    metrics = {}
    for metric in contract.fact_metrics:
        events = [event for event in outcomes if _is_read_by(metric, event, age=event.event_time - start)]
        readings = [(event, number) for event in events if (number := _reading(metric, event)) is not None]
        if metric.step_rule and steps:
            numbers = values_by_request(metric, readings, steps)
        else:
            numbers = [number for _, number in readings]
        if numbers:
            metrics[metric.name] = aggregate(metric, numbers)
    return metrics


def _is_read_by(metric: Metric, outcome: AuditedEvent, age: Duration) -> bool:
    """Return whether a metric counts an outcome that happened `age` after the first exposure."""
    if outcome.event not in metric.events or age >= metric.window_us:
        return False
    if metric.after_us and age < metric.after_us:
        return False
    return all(condition.holds(outcome.attributes or {}, outcome.values) for condition in metric.where)


def _reading(metric: Metric, outcome: AuditedEvent) -> float | None:
    """Return the number that a metric takes from an outcome, if any. A metric without a field takes 1."""
    if metric.field is None:
        return 1.0
    number = find_number(outcome.values, metric.field)
    if metric.reads_cost and number is not None and number < 0:
        return None
    is_left_out = number is None and find_number(outcome.values, UNREADABLE_PREFIX + metric.field) is None
    return metric.default if is_left_out else number


def aggregate(metric: Metric, numbers: Sequence[float]) -> float:  # noqa: C901 - a case for each aggregate
    """Combine a metric's readings, which are in time order, into one value. A proportion is limited to 0 to 1."""
    if metric.per_call and metric.kind == "proportion":
        numbers = [min(max(number, 0.0), 1.0) for number in numbers]
    match metric.aggregate:
        case "count":
            value = float(len(numbers))
        case "happened":
            value = 1.0
        case "first":
            value = numbers[0]
        case "last":
            value = numbers[-1]
        case "any":
            value = float(max(numbers) > 0)
        case "all":
            value = float(min(numbers) > 0)
        case "sum":
            value = sum(numbers)
        case "mean":
            value = sum(numbers) / len(numbers)
        case "min":
            value = min(numbers)
        case "max":
            value = max(numbers)
        case _:
            assert_never(metric.aggregate)
    return min(max(value, 0.0), 1.0) if metric.kind == "proportion" else value


def _is_dead_letter(event: AuditedEvent, reason: str, contract: Contract) -> bool:
    """Return whether an unjoined event needs a person: no replay, correction or feedback, nor one that may count."""
    if CORRECTED_MARKER in event.values:
        return False
    if reason == "late":
        return REPLAYED_HEADER not in dict(event.headers) and VERSION_MARKER not in event.values
    if event.user_request_id and event.event not in {DEFAULT_CALL_EVENT, contract.call_event}:
        return False

    longer_metrics = [metric for metric in contract.plain_metrics if metric.window_us > contract.window_us]
    counted_later = {name for metric in longer_metrics for name in metric.kinds_and_events}
    return reason == "no_exposure" and (event.kind, event.guardrail or event.event) not in counted_later
