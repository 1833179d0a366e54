"""The decoder turns records into columns and refusals."""

import json
import zlib
from typing import Any, Final

import pyarrow as pa
import pytest
from aiokafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder
from hypothesis import given
from hypothesis import strategies as st

from contracts.durations import HOUR
from contracts.events import MODELS
from contracts.flags import ContractBook, load_contract
from contracts.wire.columns import EVENT, Kind
from contracts.wire.forms import OddField, read_event
from pipeline.validate.decoder import BatchDecoder
from tests.support.pipeline.decoding import MAX_FUTURE, check, decode, refusal, row
from tests.support.pipeline.records import BOOK, CONTRACT, EXAMPLE, NOON, a_record, record, value_of

DEEP: Final = 50_000


def test_an_exposure_becomes_a_row() -> None:
    headers = (("traceparent", b"00-abc"), ("empty", None))
    value = value_of("exposure", eventId="e-1", attributes={"plan": "free"}, segments=["paid_support_chat"])
    assert row(decode("exposure", a_record(value, 41, headers=headers))) == {
        "kind": "exposure",
        "topic": "exposures",
        "offset": 41,
        "record_time": NOON,
        "event_time": 1_780_827_330_000_000,
        "flag_key": "support_answer_model_route",
        "unit_id": "conv_98271",
        "variation": "candidate",
        "event": "ai_model_route_exposure",
        "event_id": "e-1",
        "contract_version": CONTRACT.version,
        "attributes": {"plan": "free"},
        "segments": ["paid_support_chat"],
        "assignment_unit": "conversation",
        "model_route": "support_model_b",
        "prompt_version": "support_v3",
        "retrieval_profile": "baseline",
        "fallback_used": False,
        "failed": None,
        "trace_id": None,
        "settings": None,
        "error_type": None,
        "listed_calls": None,
        "user_request_id": None,
        "cancelled": None,
        "origin_generation": None,
        "origin_partition": None,
        "checksum": int.from_bytes(zlib.crc32(value).to_bytes(4), signed=True),
        "values": None,
        "guardrail": None,
        "severity": None,
        "confirmed": None,
        "value": value,
        "key": b"conv_98271",
        "headers": [{"key": "traceparent", "value": b"00-abc"}, {"key": "empty", "value": None}],
    }


def test_events_without_a_flag_are_returned_separately() -> None:
    alone = {"flagKey": ..., "variation": ...}
    odd = record("outcome", 1, **alone, plan="pro", unitId=7)
    decoded = decode("outcome", record("outcome", 0), odd, record("outcome", 2, **alone), record("outcome", 3))
    assert decoded.events["offset"].to_pylist() == [0, 3]
    assert decoded.unit_events["offset"].to_pylist() == [1, 2]
    assert decoded.unit_events["unit_id"].to_pylist() == ["7", "conv_98271"]
    assert decoded.count_odd_fields() == {("", "support_conversation_outcome", "plan"): 1}
    (problem,) = json.loads(refusal(decode("exposure", record("exposure", **alone, event="x"))).details)
    assert problem["loc"] == ["variation"]


@pytest.mark.parametrize("absent", [..., None, ""])
def test_the_route_of_an_exposure_is_optional(absent: object) -> None:
    unknown = record("exposure", 1, modelRoute=absent, promptVersion=absent, retrievalProfile=absent)
    events = decode("exposure", record("exposure", 0), unknown).events
    assert events["model_route"].to_pylist() == ["support_model_b", None]
    assert events["retrieval_profile"].to_pylist() == ["baseline", None]


def test_an_outcome_becomes_a_row_with_its_metrics_as_numbers() -> None:
    found = row(decode("outcome", record("outcome")))
    assert found["values"] == {
        "resolvedWithoutEscalation": 1.0,
        "humanCorrection": 0.0,
        "latencyMs": 1840.0,
        "estimatedCost": 0.014,
    }
    absent = ("event_id", "attributes", "segments", "assignment_unit", "fallback_used", "guardrail", "headers")
    assert all(found[name] is None for name in absent)


def test_a_guardrail_becomes_a_row_with_its_value_as_a_number() -> None:
    found = row(decode("guardrail", record("guardrail")))
    names = ("guardrail", "severity", "confirmed", "values", "model_route")
    assert [found[name] for name in names] == ["unsafe_answer", "severe", True, {"value": 1.0}, None]


