"""Events in envelopes: which fields are read from where, and why broken ones are refused."""

import json
import time
import zlib
from collections.abc import Callable
from typing import Any, Final

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic_core import from_json

from contracts.events import MODELS
from contracts.flags import ContractBook, load_contract
from contracts.records import Record
from contracts.times import parse_time
from contracts.wire.columns import EVENT, Kind
from contracts.wire.limits import MAX_NUMBER
from pipeline.validate.decoder import BatchDecoder, DecodedBatch
from tests.support.pipeline.decoding import check, decode, refusal, row
from tests.support.pipeline.envelope_forms import (
    CE_ID,
    CE_TIME,
    FORMS,
    GUID,
    METRIC,
    Headers,
    insight,
    record_of,
)
from tests.support.pipeline.records import BOOK, NOON, VALID, a_record, value_of

CLOUD: Final = tuple(name for name in FORMS if "CloudEvent" in name or "mode" in name)
BINARY: Final = FORMS["CloudEvent in binary mode"](b"")[1]
PLAIN: Final = value_of("outcome")
DECODER: Final = BatchDecoder(BOOK, 1 << 20, 2**60)


def json_record(body: Any, headers: Headers = ()) -> Record:
    return a_record(json.dumps(body).encode(), headers=headers)


def problems_of(decoded: DecodedBatch) -> tuple[str, list[tuple[str, ...]]]:
    """Return the reason of the only refusal, and type (or layer) and field of each problem."""
    only = refusal(decoded)
    return only.reason, [(each["type"], *map(str, each["loc"])) for each in json.loads(only.details)]


# ── Any event in any envelope ─────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", MODELS)
def test_an_event_in_an_envelope_is_decoded_like_a_plain_one(kind: Kind, form: str) -> None:
    plain = value_of(kind, eventId="e-1", timestamp="2026-06-07T10:15:30Z", attributes={"plan": "free"})
    bare = row(decode(kind, a_record(plain)))
    record = record_of(form, plain)
    headers = [{"key": name, "value": value} for name, value in record.headers] or None
    checksum = int.from_bytes(zlib.crc32(record.value).to_bytes(4), signed=True)
    assert row(decode(kind, record)) == bare | {"value": record.value, "checksum": checksum, "headers": headers}


_NUMBERS: Final = st.one_of(st.booleans(), st.integers(-(2**80), 2**80), st.floats(-MAX_NUMBER, MAX_NUMBER))
_TEXT: Final = st.text(st.characters(codec="utf-8"), min_size=1, max_size=20)
_TIMES: Final = st.sampled_from((None, ..., "2026-06-07T10:15:30Z", "2026-06-07t10:15:30.123456789+02:00"))


@st.composite
def events(draw: st.DrawFn) -> tuple[Kind, bytes]:
    """Return a valid event of any kind."""
    kind: Kind = draw(st.sampled_from(list(MODELS)))
    changes: dict[str, Any] = {
        "unitId": draw(_TEXT),
        "event": draw(_TEXT),
        "timestamp": draw(_TIMES),
        "eventId": draw(st.one_of(st.sampled_from((None, "", ...)), _TEXT)),
        "attributes": draw(st.one_of(st.none(), st.dictionaries(_TEXT, st.text(max_size=5), max_size=3))),
        "segments": draw(st.one_of(st.none(), st.lists(_TEXT, max_size=3))),
    }
    if draw(st.booleans()):
        changes |= {"flagKey": ..., "experimentKey": "support_answer_model_route_2026_06"}
    if kind == "outcome":
        changes |= {f"metric {name}": number for name, number in draw(st.dictionaries(_TEXT, _NUMBERS)).items()}
    if kind == "guardrail":
        changes["value"] = draw(_NUMBERS)
    escaped = draw(st.booleans())
    fields = {name: value for name, value in (VALID[kind] | changes).items() if value is not ...}
    return kind, json.dumps(fields, ensure_ascii=escaped, indent=draw(st.sampled_from((None, 1)))).encode()


