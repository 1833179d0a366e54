"""Outcomes and guardrails keep the IDs of their request, and flag files can still read `userRequestId`."""

import json
from typing import Any

import jsonschema
import pytest

from contracts.events import json_schema
from contracts.flags import ContractBook
from contracts.wire.columns import Kind
from pipeline.validate.decoder import BatchDecoder
from tests.support.pipeline.decoding import MAX_FUTURE, check, decode
from tests.support.pipeline.lab import FLAG, NOON, arrived, contract, outcome, unit_event

CHECK = {"guardrail": "pii", "value": True, "severity": "warning"}
NAMES = ["userRequestId", "user_request_id"]


def decoded(kind: Kind, value: bytes, flag: str = FLAG) -> dict[str, Any]:
    """Return a record's row. The validator reads the first copy, and a fast reader the others; all must agree."""
    decoder = BatchDecoder(ContractBook([contract(flag)]), 1 << 20, MAX_FUTURE)
    rows = []
    for records in ([arrived(0, value)], [arrived(0, value), arrived(1, value)]):
        batch = decoder.decode(kind, kind, records, NOON)
        check(batch, records)
        assert batch.refused == ()
        rows += batch.events.to_pylist() + batch.unit_events.to_pylist()
    for row in rows:
        row.update(offset=0, values=dict(row["values"]), attributes=dict(row["attributes"] or ()))
    assert rows == [rows[0]] * 3
    return rows[0]


@pytest.mark.parametrize("kind", ["outcome", "guardrail"])
@pytest.mark.parametrize("assignment", [{}, {"flagKey": "route", "variation": "control"}], ids=["no flag", "flag"])
@pytest.mark.parametrize("names", [("userRequestId", "traceId"), ("user_request_id", "TraceID")], ids=str)
def test_both_ids_are_kept(kind: Kind, assignment: dict[str, str], names: tuple[str, str]) -> None:
    fields = dict(zip(names, ("r1", "t1"), strict=True)) | assignment | (CHECK if kind == "guardrail" else {"value": 1})
    row = decoded(kind, unit_event("ada", 1, **fields))
    assert (row["user_request_id"], row["trace_id"], row["values"], row["attributes"]) == ("r1", "t1", {"value": 1}, {})


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("sent", "request_id", "number"),
    [
        (7, "7", 7),
        ("007", "007", 7),
        (2**63 + 1, str(2**63 + 1), 2.0**63),
        (0.5, "0.5", 0.5),
        (True, "true", 1),
        (1e300, None, 1e300),
        ("", None, None),
        (None, None, None),
        pytest.param("r" * 256, "r" * 256, None, id="longest"),
        pytest.param("r" * 257, None, None, id="too long"),
        (["r1"], None, None),
        ({"id": "r1"}, None, None),
    ],
)
def test_any_id_is_accepted_and_a_number_is_also_a_value(
    name: str, sent: object, request_id: str | None, number: float | None
) -> None:
    values = {"resolved": 1} | ({} if number is None else {name: number})
    row = decoded("outcome", outcome("ada", 1, **{name: sent}))
    assert (row["user_request_id"], row["values"]) == (request_id, values)

    row = decoded("guardrail", unit_event("ada", 1, **CHECK, **{name: sent}))
    assert (row["user_request_id"], row["values"]) == (request_id, {"value": 1})


@pytest.mark.parametrize("name", NAMES)
def test_a_number_is_exact_after_ids_that_are_texts(name: str) -> None:
    records = [arrived(offset, outcome("ada", 1, **{name: sent})) for offset, sent in enumerate(["r1", 2**53 + 1])]
    events = decode("outcome", *records, book=ContractBook([contract()])).events
    assert events["user_request_id"].to_pylist() == ["r1", str(2**53 + 1)]


def test_an_attribute_names_no_request() -> None:
    row = decoded("outcome", outcome("ada", 1, attributes={"userRequestId": "r1"}))
    assert (row["user_request_id"], row["attributes"]) == (None, {"userRequestId": "r1"})


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("sent", ["r1", "1.10", pytest.param("r" * 257, id="too long")])
def test_a_condition_reads_the_id(name: str, sent: str) -> None:
    flag = FLAG.replace("goal: increase", f'goal: increase, where: {{{name}: [r1, "1.10"]}}')
    assert decoded("outcome", outcome("ada", 1, **{name: sent}), flag)["attributes"] == {name: sent}
    assert decoded("guardrail", unit_event("ada", 1, **CHECK, **{name: sent}), flag)["attributes"] == {name: sent}


def test_an_outcome_that_resembles_a_guardrail_is_valid_with_a_numeric_id() -> None:
    assert decoded("outcome", unit_event("ada", 1, **CHECK, userRequestId=7))["user_request_id"] == "7"


@pytest.mark.parametrize("sent", ["r1", 7])
def test_the_schema_of_outcomes_accepts_the_id(sent: object) -> None:
    jsonschema.validate(json.loads(outcome("ada", 1, userRequestId=sent)), json_schema("outcome"))