def test_an_event_may_name_the_experiment_instead_of_the_flag() -> None:
    by_experiment = record("outcome", flagKey=..., experimentKey="support_answer_model_route_2026_06")
    found = row(decode("outcome", by_experiment))
    assert found["flag_key"] == "support_answer_model_route"


@pytest.mark.parametrize(
    ("changes", "column", "found"),
    [
        pytest.param({"eventId": ""}, "event_id", None, id="empty event ID is absent"),
        pytest.param({"eventId": None}, "event_id", None, id="null event ID is absent"),
        pytest.param({"attributes": {}}, "attributes", {}, id="no attributes"),
        pytest.param({"segments": []}, "segments", [], id="no segments"),
        pytest.param({"unitId": "é😀\0"}, "unit_id", "é😀\0", id="any character"),
    ],
)
def test_optional_fields_are_decoded(changes: dict[str, Any], column: str, found: object) -> None:
    assert row(decode("outcome", record("outcome", **changes)))[column] == found


_OUTCOME: Final = value_of("outcome")


@pytest.mark.parametrize(
    ("value", "reason", "stage", "message"),
    [
        pytest.param(None, "tombstone", "decode", "Input should have a value", id="tombstone"),
        pytest.param(b"", "not_json", "decode", "EOF while parsing a value", id="empty"),
        pytest.param(b" \n", "not_json", "decode", "EOF while parsing a value", id="blank"),
        pytest.param(b" " * 50_000_000, "too_large", "decode", "at most 1048576 bytes, it has 50000000", id="50 MB"),
        pytest.param(_OUTCOME[:-5], "not_json", "decode", "Invalid JSON: EOF while parsing", id="truncated"),
        pytest.param(_OUTCOME + b"x", "not_json", "decode", "trailing characters", id="trailing garbage"),
        pytest.param(_OUTCOME * 2, "not_json", "decode", "trailing characters", id="two values"),
        pytest.param(_OUTCOME.decode().encode("utf-16"), "not_json", "decode", "expected value", id="UTF-16"),
        pytest.param(_OUTCOME.replace(b"conv_", b"\xff\xfe"), "not_json", "decode", "invalid unicode", id="no UTF-8"),
        pytest.param(_OUTCOME.replace(b"conv_", b"\\ud8_"), "not_json", "decode", "Invalid JSON", id="a cut escape"),
        pytest.param(_OUTCOME.replace(b"conv_", b"\x01"), "not_json", "decode", "control character", id="control"),
        pytest.param(b"[" * DEEP, "not_json", "decode", "recursion limit", id="deep list"),
        pytest.param(b'{"attributes":' * DEEP, "not_json", "decode", "recursion limit", id="deep object"),
        pytest.param(b"[]", "schema_violation", "validate", "Input should be an object", id="list"),
        pytest.param(b'"text"', "schema_violation", "validate", "Input should be an object", id="text"),
        pytest.param(b"7", "schema_violation", "validate", "Input should be an object", id="number"),
        pytest.param(b"null", "schema_violation", "validate", "Input should be an object", id="null"),
        pytest.param(b"{}", "schema_violation", "validate", "event: Field required (and 1 more)", id="empty object"),
        pytest.param(
            value_of("outcome", unitId="u" * 10_000), "schema_violation", "validate", "unitId: String", id="long unit"
        ),
        pytest.param(value_of("outcome", unitId=""), "schema_violation", "validate", "unitId: String", id="empty unit"),
        pytest.param(
            value_of("outcome", variation=""), "schema_violation", "validate", "variation: Field", id="empty variation"
        ),
        pytest.param(
            value_of("outcome", flagKey=...), "schema_violation", "validate", "should have flagKey", id="no flag"
        ),
        pytest.param(
            value_of("outcome", timestamp="2026-06-07T10:15:30"),
            "schema_violation",
            "validate",
            "timestamp: Input should be an RFC 3339 time with a zone",
            id="naive time",
        ),
        pytest.param(
            value_of("outcome", timestamp="2026-02-30T10:15:30Z"),
            "schema_violation",
            "validate",
            "timestamp: Input should be an RFC 3339 time with a zone",
            id="no such day",
        ),
        pytest.param(
            value_of("outcome", timestamp="0000-00-00T00:00:00Z"),
            "schema_violation",
            "validate",
            "timestamp: Input should be an RFC 3339 time with a zone",
            id="year 0",
        ),
        pytest.param(
            value_of("outcome", timestamp="1999-12-31T23:59:59Z"),
            "schema_violation",
            "validate",
            "timestamp: Input should be a time in or after the year 2000",
            id="year 1999",
        ),
        pytest.param(
            value_of("outcome", timestamp="9999-12-31T23:59:59-23:59"),
            "future_timestamp",
            "validate",
            "timestamp: Input is",
            id="after the year 9999",
        ),
        pytest.param(
            value_of("outcome", flagKey=...), "schema_violation", "validate", "should have flagKey or", id="no flag"
        ),
        pytest.param(
            value_of("outcome", flagKey="other"),
            "unknown_flag",
            "validate",
            "flagKey: no contract has the flag 'other'",
            id="unknown flag",
        ),
        pytest.param(
            value_of("outcome", flagKey=..., experimentKey="other"),
            "unknown_flag",
            "validate",
            "experimentKey: no contract has the experiment 'other'",
            id="unknown experiment",
        ),
        pytest.param(
            value_of("outcome", variation="Candidate"),
            "unknown_variation",
            "validate",
            "variation: the flag 'support_answer_model_route' has no variation 'Candidate'",
            id="unknown variation",
        ),
        pytest.param(value_of("exposure"), "schema_violation", "validate", "assignmentUnit: Input", id="an exposure"),
        pytest.param(value_of("guardrail"), "schema_violation", "validate", "guardrail: Input", id="a guardrail"),
    ],
)
def test_invalid_outcomes_are_refused_with_the_expected_reason(
    value: bytes | None, reason: str, stage: str, message: str
) -> None:
    """The refusal is the same whether the decoder has seen a valid outcome before or not."""
    found = refusal(decode("outcome", a_record(value)))
    assert (found.reason, found.stage) == (reason, stage)
    assert message in found.message
    beside = decode("outcome", a_record(_OUTCOME, 0), a_record(value, 1), a_record(_OUTCOME, 2))
    assert [(each.reason, each.message, each.record.offset) for each in beside.refused] == [(reason, found.message, 1)]


