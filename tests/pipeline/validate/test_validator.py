"""The verdict on a record does not depend on the other records of its batch."""

import base64
import json
from typing import Any, Final

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from contracts.dead_letters import RecordRefusal
from contracts.events import MODELS
from contracts.flags import ContractBook, load_contract
from contracts.records import Record
from contracts.wire.columns import Kind
from pipeline.validate.decoder import BatchDecoder, DecodedBatch
from pipeline.validate.validator import RecordNames, RecordValidator, extract_names
from tests.support.pipeline.decoding import MAX_FUTURE, check
from tests.support.pipeline.envelope_forms import FORMS, Headers, insight, record_of
from tests.support.pipeline.lab import contract, outcome
from tests.support.pipeline.records import BOOK, NOON, VALID, a_record, value_of

MOST: Final = 1 << 16
JUDGE: Final = RecordValidator(BOOK, MOST, MAX_FUTURE)
EXPERIENCED: Final = BatchDecoder(BOOK, MOST, MAX_FUTURE)
"""Has decoded the batches of all earlier examples, and learned names from them."""


# ── Records built token by token, so that names may repeat and texts may be broken ────────────────────────────────────

_ODD: Final = (
    "null",
    "true",
    '""',
    '" "',
    "0",
    "-0",
    "-0.0",
    "1e400",
    "NaN",
    "-Infinity",
    "1" * 40,
    "9" * 4_400,
    '"\\ud800"',
    '"\\ud83d\\ude00"',
    '"\\u0000"',
    '"\xff"',
    '"\x01"',
    '"é"',
    '"candidate"',
    '"' + "i" * 300 + '"',
    "[]",
    "{}",
    "[" * 190 + "]" * 190,
    "[" * 250 + "]" * 250,
    '{"a": {"eventId": "inner"}}',
)
_TIMES: Final = (
    '"2026-06-07T11:30:00.25Z"',
    '"2026-06-07t11:30:00.123456789+02:00"',
    '"2026-02-29T11:30:00Z"',
    '"2024-02-29T11:30:00Z"',
    '"2026-04-31T11:30:00Z"',
    '"2026-12-31T23:59:59Z"',
    '"2026-06-07T24:30:00Z"',
    '"2026-06-07T11:30:00"',
    '"2026-06-07T11:30:00,5Z"',
    '"2026-06-07T11:30:00Z\\n"',
    '"1999-12-31T23:59:59Z"',
    '"2000-01-01T00:30:00+01:00"',
    '"\uff12026-06-07T11:30:00Z"',
    '"yesterday"',
)
_ATTRIBUTES: Final = {
    "specversion": '"1.0"',
    "type": '"com.example"',
    "source": '"/support"',
    "id": '"A-1"',
    "time": '"2026-06-07T11:30:00Z"',
}
_odd = st.sampled_from(_ODD)
_times = st.sampled_from(_TIMES)
_spaces = st.sampled_from(("", "", "", " ", "\n\t\r", "\f", "\ufeff"))


def token(text: str) -> bytes:
    """Return the text in UTF-8, except for `ÿ`, which stands for a byte that is not UTF-8."""
    return text.encode().replace("\xff".encode(), b"\xff")


@st.composite
def objects(draw: st.DrawFn, fields: dict[str, str], odd: dict[str, st.SearchStrategy[str]]) -> str:
    """Return a JSON object with these fields in any order, some of them changed, left out, added or repeated."""
    pairs = draw(st.permutations(list(fields.items()))) if draw(st.booleans()) else list(fields.items())
    for _ in range(draw(st.sampled_from((0, 0, 1, 1, 2, 3)))):
        place = draw(st.integers(0, len(pairs)))
        name = draw(st.sampled_from(sorted(odd)))
        pairs[place : place + draw(st.integers(0, 1))] = [(name, draw(odd[name]))] * draw(st.integers(0, 2))
    space = draw(_spaces)
    return "{" + ",".join(f'"{name}"{space}:{text}{space}' for name, text in pairs) + "}" + space