@pytest.mark.slow
@given(events(), st.sampled_from(list(FORMS)))
def test_envelopes_do_not_change_the_decoded_columns(event: tuple[Kind, bytes], form: str) -> None:
    kind, value = event
    batches = [DECODER.decode(kind, kind, [record], NOON) for record in (a_record(value), record_of(form, value))]
    assert not [refused for batch in batches for refused in batch.refused]
    plain, wrapped = (row(batch) for batch in batches)
    for batch, found in zip(batches, (plain, wrapped), strict=True):
        found["event_time"] = batch.events["event_time"].view(pa.int64())[0].as_py()
    if form in CLOUD:
        plain["event_id"] = plain["event_id"] or CE_ID
        if json.loads(value).get("timestamp") is None:
            plain["event_time"] = parse_time(CE_TIME)
    same = {*EVENT.names} - {"value", "checksum", "headers"}
    assert {name: wrapped[name] for name in same} == {name: plain[name] for name in same}


@st.composite
def accidents(draw: st.DrawFn) -> Record:
    """Return an event in an envelope, cut or with bits flipped, under headers of this or another form."""
    _, inner = draw(events())
    value, headers = FORMS[draw(st.sampled_from(list(FORMS)))](draw(st.one_of(st.just(inner), st.binary(max_size=30))))
    for _ in range(draw(st.integers(0, 3))):
        place = draw(st.integers(0, max(0, len(value) - 1)))
        flipped = bytes([(value[place] if value else 0) ^ 1 << draw(st.integers(0, 7))])
        value = draw(st.sampled_from((value[:place], value[:place] + flipped + value[place + 1 :])))
    other = FORMS[draw(st.sampled_from(list(FORMS)))](b"")[1]
    return a_record(value, headers=draw(st.sampled_from((headers, headers, other, headers + other))))


@given(st.sampled_from(list(MODELS)), st.lists(accidents(), max_size=4))
def test_each_damaged_record_has_one_fate(kind: Kind, found: list[Record]) -> None:
    records = [a_record(each.value, offset, headers=each.headers) for offset, each in enumerate(found)]
    decoded = DECODER.decode(kind, kind, records, NOON)
    check(decoded, records)
    assert "internal" not in {each.reason for each in decoded.refused}
    for refused in decoded.refused:
        assert (refused.record.value, refused.record.headers) == (
            records[refused.record.offset].value,
            records[refused.record.offset].headers,
        )


def test_a_batch_of_all_forms_keeps_the_order_of_its_records() -> None:
    records = [record_of(form, value_of("outcome", latencyMs=place), place) for place, form in enumerate(FORMS)]
    records += [a_record(value_of("outcome", latencyMs=len(FORMS)), len(FORMS)), a_record(b"\0", len(FORMS) + 1)]
    decoded = decode("outcome", *records)
    assert [dict(each)["latencyMs"] for each in decoded.events["values"].to_pylist()] == [*range(len(FORMS) + 1)]
    assert refusal_reasons(decoded) == ["bad_framing"]


def refusal_reasons(decoded: DecodedBatch) -> list[str]:
    return [each.reason for each in decoded.refused]


# ── Records that only look like envelopes ─────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    "more",
    [
        pytest.param({"data": 1, "id": 2, "specversion": 1.0}, id="metrics named as in an envelope"),
        pytest.param({"user": True, "metrics": 3, "variations": 2}, id="metrics named as in an insight"),
    ],
)
def test_a_plain_event_may_have_field_names_of_an_envelope(more: dict[str, Any]) -> None:
    assert row(decode("outcome", a_record(value_of("outcome", **more))))["values"].keys() >= more.keys()