def test_flag_and_experiment_must_belong_together() -> None:
    other = load_contract("flag: {key: other, type: string, variations: {candidate: m}}", "other.yaml")
    both = record("outcome", flagKey="other", experimentKey="support_answer_model_route_2026_06")
    found = refusal(decode("outcome", both, book=ContractBook([CONTRACT, other])))
    assert (found.reason, json.loads(found.details)[0]["loc"]) == ("schema_violation", ["experimentKey"])


def test_refusal_details_contain_no_input_values() -> None:
    found = refusal(decode("outcome", record("outcome", unitId=["secret"], latencyMs="secret", timestamp="secret")))
    assert [problem["loc"] for problem in json.loads(found.details)] == [["unitId"], ["timestamp"]]
    assert "secret" not in found.details + found.message


def test_details_of_many_errors_are_bounded() -> None:
    """An exposure among outcomes has an error in each text."""
    exposure = value_of("exposure", **{f"{'x' * 10_000}{number}": "" for number in range(90)})
    found = refusal(decode("outcome", a_record(exposure)))
    assert len(json.loads(found.details)) == 20
    assert max(len(problem["loc"][0]) for problem in json.loads(found.details)) == 256


@pytest.mark.parametrize(
    ("timestamp", "header", "time"),
    [
        pytest.param("2026-06-07T10:00:00.1234569Z", b"2026-06-07T11:00:00Z", NOON - 2 * HOUR + 123_456, id="body"),
        pytest.param(..., b"2026-06-07T11:00:00.5Z", NOON - HOUR + 500_000, id="header"),
        pytest.param(None, b"2026-06-07T11:00:00Z", NOON - HOUR, id="header, for a null"),
        pytest.param(..., None, NOON, id="record"),
    ],
)
def test_event_time_comes_from_the_body_else_the_header_else_the_record(
    timestamp: object, header: bytes | None, time: int
) -> None:
    headers = [("evidence.timestamp", header)] if header else [("other", b"")]
    of = a_record(value_of("outcome", timestamp=timestamp), headers=headers)
    assert row(decode("outcome", of))["event_time"] == time