@st.composite
def events(draw: st.DrawFn, kind: Kind) -> str:
    """Return an event of the kind, or one with a few errors."""
    fields = {name: json.dumps(value) for name, value in VALID[kind].items()}
    if draw(st.booleans()):
        fields.pop("timestamp", None)
    names = (*fields, "flagKey", "latencyMs", "more", "reason", "attributes", *_ATTRIBUTES, "data", "\\u0065vent")
    odd = {name: _odd | st.just('"x"') for name in names}
    odd |= {"eventId": _odd | st.just('"own"'), "timestamp": _times | _odd}
    return draw(objects(fields, odd))


@st.composite
def envelopes(draw: st.DrawFn, data: str) -> str:
    """Return a CloudEvents envelope around the text, or one with a few errors."""
    inner = {"data": data}
    if draw(st.integers(0, 3)) == 0:
        inner = {"data_base64": json.dumps(base64.b64encode(token(data)).decode())}
    odd = {name: _odd | st.just('"1.0"') for name in (*_ATTRIBUTES, "data", "data_base64", "extension", "", "\\u0069d")}
    odd |= {"data": st.just(data) | _odd, "extension": st.just(data) | _odd, "time": _times | _odd}
    return draw(objects(_ATTRIBUTES | inner, odd))


_OTHERS: Final = st.sampled_from([json.dumps(insight()), json.dumps(insight() + insight()), "[]", "7", '"text"'])


@st.composite
def headers(draw: st.DrawFn) -> Headers:
    """Return headers of CloudEvents or others, some of them changed, left out or repeated."""
    binary = [(f"ce_{name}", token(json.loads(text))) for name, text in _ATTRIBUTES.items()]
    media = [
        b"application/cloudevents+json",
        b"Application/CloudEvents+JSON ; charset=utf-8",
        b"application/json",
        b"application/cloudevents-batch+json",
        b"application/cloudevents",
        b"text/cloudevents",
        b"\xff",
        b"",
        None,
    ]
    content_type = ("content-type", draw(st.sampled_from(media)))
    drawn_headers: list[tuple[str, bytes | None]] = list(
        draw(st.sampled_from(((), (), [content_type], binary, [*binary, content_type])))
    )
    values = st.none() | st.sampled_from([token(text.strip('"')) for text in (*_ODD, *_TIMES)] + media[:3])
    others = ["content-type", "ce_specversion", "ce_id", "ce_time", "traceparent", "__value_schema_id"]
    for _ in range(draw(st.sampled_from((0, 0, 0, 1, 2)))):
        place = draw(st.integers(0, len(drawn_headers)))
        more = draw(st.lists(st.tuples(st.sampled_from(others), values), max_size=2))
        drawn_headers[place : place + draw(st.integers(0, 1))] = more
    if draw(st.integers(0, 5)) == 0:
        drawn_headers.append(("evidence.timestamp", b"2026-06-07T08:00:00Z"))
    return tuple(drawn_headers)


