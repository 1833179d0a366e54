"""Events are read correctly in the various forms that services and serializers write."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError
from pydantic_core import from_json

from contracts.events import MODELS
from contracts.wire.columns import Kind
from contracts.wire.forms import OddField, read_event
from tests.support.pipeline.records import VALID, value_of


def read(kind: Kind, **changes: Any) -> tuple[dict[str, Any], list[str]]:
    """Return the event's present fields by their JSON names, and the names of its odd fields."""
    event, odd = read_event(kind, value_of(kind, **changes))
    return event.model_dump(mode="json", by_alias=True, exclude_none=True), [field.name for field in odd]


@pytest.mark.parametrize(
    ("kind", "changes", "name", "value"),
    [
        pytest.param("outcome", {"cost": "0.014"}, "cost", 0.014, id="decimal of Python"),
        pytest.param("outcome", {"cost": " 12 "}, "cost", 12, id="form field"),
        pytest.param("outcome", {"cost": "1e-3"}, "cost", 0.001, id="exponent"),
        pytest.param("outcome", {"cost": "9007199254740993"}, "cost", 2.0**53, id="int64 of protobuf"),
        pytest.param("outcome", {"resolved": "True"}, "resolved", True, id="boolean of Python as text"),
        pytest.param("outcome", {"resolved": "no"}, "resolved", False, id="no"),
        pytest.param("outcome", {"resolved": -1}, "resolved", -1, id="thumbs down"),
        pytest.param("outcome", {"unitId": 98271}, "unitId", "98271", id="number for a unit"),
        pytest.param("outcome", {"unitId": 98271.0}, "unitId", "98271", id="whole number as pandas writes it"),
        pytest.param("outcome", {"variation": True}, "variation", "true", id="value of a boolean flag"),
        pytest.param("exposure", {"promptVersion": 3.5}, "promptVersion", "3.5", id="number for a version"),
        pytest.param("exposure", {"fallbackUsed": "false"}, "fallbackUsed", False, id="text for a boolean"),
        pytest.param("exposure", {"fallbackUsed": 1}, "fallbackUsed", True, id="number for a boolean"),
        pytest.param("exposure", {"segments": "beta"}, "segments", ["beta"], id="text for a list"),
        pytest.param("exposure", {"segments": ["beta", None, "", 7]}, "segments", ["beta", "7"], id="gaps in a list"),
        pytest.param(
            "exposure",
            {"attributes": {"seats": 5, "trial": True, "region": None}},
            "attributes",
            {"seats": "5", "trial": "true"},
            id="attributes that are no texts",
        ),
        pytest.param("guardrail", {"severity": "SEVERE"}, "severity", "severe", id="enum in upper case"),
        pytest.param("guardrail", {"severity": "SEVERITY_WARNING"}, "severity", "warning", id="enum of protobuf"),
        pytest.param("guardrail", {"value": "0.93"}, "value", 0.93, id="text for a guardrail's value"),
        pytest.param("guardrail", {"confirmed": "yes"}, "confirmed", True, id="yes"),
        pytest.param("exposure", {"unitId": ..., "unit_id": "c1"}, "unitId", "c1", id="names in snake case"),
        pytest.param("exposure", {"fallbackUsed": ..., "FallbackUsed": True}, "fallbackUsed", True, id="names of .NET"),
        *(
            pytest.param("outcome", {"timestamp": time}, "timestamp", "2026-06-07T10:15:30.250000Z", id=f"time {time}")
            for time in (1780827330.25, 1780827330250, 1780827330250000, "1780827330250", "2026-06-07T10:15:30,25+0000")
        ),
    ],
)
def test_a_value_with_one_plausible_meaning_is_read(kind: Kind, changes: dict[str, Any], name: str, value: Any) -> None:
    fields, odd = read(kind, **changes)
    assert (fields[name], odd) == (value, [])


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        pytest.param("outcome", {"cost": None}, id="null for a metric"),
        pytest.param("outcome", {"cost": ""}, id="empty form field"),
        pytest.param(
            "outcome", {"experimentKey": "", "eventId": "", "timestamp": "0001-01-01T00:00:00Z"}, id="unset in Go"
        ),
        pytest.param("exposure", {"attributes": [], "reason": "", "failed": None}, id="empty object of PHP"),
        pytest.param("exposure", {"segments": "", "attributes": ""}, id="empty form fields"),
    ],
)
def test_an_empty_value_is_absent(kind: Kind, changes: dict[str, Any]) -> None:
    assert read(kind, **changes) == (read(kind)[0], [])