def test_each_record_of_a_batch_has_its_own_event_time() -> None:
    header = [("evidence.timestamp", b"2026-06-07T11:00:00Z")]
    records = [
        a_record(value_of("outcome", timestamp="2026-06-07T10:00:00Z"), 0, headers=header),
        a_record(_OUTCOME, 1, headers=header),
        a_record(_OUTCOME, 2),
    ]
    times = decode("outcome", *records).events["event_time"].view(pa.int64()).to_pylist()
    assert times == [NOON - 2 * HOUR, NOON - HOUR, NOON]


def test_the_last_of_several_time_headers_counts() -> None:
    headers = [("evidence.timestamp", b"2026-06-07T10:00:00Z"), ("evidence.timestamp", b"2026-06-07T11:00:00Z")]
    assert row(decode("outcome", a_record(_OUTCOME, headers=headers)))["event_time"] == NOON - HOUR


@pytest.mark.parametrize("header", [b"yesterday", b"1970-01-01T00:00:00Z", b"\xff", b"", None])
def test_an_invalid_time_header_is_a_violation(header: bytes | None) -> None:
    found = refusal(decode("outcome", a_record(_OUTCOME, headers=[("evidence.timestamp", header)])))
    assert (found.reason, json.loads(found.details)[0]["loc"]) == ("schema_violation", ["timestamp"])


@pytest.mark.parametrize("timestamp", [-1, 0, 946_684_799_999])
def test_a_record_without_any_time_is_a_violation(timestamp: int) -> None:
    found = refusal(decode("outcome", a_record(_OUTCOME, timestamp=timestamp)))
    assert (found.reason, json.loads(found.details)[0]["loc"]) == ("schema_violation", ["timestamp"])


@pytest.mark.parametrize("timestamp", [-1, 2**63 - 1])
def test_an_extreme_record_time_is_clipped_if_the_event_has_a_timestamp(timestamp: int) -> None:
    found = row(decode("exposure", a_record(value_of("exposure"), timestamp=timestamp)))
    assert found["event_time"] == 1_780_827_330_000_000
    assert found["record_time"] == (0 if timestamp < 0 else 253_402_300_799_999_000)


def test_an_extreme_record_time_is_refused_if_the_event_has_no_timestamp() -> None:
    assert refusal(decode("outcome", a_record(_OUTCOME, timestamp=2**63 - 1))).reason == "future_timestamp"


_AHEAD: Final = value_of("outcome", timestamp="2026-06-07T12:20:00Z")