@pytest.mark.parametrize(
    "headers",
    [
        pytest.param((("ce_id", b"1"), ("ce_time", b"2026-01-01T00:00:00Z")), id="without ce_specversion"),
        pytest.param((("content-type", b"application/avro"),), id="another content type"),
        pytest.param((("content-type", b"text/cloudevents"),), id="a content type that resembles it"),
        pytest.param(
            (("content-type", b"application/cloudevents+json"), ("content-type", b"text/json")), id="not the last"
        ),
        pytest.param((("content-type", None), ("__value_schema_id", b"junk")), id="a schema ID that is none"),
    ],
)
def test_incomplete_envelope_headers_are_ignored(headers: Headers) -> None:
    found = row(decode("outcome", a_record(PLAIN, headers=headers)))
    assert (found["event_id"], found["event_time"]) == (None, NOON)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param({"user": {"keyId": 1}, "metrics": []}, id="a user without a key"),
        pytest.param({"user": {"keyId": "u"}, "metrics": [], "event": "e"}, id="a user beside other fields"),
        pytest.param({"user": {"keyId": "u"}}, id="a user alone"),
        pytest.param({"specversion": "1.0", "id": "1", "source": "/"}, id="an envelope without a type"),
        pytest.param([], id="an empty list"),
    ],
)
def test_a_body_that_only_resembles_an_envelope_is_an_invalid_event(body: Any) -> None:
    assert refusal(decode("outcome", json_record(body))).reason == "schema_violation"


def test_a_record_without_a_value_is_a_tombstone_whatever_its_headers() -> None:
    assert refusal(decode("outcome", a_record(None, headers=BINARY))).reason == "tombstone"


# ── Schema registry ───────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("value", "headers"),
    [
        pytest.param(b"\0", (), id="a magic byte alone"),
        pytest.param(b"\0\0\0", (), id="cut in the ID"),
        pytest.param(b"\0\0\0\0\7", (), id="no payload"),
        pytest.param(b"\1" + GUID[:9], (), id="cut in the GUID"),
        pytest.param(b"\1" + PLAIN, (), id="JSON where the GUID should be"),
        pytest.param(b"\0\0\0\0\7\2\4" + b"conv_1", (), id="Avro"),
        pytest.param(b"\0\0\0\0\7\0\x0a\6conv_1", (), id="Protobuf, with its message indexes"),
        pytest.param(b"\0\0\0\0\7[1]", (), id="a list"),
        pytest.param(b"\0\0\0\0\7\0\0\0\0\7" + PLAIN, (), id="framed twice"),
    ],
)
def test_a_frame_around_anything_but_a_json_object_is_bad_framing(value: bytes, headers: Headers) -> None:
    decoded = decode("outcome", a_record(value, headers=headers))
    assert problems_of(decoded) == ("bad_framing", [("schema_registry", "value")])
    assert "JSON serializer, not Avro or Protobuf" in refusal(decoded).message


def test_a_framed_event_that_breaks_the_contract_is_a_schema_violation() -> None:
    decoded = decode("outcome", record_of("schema ID", value_of("outcome", unitId=[7], event=...)))
    assert problems_of(decoded) == ("schema_violation", [("missing", "event"), ("string_type", "unitId")])


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("text", ["yesterday", "2026-02-30T10:15:30Z", "1999-12-31T23:59:59Z"])
def test_a_wrong_time_in_an_envelope_is_a_schema_violation(form: str, text: str) -> None:
    reason, problems = problems_of(decode("outcome", record_of(form, value_of("outcome", timestamp=text))))
    assert (reason, problems[0][1]) == ("schema_violation", "timestamp")


# ── CloudEvents ───────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("form", CLOUD)
def test_time_and_id_default_to_the_envelope(form: str) -> None:
    found = row(decode("outcome", record_of(form, value_of("outcome"))))
    assert (found["event_id"], found["event_time"]) == (CE_ID, parse_time(CE_TIME))


@pytest.mark.parametrize("form", CLOUD)
def test_time_and_id_of_the_event_take_precedence_over_the_envelope(form: str) -> None:
    found = row(
        decode("outcome", record_of(form, value_of("outcome", eventId="own", timestamp="2026-06-07T10:15:30Z")))
    )
    assert (found["event_id"], found["event_time"]) == ("own", parse_time("2026-06-07T10:15:30Z"))