@st.composite
def records(draw: st.DrawFn, kind: Kind) -> Record:
    """Return a record: plain or in envelopes, even in several of one kind, whole or broken; or a tombstone."""
    text = draw(
        st.one_of(events(kind), events(kind), events(kind), events(draw(st.sampled_from(list(MODELS)))), _OTHERS)
    )
    for _ in range(draw(st.sampled_from((0, 0, 1, 1, 1, 2)))):
        text = draw(envelopes(text))
    value = token(text)
    for _ in range(draw(st.sampled_from((0, 0, 0, 1, 2)))):
        value = draw(st.sampled_from((b"\0\0\0\0\7", b"\1" + b"g" * 16, b"\0\0", b"\2"))) + value
    if draw(st.integers(0, 7)) == 0:
        place = draw(st.integers(0, len(value)))
        value = value[:place] + draw(st.binary(max_size=2)) + value[place + draw(st.integers(0, 2)) :]
    return a_record(
        draw(st.sampled_from((value,) * 20 + (None, b"", b"{", b"null"))),
        timestamp=draw(st.sampled_from((NOON // 1000, NOON // 1000, NOON // 1000, -1))),
        headers=draw(headers()),
    )


# ── The same verdict ──────────────────────────────────────────────────────────────────────────────────────────────────


def rows(decoded: DecodedBatch) -> dict[int, dict[str, Any]]:
    """Return the events by offset, with maps as dicts, because metrics have no order, and times in µs."""
    events = pa.concat_batches([decoded.events, decoded.unit_events])
    for name in ("record_time", "event_time"):
        place = events.schema.get_field_index(name)
        events = events.set_column(place, name, events[name].view(pa.int64()))
    found = {row["offset"]: row for row in events.to_pylist()}
    for row in found.values():
        row |= {name: dict(row[name]) for name in ("values", "attributes") if row[name] is not None}
    return found


_NO_FLAG: Final = a_record(value_of("outcome", flagKey=...), timestamp=-1)
"""It has two errors. The fast reader finds one of them first, the model the other."""


@pytest.mark.slow
@given(
    st.sampled_from(list(MODELS)).flatmap(
        lambda kind: st.tuples(st.just(kind), st.lists(records(kind), max_size=6), st.sampled_from(list(FORMS)))
    )
)
@example(("outcome", [a_record(value_of("outcome")), _NO_FLAG], "schema ID"))
def test_a_record_is_accepted_or_refused_alike_in_a_batch_and_alone(drawn: tuple[Kind, list[Record], str]) -> None:
    kind, some, form = drawn
    some += [record_of(form, value_of(kind)), a_record(value_of(kind))]
    batch = [a_record(each.value, n, timestamp=each.timestamp, headers=each.headers) for n, each in enumerate(some)]
    verdicts = [JUDGE.validate(kind, record, NOON) for record in batch]
    alone = [BatchDecoder(BOOK, MOST, MAX_FUTURE).decode(kind, kind, [record], NOON) for record in batch]
    for decoder in (EXPERIENCED, BatchDecoder(BOOK, MOST, MAX_FUTURE)):
        decoded = decoder.decode(kind, kind, batch, NOON)
        check(decoded, batch)
        assert list(decoded.refused) == [verdict for verdict in verdicts if isinstance(verdict, RecordRefusal)]
        assert rows(decoded) == {offset: row for each in alone for offset, row in rows(each).items()}


_IN_HEADERS: Final = {
    "ce_specversion": [b"1.0", b"0.3"],
    "ce_id": [b"1", b'"quoted"', b"x" * 300, b""],
    "ce_source": [b"/chat", "/ü".encode(), b"\xff"],
    "ce_type": [b"answer", None],
    "ce_time": [b"2026-06-07T10:15:30Z", b"today", b"", None],
    "content-type": [b"application/json", b"application/cloudevents+json", None],
}
"""Values of headers; the first is the usual one."""


@given(st.data())
def test_batches_of_cloudevents_get_the_same_results_as_the_validator(data: st.DataObject) -> None:
    absent = data.draw(st.sampled_from(["", "", "ce_time", "ce_id", "content-type"]))
    batch = []
    for offset in range(data.draw(st.integers(1, 4))):
        headers = {name: values[0] for name, values in _IN_HEADERS.items()}
        if odd := data.draw(st.none() | st.sampled_from([*_IN_HEADERS])):
            headers[odd] = data.draw(st.sampled_from(_IN_HEADERS[odd]))
        headers.pop(absent, None)
        value = data.draw(st.just(value_of("outcome", timestamp=...)) | records("outcome").map(lambda each: each.value))
        batch.append(a_record(value, offset, headers=[*headers.items()]))

    decoded = EXPERIENCED.decode("outcome", "outcome", batch, NOON)
    verdicts = [JUDGE.validate("outcome", record, NOON) for record in batch]
    assert list(decoded.refused) == [verdict for verdict in verdicts if isinstance(verdict, RecordRefusal)]
    one_by_one = EXPERIENCED.decode("outcome", "outcome", [*batch, a_record(b"{", len(batch))], NOON)
    assert rows(decoded) == rows(one_by_one)


def test_a_served_value_stands_for_its_variation() -> None:
    """Flag SDKs return the value, so services publish `true` for a variation that the flag file calls `on`."""
    flag = "flag: {key: f, type: boolean, variations: {'on': true, 'off': false}}"
    judge = RecordValidator(ContractBook([load_contract(flag, "f.yaml")]), MOST, MAX_FUTURE)
    found = []
    for value in (True, "false", "on", "other"):
        event = json.dumps({**VALID["exposure"], "flagKey": "f", "experimentKey": None, "variation": value})
        judged = judge.validate("exposure", a_record(event.encode()), NOON)
        found.append(judged.reason if isinstance(judged, RecordRefusal) else judged.event.variation)
    assert found == ["on", "off", "on", "unknown_variation"]


# ── What a refused record names ───────────────────────────────────────────────────────────────────────────────────────


def names(value: bytes | None, headers: Headers = (), key: bytes | None = None) -> RecordNames:
    return extract_names(a_record(value, key=key, headers=headers))._replace(event_time=None)


def test_flag_variation_and_unit_are_extracted_from_an_invalid_event() -> None:
    assert names(b'{"flagKey": "route", "unitId": 7, "variation": "b"}') == RecordNames("route", "b", "7")
    assert names(b'{"flag_key": "route", "unit_id": "u"}') == RecordNames("route", None, "u")
    assert names(b'{"experimentKey": "route_test", "variation": 7}') == RecordNames("route_test", "7")


@pytest.mark.parametrize("form", FORMS)
def test_flag_variation_and_unit_are_extracted_from_an_envelope(form: str) -> None:
    value, headers = FORMS[form](outcome("u1", 1))
    assert names(value, headers)[:3] == ("route", "control", "u1")


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("own_id", [{}, {"eventId": 7}, {"eventId": 0}, {"event_id": "a"}, {"event_id": 7}])
def test_a_record_has_the_name_and_id_that_it_would_have_as_an_event(form: str, own_id) -> None:
    value, headers = FORMS[form](outcome("u1", 1, **own_id))
    record = a_record(value, headers=headers)
    decoder = BatchDecoder(ContractBook([contract()]), MOST, MAX_FUTURE)
    [event] = decoder.decode("outcome", "outcomes", [record], NOON).events.to_pylist()
    found = extract_names(record)
    assert (found.event, found.event_id) == (event["event"], event["event_id"])


@pytest.mark.parametrize("value", [None, b"", b"\0", b"{}", b"[" * 9_999, b"\xff", b'"text"'])
@pytest.mark.parametrize("headers", [(), (("ce_specversion", b"1.0"),)], ids=["bare", "as a CloudEvent"])
def test_no_flag_or_variation_is_extracted_from_a_record_that_is_not_an_event(
    value: bytes | None, headers: Headers
) -> None:
    assert names(value, headers) == RecordNames()


@pytest.mark.parametrize("value", [None, b"{", b'{"flagKey": [1]}'])
def test_the_unit_defaults_to_the_record_key(value: bytes | None) -> None:
    assert names(value, key=b"u1") == RecordNames(unit="u1")
    assert names(b'{"unitId": "u2"}', key=b"u1") == RecordNames(unit="u2")


def test_long_names_are_cut() -> None:
    subject = names(json.dumps(dict.fromkeys(("flagKey", "event", "eventId"), "x" * 10_000)).encode())
    assert subject == RecordNames("x" * 200)


@pytest.mark.parametrize(
    ("timestamp", "time"),
    [('"2026-06-07T12:00:00Z"', 1_780_833_600_000_000), ("1780833600", 1_780_833_600_000_000), ('"noon"', None)],
)
def test_a_refused_record_keeps_the_time_that_it_states(timestamp, time):
    assert extract_names(a_record(f'{{"unitId": "u", "timestamp": {timestamp}}}'.encode())).event_time == time
