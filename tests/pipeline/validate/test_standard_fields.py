"""Every standard field means the same in every spelling, on the decoder's slow and fast paths."""

import json

import pytest

from contracts.flags import Metric
from contracts.metrics.request_fields import CALL_FIELDS
from contracts.wire.spellings import EVENT_FIELDS
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.validator import RecordValidator
from tests.support.pipeline.decoding import MAX_FUTURE
from tests.support.pipeline.records import BOOK, CONTRACT, NOON, VALID, a_record, record
from tests.support.spellings import SPELLINGS
from unit_metrics.kernel.event_readings import NamedEvents, read_field

VALUES = {
    "event": ["done", 5],
    "flagKey": [CONTRACT.flag_key],
    "experimentKey": [CONTRACT.experiment_key],
    "unitId": ["ada", 42, 2**63 - 1],
    "variation": ["control"],
    "timestamp": ["2026-06-07T10:15:30Z", 1_780_827_330_250, "1780827330"],
    "eventId": ["e1", "7", 0],
    "attributes": [{"plan": "team"}],
    "segments": [["staff"], "staff"],
    "traceId": ["t1", 9],
    "assignmentUnit": ["user"],
    "modelRoute": ["a", 4],
    "promptVersion": ["p", 3.5],
    "retrievalProfile": ["r"],
    "fallbackUsed": [True, "true"],
    "failed": [True, 1],
    "cancelled": [True],
    "errorType": ["RateLimitError", 429],
    "evidence.calls": [[{"model": "a", "inputTokens": 3}], []],
    "reason": ["rule"],
    "settings": [{"effort": "low"}],
    "userRequestId": ["r1", 3],
    "guardrail": ["unsafe"],
    "value": [0.5, "0.5"],
    "severity": ["warning", "WARNING"],
    "confirmed": [False],
}


def decode(kind, *events):
    """Return the stored events. Each is decoded twice: before and after the decoder has learned its spelling."""
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    records = [a_record(json.dumps(event).encode(), offset) for offset, event in enumerate(events)]
    first, second = (decoder.decode(kind, kind, records, NOON) for _ in range(2))
    assert first.refused == second.refused == ()
    stored = [batch.events if len(batch.events) else batch.unit_events for batch in (first, second)]
    assert stored[0].to_pylist() == stored[1].to_pylist()
    return stored[0]


@pytest.mark.slow_variations
@pytest.mark.parametrize("kind", EVENT_FIELDS)
def test_a_field_of_events_is_stored_alike_in_every_spelling(kind):
    for field in sorted(EVENT_FIELDS[kind]):
        others = {name: value for name, value in VALID[kind].items() if name != field}
        for value in VALUES[field]:
            names = [spell(field) for spell in SPELLINGS.values()]
            events = decode(kind, *(others | {name: value} for name in names))
            rows = events.drop_columns(["offset", "value", "checksum"]).to_pylist()
            for name, row in zip(names, rows, strict=True):
                row["values"] = {key: number for key, number in row["values"] or () if key != name or key == "value"}
            assert rows == [rows[0]] * len(names), (field, value)


@pytest.mark.parametrize("field", CALL_FIELDS)
def test_a_metric_reads_a_call_field_in_every_spelling(field):
    names = [spell(field) for spell in SPELLINGS.values()]
    events = decode("outcome", *({"event": "call", "unitId": "ada", name: 3} for name in names))
    assert [dict(values) for values in events["values"].to_pylist()] == [{name: 3} for name in names]

    for name in names:
        metric = Metric("metric", "call", name, "mean", "mean", 1, "decrease")
        assert [metric.read(dict(values)) for values in events["values"].to_pylist()] == [3] * len(names)
        assert read_field(metric, events["values"]).tolist() == [3] * len(names)
        assert NamedEvents(events).readings(metric).to_pylist() == [3] * len(names)


@pytest.mark.parametrize(("field", "number"), [("latencyMs", 1), ("latency_ms", 2), ("Solved", None)])
def test_the_exact_name_comes_first_and_a_custom_field_has_no_other_spelling(field, number):
    events = decode("outcome", {"event": "call", "unitId": "ada", "latencyMs": 1, "latency_ms": 2, "solved": True})
    metric = Metric("metric", "call", field, "mean", "mean", 1, "decrease", default=-1)
    assert metric.read(dict(events["values"][0].as_py())) == (number or -1)
    assert read_field(metric, events["values"]).tolist() == [number or -1]
    assert NamedEvents(events).readings(metric).to_pylist() == [number or -1]


@pytest.mark.parametrize(
    "numbers", [{"unit_id": 5}, {"Variation": 0.3}, {"flag_key": 1}, {"Segments": 3}, {"time_stamp": 12.5}], ids=str
)
def test_a_number_stays_a_metric_if_the_outcome_does_not_need_it(numbers):
    [row] = decode("outcome", {"event": "done", "unitId": "ada", **numbers}).to_pylist()
    assert (row["unit_id"], row["variation"], row["segments"], dict(row["values"])) == ("ada", "", None, numbers)
    assert row["event_time"] == row["record_time"]


def test_a_numeric_id_is_also_a_value_and_is_decoded_quickly(monkeypatch):
    records = [record("outcome", number, unitId=..., unit_id=42, event_id=number) for number in range(3)]
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    decoder.decode("outcome", "outcomes", records, NOON)

    monkeypatch.delattr(RecordValidator, "_validate_or_raise")
    rows = decoder.decode("outcome", "outcomes", records, NOON).events.to_pylist()
    assert [dict(row["values"])["event_id"] for row in rows] == [0, 1, 2]
    assert [row["event_id"] and row["event_id"][:2] for row in rows] == [None, "1~", "2~"]


@pytest.mark.parametrize("kind", EVENT_FIELDS)
@pytest.mark.parametrize("number", [7, 2**63 - 1, 2**70])
def test_a_numeric_id_in_another_spelling_is_shared_only_by_equal_records(kind, number):
    event = VALID[kind] | {"event_id": number}
    events = decode(kind, event, dict(reversed(event.items())), event | {"attributes": {"plan": "other"}})
    first, copy, other = events["event_id"].to_pylist()
    assert first == copy != other


@pytest.mark.parametrize("kind", EVENT_FIELDS)
def test_a_declared_id_may_be_any_number_but_0(kind):
    events = decode(kind, *(VALID[kind] | {"eventId": number} for number in (7, 0)))
    assert events["event_id"].to_pylist() == ["7", None]


def test_the_id_of_an_envelope_comes_before_a_guessed_id():
    envelope = {"specversion": "1.0", "type": "done", "source": "/shop", "id": "a"}
    events = decode("outcome", envelope | {"data": VALID["outcome"] | {"event_id": 7}})
    assert events["event_id"].to_pylist() == ['["/shop","a"]']