@pytest.mark.parametrize("form", CLOUD)
def test_the_time_of_the_envelope_takes_precedence_over_that_of_a_replay(form: str) -> None:
    """The header has the time of the original record, which counts only if neither body nor envelope has a time."""
    record = record_of(form, PLAIN)
    again = a_record(record.value, headers=(*record.headers, ("evidence.timestamp", b"2026-06-07T08:00:00Z")))
    assert row(decode("outcome", again))["event_time"] == parse_time(CE_TIME)


def test_the_record_time_counts_if_event_and_envelope_have_none() -> None:
    headers = tuple(header for header in BINARY if header[0] != "ce_time")
    assert row(decode("outcome", a_record(PLAIN, headers=headers)))["event_time"] == NOON
    marked = (*headers, ("evidence.timestamp", b"2026-06-07T08:00:00Z"))
    found = row(decode("outcome", a_record(PLAIN, headers=marked)))
    assert found["event_time"] == parse_time("2026-06-07T08:00:00Z")


def test_event_ids_are_unique_per_source_and_have_a_bounded_length() -> None:
    def event_id(source: str, number: str) -> str:
        mine = {"ce_source": source.encode(), "ce_id": number.encode()}
        headers = tuple((name, mine.get(name, value)) for name, value in BINARY)
        return str(row(decode("outcome", a_record(PLAIN, headers=headers)))["event_id"])

    assert event_id("/a b", "c") != event_id("/a", "b c")
    assert event_id("/a", '1","2') != event_id('/a","1', "2")
    assert event_id("/" + "a" * 300, "1") != event_id("/" + "a" * 300, "2")
    assert len(event_id("/" + "a" * 3_000, "1")) < 256


def test_a_future_time_of_the_envelope_is_refused() -> None:
    headers = tuple((name, b"2027-01-01T00:00:00Z" if name == "ce_time" else value) for name, value in BINARY)
    assert refusal(decode("outcome", a_record(PLAIN, headers=headers))).reason == "future_timestamp"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        pytest.param("ce_specversion", b"0.3", id="an old version"),
        pytest.param("ce_specversion", b"1.0.2", id="a version of the document"),
        pytest.param("ce_specversion", None, id="no version"),
        pytest.param("ce_id", b"", id="an empty ID"),
        pytest.param("ce_source", b"\xff", id="no UTF-8"),
        pytest.param("ce_type", None, id="no type"),
    ],
)
def test_a_broken_attribute_is_bad_framing_even_if_the_value_is_an_event(name: str, value: bytes | None) -> None:
    headers = tuple((each, value if each == name else text) for each, text in BINARY)
    place = name.removeprefix("ce_")
    assert problems_of(decode("outcome", a_record(PLAIN, headers=headers))) == ("bad_framing", [("cloudevents", place)])


@pytest.mark.parametrize("time", [b"yesterday", b"2026-06-07T10:15:30", b"1999-12-31T23:59:59Z", b"\xff", b""])
def test_a_wrong_time_of_the_envelope_matters_only_if_the_event_has_none(time: bytes) -> None:
    headers = tuple((name, time if name == "ce_time" else value) for name, value in BINARY)
    decoded = decode("outcome", a_record(PLAIN, headers=headers))
    assert problems_of(decoded) == ("schema_violation", [("missing", "timestamp")])
    timed = value_of("outcome", timestamp="2026-06-07T10:15:30Z")
    assert row(decode("outcome", a_record(timed, headers=headers)))["event_time"] == 1_780_827_330_000_000


@pytest.mark.parametrize("absent", ["ce_id", "ce_source", "ce_type"])
def test_a_missing_attribute_is_bad_framing(absent: str) -> None:
    headers = tuple(header for header in BINARY if header[0] != absent)
    place = absent.removeprefix("ce_")
    assert problems_of(decode("outcome", a_record(PLAIN, headers=headers)))[1] == [("cloudevents", place)]


def structured(**changes: Any) -> dict[str, Any]:
    body = json.loads(FORMS["CloudEvent in structured mode"](PLAIN)[0])
    return {name: value for name, value in (body | changes).items() if value is not ...}