@pytest.mark.parametrize(
    ("appended", "kind", "now", "reasons"),
    [
        pytest.param(NOON, 0, NOON + HOUR, [], id="producer's time, behind the clock"),
        pytest.param(NOON, 0, NOON, ["future_timestamp"], id="producer's time, ahead of the clock"),
        pytest.param(NOON, 1, NOON + HOUR, ["future_timestamp"], id="ahead of the append"),
        pytest.param(NOON + HOUR, 1, NOON, [], id="behind the append, which is ahead of our clock"),
        pytest.param(NOON + 2 * MAX_FUTURE, 1, NOON, [], id="exactly at the append"),
        pytest.param(NOON + MAX_FUTURE, 1, NOON, [], id="exactly at the bound"),
    ],
)
def test_an_event_too_far_in_the_future_is_refused(appended: int, kind: int, now: int, reasons: list[str]) -> None:
    of = a_record(_AHEAD, timestamp=appended // 1000, timestamp_type=kind)
    assert [each.reason for each in decode("outcome", of, now=now).refused] == reasons


def test_an_unknown_flag_is_reported_before_a_future_time() -> None:
    of = a_record(value_of("outcome", flagKey="other", timestamp="2027-01-01T00:00:00Z"))
    assert refusal(decode("outcome", of)).reason == "unknown_flag"


def test_a_schema_violation_is_reported_before_an_unknown_flag() -> None:
    of = a_record(value_of("exposure", flagKey="\0", timestamp="today"))
    assert refusal(decode("exposure", of)).reason == "schema_violation"


def test_ignored_and_defaulted_fields_are_reported_and_counted() -> None:
    """Standard records and refused records report no odd fields."""
    records = [
        record("outcome", 0),
        record("outcome", 1, status="done", latencyMs="1840"),
        record("outcome", 2, latencyMs=None),
        record("outcome", 3, status="open"),
        record("outcome", 4, status="open", variation="unknown"),
    ]
    decoded = decode("outcome", *records)
    status = OddField("status", "not a number or boolean, so not a metric")
    assert decoded.odd_fields == {1: (status,), 2: (), 3: (status,)}
    assert [dict(each).get("latencyMs") for each in decoded.events["values"].to_pylist()] == [1840, 1840, None, 1840]
    assert decoded.count_odd_fields() == {("support_answer_model_route", "support_conversation_outcome", "status"): 2}


@pytest.mark.parametrize("unset", ["", "0001-01-01T00:00:00Z"])
def test_a_time_that_was_never_set_is_absent(unset: str) -> None:
    """The decoder parses a whole column of times at once, so other records of the batch must not affect the result."""
    decoded = decode(
        "outcome", *(record("outcome", n, timestamp=unset if n else "2026-06-07T10:15:30Z") for n in (0, 1))
    )
    assert decoded.events["event_time"].view(pa.int64()).to_pylist() == [1_780_827_330_000_000, NOON]


def test_rows_and_refusals_stay_in_offset_order() -> None:
    records = [
        record("outcome", 0),
        record("outcome", 3, flagKey="other"),
        a_record(None, 4),
        record("outcome", 7, tokens=5),
        a_record(b"{", 8),
        record("outcome", 9, timestamp="2027-01-01T00:00:00Z"),
        record("outcome", 10, timestamp="1999-01-01T00:00:00Z"),
        record("outcome", 12),
    ]
    decoded = decode("outcome", *records)
    assert decoded.events["offset"].to_pylist() == [0, 7, 12]
    assert [each.record.offset for each in decoded.refused] == [3, 4, 8, 9, 10]


@pytest.mark.parametrize("kind", MODELS)
def test_no_records_give_no_rows(kind: Kind) -> None:
    decoded = decode(kind)
    assert (decoded.events.num_rows, decoded.refused) == (0, ())


def test_a_decoder_without_contracts_refuses_everything() -> None:
    assert refusal(decode("outcome", record("outcome"), book=ContractBook())).reason == "unknown_flag"


def test_each_event_has_the_version_of_its_contract() -> None:
    other = load_contract("flag: {key: other, type: string, variations: {candidate: m}}", "other.yaml")
    book = ContractBook([CONTRACT, other])
    decoder = BatchDecoder(book, 1 << 20, MAX_FUTURE)
    both = decoder.decode("outcome", "outcomes", [record("outcome", 0), record("outcome", 1, flagKey="other")], NOON)
    assert both.events["contract_version"].to_pylist() == [CONTRACT.version, other.version]
    later = decoder.decode("outcome", "outcomes", [record("outcome", 2, flagKey="other")], NOON)
    check(later, [record("outcome", 2)])
    assert later.events["contract_version"].to_pylist() == [other.version]


def test_events_of_a_batch_may_have_different_metrics() -> None:
    records = [
        record("outcome", 0),
        record("outcome", 1, latencyMs=..., tokens=7),
        record("outcome", 2, resolvedWithoutEscalation=..., humanCorrection=..., latencyMs=..., estimatedCost=...),
    ]
    decoded = decode("outcome", *records)
    values = [dict(each) for each in decoded.events["values"].to_pylist()]
    assert [each.get("latencyMs") for each in values] == [1840.0, None, None]
    assert [each.get("tokens") for each in values] == [None, 7.0, None]
    assert [len(each) for each in values] == [4, 4, 0]


def test_events_of_a_batch_may_have_different_attributes_and_segments() -> None:
    records = [
        record("outcome", 0, attributes={"plan": "free", "locale": "de"}),
        record("outcome", 1, segments=["a", "b"]),
        record("outcome", 2, attributes={}, segments=[]),
        record("outcome", 3, attributes={"plan": "paid"}),
    ]
    events = decode("outcome", *records).events
    assert events["attributes"].to_pylist() == [[("plan", "free"), ("locale", "de")], None, [], [("plan", "paid")]]
    assert events["segments"].to_pylist() == [None, ["a", "b"], [], None]


def test_records_of_a_batch_may_have_different_headers() -> None:
    records = [a_record(_OUTCOME, 0), a_record(_OUTCOME, 1, headers=[("a", b"1")]), a_record(_OUTCOME, 2)]
    assert decode("outcome", *records).events["headers"].to_pylist() == [None, [{"key": "a", "value": b"1"}], None]


@pytest.mark.parametrize("name", ["others", "metric_0", 'cost "net"', "cost\\net", "cost\nnet", "\x1b[2J", "\0", "ü"])
def test_a_metric_may_have_any_name(name: str) -> None:
    """Not every name can be a field of a struct. An odd name must not affect the outcomes after it."""
    books = [BOOK]
    if name.isprintable():  # flag files have no other names
        books.append(ContractBook([load_contract(EXAMPLE.replace("latencyMs", json.dumps(name)), "flag.yaml")]))
    for book in books:
        decoder = BatchDecoder(book, 1 << 20, MAX_FUTURE)
        records = [record("outcome", 0, **{name: 7}), record("outcome", 1), record("outcome", 2, **{name: 8})]
        for each in records:
            decoded = decoder.decode("outcome", "outcomes", [each], NOON)
            check(decoded, [each])
            body = json.loads(each.value or b"")
            assert row(decoded)["values"] == {name: value for name, value in body.items() if not isinstance(value, str)}


def test_metrics_are_kept_even_if_there_are_too_many_for_the_fast_reader() -> None:
    """A service that puts identifiers into metric names is decoded slowly but correctly."""
    records = [record("outcome", offset, **{f"latency_{offset}": offset}) for offset in range(200)]
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    for _ in range(2):
        decoded = decoder.decode("outcome", "outcomes", records, NOON)
        check(decoded, records)
        values = [dict(each) for each in decoded.events["values"].to_pylist()]
        assert [each[f"latency_{offset}"] for offset, each in enumerate(values)] == list(range(200))
        assert all(len(each) == 5 for each in values)


@pytest.mark.slow
def test_the_decoder_does_not_cache_the_names_of_earlier_batches_forever() -> None:
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    for first in range(0, 15_000, 5_000):
        records = [record("exposure", first + n, promptVersion=f"p{first + n}") for n in range(5_000)]
        decoded = decoder.decode("exposure", "exposures", records, NOON)
        check(decoded, records)
        column = decoded.events["prompt_version"]
        assert column.to_pylist() == [f"p{first + n}" for n in range(5_000)]
        assert len(column.dictionary) == 5_000


def test_a_record_that_makes_the_decoder_fail_is_refused_alone() -> None:
    """Kafka never delivers such an offset or header; they stand for an unforeseen error."""
    records = [
        record("outcome", 0),
        a_record(_OUTCOME, 1, headers=[(7, b"")]),  # type: ignore[list-item]
        record("outcome", 2),
        record("outcome", 2**70),
    ]
    decoded = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE).decode("outcome", "outcomes", records, NOON)
    decoded.events.validate(full=True)
    assert decoded.events.schema.equals(EVENT)
    assert decoded.events["offset"].to_pylist() == [0, 2]
    assert [(each.reason, each.stage, each.record) for each in decoded.refused] == [
        ("internal", "decode", records[1]),
        ("internal", "decode", records[3]),
    ]
    alone = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE).decode("outcome", "outcomes", records[3:], NOON)
    assert (alone.events.num_rows, [each.reason for each in alone.refused]) == (0, ["internal"])