@pytest.mark.parametrize(
    ("kind", "changes", "odd"),
    [
        pytest.param("exposure", {"region": "eu", "tokens": 5}, ["region", "tokens"], id="fields of the service"),
        pytest.param("guardrail", {"region": None}, ["region"], id="field of the service without a value"),
        pytest.param(
            "outcome",
            {"status": "done", "tags": ["a"], "usage": {"in": 5}},
            ["status", "tags", "usage"],
            id="no metric",
        ),
        pytest.param(
            "outcome",
            {"cost": float("nan"), "price": 10**400, "m" * 257: 1},
            ["cost", "price", "m" * 257],
            id="no number",
        ),
        pytest.param(
            "outcome", {"cost": "1,5", "size": "12ms", "id": "0x1f"}, ["cost", "size", "id"], id="unclear number"
        ),
        pytest.param(
            "exposure", {"attributes": {"tags": ["a"], "": "x"}}, ["attributes.tags", "attributes."], id="attribute"
        ),
        pytest.param(
            "exposure",
            {"segments": [["a"]], "reason": ["why"], "traceId": {}},
            ["segments", "reason", "traceId"],
            id="descriptions",
        ),
        pytest.param("exposure", {"fallbackUsed": ...}, ["fallbackUsed"], id="false is left out"),
    ],
)
def test_an_unreadable_optional_field_is_dropped_and_the_event_is_kept(
    kind: Kind, changes: dict[str, Any], odd: list[str]
) -> None:
    fields, found = read(kind, **changes)
    assert found == odd
    assert {name: value for name, value in fields.items() if name not in {"attributes", "segments"}} == read(kind)[0]


@pytest.mark.parametrize(
    ("kind", "changes", "name"),
    [
        pytest.param("exposure", {"fallbackUsed": 2}, "fallbackUsed", id="neither yes nor no"),
        pytest.param("exposure", {"failed": "timeout"}, "failed", id="a reason for a boolean"),
        pytest.param("exposure", {"modelRoute": ["a"]}, "modelRoute", id="list for what ran"),
        pytest.param("outcome", {"unitId": {"id": 5}}, "unitId", id="object for a unit"),
        pytest.param("outcome", {"unitId": 1e22}, "unitId", id="number that lost its last digits"),
        pytest.param("outcome", {"timestamp": 20260607101530}, "timestamp", id="digits of a date"),
        pytest.param("outcome", {"timestamp": "2026-06-07T10:15:30"}, "timestamp", id="time without a zone"),
        pytest.param("guardrail", {"value": ...}, "value", id="guardrail without a value"),
        pytest.param("guardrail", {"severity": 2}, "severity", id="number of an enum"),
    ],
)
def test_an_event_is_refused_if_an_essential_field_is_ambiguous(kind: Kind, changes: dict[str, Any], name: str) -> None:
    with pytest.raises(ValidationError) as invalid:
        read(kind, **changes)
    assert [error["loc"] for error in invalid.value.errors()] == [(name,)]


@pytest.mark.parametrize("kind", ["exposure", "guardrail"])
def test_an_outcome_that_resembles_another_kind_is_refused_unless_it_has_metrics(kind: Kind) -> None:
    """Services also copy all fields of an exposure into its outcome."""
    with pytest.raises(ValidationError):
        read_event("outcome", value_of(kind))
    assert read_event("outcome", value_of(kind, resolved=True))[0].metrics["resolved"] is True  # type: ignore[union-attr]


def test_an_ignored_field_is_reported_with_the_reason() -> None:
    assert read_event("exposure", value_of("exposure", fallbackUsed=...))[1] == (
        OddField("fallbackUsed", "left out, read as false"),
    )


_VALUES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=4),
    st.sampled_from(["true", "12", "", [], {}]),
    st.lists(st.text(max_size=3), max_size=2),
    st.dictionaries(st.text(max_size=3), st.text(max_size=3), max_size=2),
)


@given(st.data(), st.sampled_from(list(MODELS)))
def test_a_valid_event_is_read_as_its_model_reads_it(data: st.DataObject, kind: Kind) -> None:
    names = st.sampled_from([*VALID[kind], "attributes", "segments", "eventId", "event_id", "reason", "failed", "cost"])
    value = value_of(kind, **data.draw(st.dictionaries(names, _VALUES, max_size=3)))
    try:
        valid = MODELS[kind].model_validate_json(value)
    except ValidationError:
        return
    assert from_json(value) == json.loads(value)
    if valid.event_id is None and "event_id" in (valid.model_extra or ()):
        return  # that number is also the ID
    assert read_event(kind, value) == (valid, ())