@pytest.mark.parametrize(
    ("body", "place"),
    [
        pytest.param(structured(specversion="0.3"), ("specversion",), id="an old version"),
        pytest.param(structured(specversion=1.0), ("specversion",), id="a number as version"),
        pytest.param(structured(id=7), ("id",), id="a number as ID"),
        pytest.param(structured(type=...), ("type",), id="no type"),
        pytest.param(structured(time=1780827330), ("time",), id="a number as time"),
        pytest.param(structured(data=...), ("data",), id="no data"),
        pytest.param(structured(data=None), ("data",), id="null as data"),
        pytest.param(structured(data_base64="e30="), ("data",), id="data twice"),
        pytest.param(structured(data=..., data_base64="%%"), ("data_base64",), id="no base64"),
        pytest.param(structured(data=..., data_base64=7), ("data_base64",), id="a number as base64"),
        pytest.param([structured()], ("value",), id="a batch under the content type of one"),
        pytest.param(VALID["outcome"], ("specversion",), id="an event without its envelope"),
        pytest.param("event", ("value",), id="a text"),
    ],
)
def test_a_broken_envelope_is_bad_framing(body: Any, place: tuple[str, ...]) -> None:
    headers = (("content-type", b"application/cloudevents+json"),)
    assert problems_of(decode("outcome", json_record(body, headers))) == ("bad_framing", [("cloudevents", *place)])


@pytest.mark.parametrize("media", ["cloudevents-batch+json", "cloudevents+avro", "cloudevents+protobuf"])
def test_batches_and_other_formats_are_bad_framing(media: str) -> None:
    decoded = decode("outcome", json_record([structured()], (("content-type", f"application/{media}".encode()),)))
    assert problems_of(decoded) == ("bad_framing", [("cloudevents", "content-type")])
    assert "publish a record for each event" in refusal(decoded).message


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(structured(data="<outcome/>", datacontenttype="application/xml"), id="XML"),
        pytest.param(structured(data=json.dumps(VALID["outcome"])), id="JSON as a text"),
        pytest.param(structured(data=[VALID["outcome"]]), id="a list"),
        pytest.param(structured(data=insight()[0]), id="an insight of FeatBit"),
    ],
)
def test_invalid_data_in_an_envelope_are_a_schema_violation(body: Any) -> None:
    assert refusal(decode("outcome", json_record(body))).reason == "schema_violation"


def test_data_that_are_not_json_are_refused() -> None:
    headers = tuple((name, b"application/avro" if name == "content-type" else text) for name, text in BINARY)
    assert refusal(decode("outcome", a_record(b"\2\4conv_1", headers=headers))).reason == "not_json"
    assert refusal(decode("outcome", json_record(structured(data=..., data_base64="AAH/")))).reason == "not_json"


def test_a_content_type_is_read_whatever_its_case() -> None:
    headers = (("content-type", b"Application/CloudEvents+JSON ;charset=utf-8"),)
    assert row(decode("outcome", json_record(structured(), headers)))["event_id"] == CE_ID


# ── FeatBit ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def custom(**properties: str) -> dict[str, Any]:
    return {"customizedProperties": [{"name": name, "value": value} for name, value in properties.items()]}


def test_an_evaluation_that_names_the_route_is_an_exposure() -> None:
    found = row(decode("exposure", json_record(insight())))
    names = ("event", "unit_id", "variation", "assignment_unit", "model_route", "prompt_version", "retrieval_profile")
    assert [found[name] for name in names] == [
        *("FlagValue", "conv_98271", "candidate", "conversation", "support_model_b", "support_v3", "baseline"),
    ]
    assert (found["fallback_used"], found["attributes"]) == (False, {"plan": "enterprise"})
    assert found["event_time"] == parse_time("2026-06-07T10:15:30.25Z")


def test_the_unit_of_an_insight_is_a_user_unless_a_property_names_another() -> None:
    properties = [each for each in insight()[0]["user"]["customizedProperties"] if each["name"] != "assignmentUnit"]
    found = row(decode("exposure", json_record(insight(user={"customizedProperties": properties})[0])))
    assert found["assignment_unit"] == "user"