def test_a_decoder_out_of_memory_raises_a_memory_error() -> None:
    class Starved:
        """A record whose value does not fit into memory."""

        offset, timestamp, timestamp_type, key, headers = 0, 0, 0, None, ()

        @property
        def value(self) -> bytes:
            """Fail."""
            raise MemoryError

    with pytest.raises(MemoryError):
        BatchDecoder(BOOK, 1 << 20, MAX_FUTURE).decode("outcome", "outcomes", [Starved()], NOON)  # type: ignore[list-item]


def test_more_values_than_an_arrow_array_can_hold_are_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """Arrow returns several arrays for more than 2 GiB; taking one of them would lose records."""
    monkeypatch.setattr(pa, "array", lambda values, kind: pa.chunked_array([[value] for value in values], kind))
    with pytest.raises(MemoryError, match="more than 2 GiB of values in one call; decode fewer records at a time"):
        BatchDecoder(BOOK, 1 << 20, MAX_FUTURE).decode(
            "outcome", "outcomes", [record("outcome"), record("outcome", 1)], NOON
        )


def test_records_are_read_as_aiokafka_parses_them() -> None:
    builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 20)
    headers = [("traceparent", b"00-abc"), ("empty", None)]
    builder.append(0, NOON // 1000, b"conv_98271", _OUTCOME, headers)
    builder.append(1, NOON // 1000, None, None, [])
    records = list(DefaultRecordBatch(bytes(builder.build())))
    decoded = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE).decode("outcome", "outcomes", records, NOON)
    check(decoded, records)
    assert decoded.events["key"].to_pylist() == [b"conv_98271"]
    assert decoded.events["record_time"].view(pa.int64()).to_pylist() == [NOON]
    assert decoded.events["headers"].to_pylist() == [[{"key": name, "value": value} for name, value in headers]]
    assert [each.reason for each in decoded.refused] == ["tombstone"]


_DECODER: Final = BatchDecoder(BOOK, 1 << 12, MAX_FUTURE)
_BYTES = st.one_of(
    st.none(),
    st.binary(max_size=20),
    st.builds(
        lambda kind, changes: value_of(kind, **changes),
        st.sampled_from(list(MODELS)),
        st.dictionaries(
            st.sampled_from(["unitId", "timestamp", "flagKey", "variation", "eventId", "latencyMs", "value", "x"]),
            st.sampled_from([None, "", "x", 1, 1.5, True, ..., "candidate", "2026-06-07T10:15:30.123456789+02:00"]),
            max_size=3,
        ),
    ),
    st.tuples(st.sampled_from(list(MODELS)), st.integers(0, 200), st.binary(max_size=3)).map(
        lambda cut: value_of(cut[0])[: cut[1]] + cut[2] + value_of(cut[0])[cut[1] :]
    ),
)


@given(st.sampled_from(list(MODELS)), st.lists(_BYTES, max_size=6))
def test_every_record_is_refused_or_decoded_to_the_same_values_as_by_pydantic(
    kind: Kind, values: list[bytes | None]
) -> None:
    records = [a_record(value, offset) for offset, value in enumerate(values)]
    decoded = _DECODER.decode(kind, kind, records, NOON)
    check(decoded, records)
    assert "internal" not in {each.reason for each in decoded.refused}
    rows = [(events, place) for events in (decoded.events, decoded.unit_events) for place in range(len(events))]
    for events, place in rows:
        (found,) = events.slice(place, 1).to_pylist()
        event, _ = read_event(kind, found["value"])
        if events is decoded.unit_events:
            assert (found.pop("flag_key"), found.pop("variation"), found["contract_version"]) == ("", "", "")
            found |= {"flag_key": None, "variation": None}
        names = MODELS[kind].model_fields.keys() & set(EVENT.names) - {"value", "attributes", "segments"}
        assert {name: found[name] for name in names} == {name: getattr(event, name) for name in names}
        assert dict(found["attributes"] or ()) == (event.attributes or {})
        assert tuple(found["segments"] or ()) == (event.segments or ())
        time = events["event_time"].view(pa.int64())[place].as_py()
        assert time == (NOON if event.timestamp is None else event.timestamp)
        if kind == "outcome":
            assert dict(found["values"]) == event.model_extra


def test_a_row_names_the_version_of_its_contract() -> None:
    """A decoder is replaced when contracts change."""
    changed = load_contract(EXAMPLE + "# changed\n", "f.yaml")
    found = row(decode("outcome", record("outcome"), book=ContractBook([changed])))
    assert found["contract_version"] == changed.version != CONTRACT.version


@pytest.mark.slow
def test_a_served_value_maps_to_its_variation_with_any_number_of_variations() -> None:
    """The fast reader learns a few hundred variations. Beyond that limit, it accepts any text as a variation."""
    names = {f"v{number}": f"model {number}" for number in range(300)}
    book = ContractBook([load_contract(json.dumps({"flag": {"key": "f", "type": "string", "variations": names}}), "f")])
    decoder = BatchDecoder(book, 1 << 20, MAX_FUTURE)
    published = [*names, "model 7"]
    records = [
        record("outcome", offset, flagKey="f", experimentKey=..., variation=value)
        for offset, value in enumerate(published)
    ]
    for offset, one in enumerate(records):
        decoded = decoder.decode("outcome", "outcomes", [one], NOON)
        assert decoded.refused == (), offset
    assert row(decoded)["variation"] == "v7"