def test_the_error_for_an_evaluation_without_a_route_lists_the_missing_fields() -> None:
    decoded = decode("exposure", json_record(insight(user=custom(plan="free"))))
    missing = ("modelRoute", "promptVersion", "retrievalProfile")
    assert problems_of(decoded) == ("schema_violation", [("missing", name) for name in missing])
    assert "put it into the user's custom property modelRoute" in refusal(decoded).message


def served(value: str, book: ContractBook = BOOK, **properties: str) -> DecodedBatch:
    """Decode an evaluation that served the value."""
    evaluation = insight()[0]["variations"][0]
    if book is not BOOK:
        evaluation["featureFlagKey"] = "f"
    ran = {"modelRoute": "m", "promptVersion": "p", "retrievalProfile": "r"}
    body = insight(
        user=custom(**ran, **properties), variations=[evaluation | {"variation": {"id": "1", "value": value}}]
    )
    return decode("exposure", json_record(body), book=book)


@pytest.mark.parametrize(
    ("kind", "variations", "value", "name"),
    [
        pytest.param("string", "{control: model_a, b: model_b}", "model_b", "b", id="text"),
        pytest.param("boolean", "{'on': true, 'off': false}", "true", "on", id="boolean"),
        pytest.param("number", "{control: 1, b: 2.5}", "2.50", "b", id="number"),
        pytest.param("json", "{control: {modelRoute: a}, b: {modelRoute: b}}", '{"modelRoute": "b"}', "b", id="route"),
        pytest.param(
            "json", "{control: {modelRoute: a}, b: {modelRoute: b}}", "b", "b", id="name, as relays may send it"
        ),
    ],
)
def test_the_variation_of_an_evaluation_is_the_one_that_serves_its_value(
    kind: str, variations: str, value: str, name: str
) -> None:
    book = ContractBook([load_contract(f"flag: {{key: f, type: {kind}, variations: {variations}}}", "f.yaml")])
    assert row(served(value, book))["variation"] == name


def test_a_value_that_no_variation_serves_is_an_unknown_variation() -> None:
    assert refusal(served('{"modelRoute": ["other"]}' + " " * 900)).reason == "unknown_variation"


def test_a_featbit_insight_must_name_its_variation_if_two_variations_serve_its_value() -> None:
    text = "flag: {key: f, type: string, variations: {control: m, fallback: m}}"
    book = ContractBook([load_contract(text, "f.yaml")])
    assert (
        "served by control and fallback; name one in the user's custom property" in refusal(served("m", book)).message
    )
    assert row(served("m", book, variation="fallback"))["variation"] == "fallback"


def test_a_metric_that_names_flag_and_variation_is_an_outcome() -> None:
    user = custom(flagKey="support_answer_model_route", variation="candidate", plan="free")
    found = row(decode("outcome", json_record(insight(user=user, variations=[], metrics=[METRIC]))))
    assert (found["event"], found["unit_id"], found["variation"]) == (METRIC["eventName"], "conv_98271", "candidate")
    assert (found["values"], found["attributes"]) == ({"numericValue": 1.0}, {"plan": "free"})
    assert found["event_time"] == parse_time("2026-06-07T10:15:30.25Z")


def test_a_metric_may_name_an_experiment() -> None:
    user = custom(experimentKey="support_answer_model_route_2026_06", variation="candidate")
    found = row(decode("outcome", json_record(insight(user=user, variations=..., metrics=[METRIC]))))
    assert found["flag_key"] == "support_answer_model_route"


def test_a_featbit_metric_needs_no_flag() -> None:
    decoded = decode("outcome", json_record(insight(variations=..., metrics=[METRIC])))
    assert (decoded.refused, len(decoded.unit_events)) == ((), 1)


@pytest.mark.parametrize(
    ("kind", "body", "expected"),
    [
        pytest.param(
            "outcome",
            insight(user=custom(flagKey="support_answer_model_route"), variations=..., metrics=[METRIC]),
            ("schema_violation", [("missing", "variation")]),
            id="a metric without a variation",
        ),
        pytest.param("exposure", insight(variations=[]), ("bad_framing", [("featbit",)]), id="no event"),
        pytest.param("exposure", insight(metrics=[METRIC]), ("bad_framing", [("featbit",)]), id="two events"),
        pytest.param("exposure", insight() + insight(), ("bad_framing", [("featbit",)]), id="two insights"),
        pytest.param("exposure", [*insight(), 7], ("bad_framing", [("featbit",)]), id="no insight behind one"),
        pytest.param("exposure", [*insight(), insight()], ("bad_framing", [("featbit",)]), id="an array behind one"),
        pytest.param(
            "exposure", insight(variations=[7]), ("bad_framing", [("featbit", "variations", "0")]), id="a number"
        ),
        pytest.param("outcome", insight(), ("schema_violation", [("featbit", "variations")]), id="in the wrong topic"),
        pytest.param("guardrail", insight(), ("schema_violation", [("featbit", "variations")]), id="as a guardrail"),
        pytest.param(
            "exposure",
            insight(variations=[], metrics=[METRIC]),
            ("schema_violation", [("featbit", "metrics")]),
            id="a metric among exposures",
        ),
        pytest.param(
            "exposure",
            insight(user={"customizedProperties": [{"name": 7, "value": "free"}]}),
            ("bad_framing", [("featbit", "user", "customizedProperties", "0")]),
            id="a number for the name of a property",
        ),
        pytest.param(
            "exposure",
            insight(variations=[insight()[0]["variations"][0] | {"sendToExperiment": False}]),
            ("schema_violation", [("featbit", "variations", "0", "sendToExperiment")]),
            id="outside of experiments",
        ),
        pytest.param(
            "exposure",
            insight(variations=[insight()[0]["variations"][0] | {"timestamp": "now"}]),
            ("schema_violation", [("time_parsing", "timestamp")]),
            id="no time",
        ),
        pytest.param(
            "exposure",
            insight(variations=[{"timestamp": 1_780_827_330_250}]),
            ("schema_violation", [("missing", "flagKey"), ("missing", "variation")]),
            id="no flag",
        ),
    ],
)
def test_insights_without_exactly_one_valid_event_are_refused(
    kind: Kind,
    body: Any,
    expected: tuple[str, Any],
) -> None:
    assert problems_of(decode(kind, json_record(body))) == expected


# ── Refusals ──────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
def test_a_large_document_is_refused_about_as_quickly_as_it_is_parsed() -> None:
    """The model would take eighty times as long, for example for a batch of logs."""
    record = json_record({"resourceLogs": [{"name": "n", "values": [{"a": 1, "b": "c"}]}] * 10_000})
    value = record.value or b""

    def seconds(call: Callable[[], object]) -> float:
        began = time.thread_time()  # CPU time, which a busy machine does not add to
        call()
        return time.thread_time() - began

    reading = min(seconds(lambda: from_json(value)) for _ in range(5))
    assert problems_of(decode("exposure", record))[0] == "schema_violation"
    assert min(seconds(lambda: decode("exposure", record)) for _ in range(5)) < 15 * reading


def test_details_never_repeat_values_of_the_record() -> None:
    secret = "s3cret"
    bodies = [
        structured(specversion=secret),
        structured(time=secret),
        structured(data=secret),
        insight(user=custom(modelRoute=secret)),
        insight(variations=[secret]),
    ]
    records = [json_record(body) for body in bodies]
    records += [
        a_record(PLAIN, headers=(*BINARY, ("ce_time", secret.encode()))),
        a_record(b"\0" + secret.encode()),
    ]
    for record in records:
        only = refusal(decode("exposure", record))
        assert secret not in only.details + only.message


@pytest.mark.parametrize("depth", [100, 198, 250, 5_000])
def test_deeply_nested_data_are_refused(depth: int) -> None:
    deep = ('{"a":' * depth + "1" + "}" * depth).encode()
    decoded = decode("outcome", *(record_of(form, deep, offset) for offset, form in enumerate(FORMS)))
    assert {each.reason for each in decoded.refused} <= {"bad_framing", "schema_violation", "not_json"}
    assert len(decoded.refused) == len(FORMS)
