"""Learned spellings give the same events as the pydantic model, without running the model."""

import json
import random
import re
from collections import Counter

import pyarrow as pa
import pytest

from contracts.dead_letters import RecordRefusal
from contracts.events import MODELS
from contracts.flags import ContractBook
from contracts.wire.numeric_ids import is_guessed_id
from pipeline.validate import decoder as decoding
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.validator import RecordValidator
from tests.support.pipeline import lab
from tests.support.pipeline.decoding import MAX_FUTURE, check
from tests.support.pipeline.envelope_forms import CE_TIME, FORMS, METRIC, SERVED, insight, record_of
from tests.support.pipeline.records import BOOK, NOON, VALID, a_record


def snake(name):
    return re.sub("[A-Z]", lambda letter: "_" + letter[0].lower(), name)


def renamed(event, rename):
    return {rename(name): value for name, value in event.items()}


DOCUMENTED = {
    "Unix seconds": lambda event: event | {"timestamp": 1_780_827_330.25},
    "Unix milliseconds": lambda event: event | {"timestamp": 1_780_827_330_250},
    "Unix nanoseconds as text": lambda event: event | {"timestamp": "1780827330250000000"},
    "snake_case": lambda event: renamed(event, snake),
    "PascalCase": lambda event: renamed(event, lambda name: name[0].upper() + name[1:]),
    "further fields": lambda event: event | {"service": "support", "request": {"tags": ["a"]}},
    "texts for all": lambda event: {name: json.dumps(value).strip('"') for name, value in event.items()},
    "numbers for texts": lambda event: event | {"unitId": 7, "attributes": {"seats": 3}},
    "numbers in snake_case": lambda event: renamed(event | {"unitId": 7, "eventId": 8, "timestamp": 1.78e9}, snake),
    "a text for a list": lambda event: event | {"segments": "paid"},
    "null and empty texts": lambda event: event | {"experimentKey": "", "latencyMs": None, "fallbackUsed": None},
    "the served value": lambda event: event | {"variation": SERVED},
    "a route in outcomes": lambda event: (VALID["exposure"] | event) if "latencyMs" in event else event,
}

VALUES = (
    *(None, "", " ", "x", "7", "1e999", "true", "No", "SEVERE", "candidate", "support_answer_model_route", "u" * 300),
    *(
        0,
        1,
        2,
        1.5,
        True,
        False,
        10**30,
        10**400,
        1_780_827_330,
        1_780_827_330_250,
        "1780827330",
        "0001-01-01T00:00:00Z",
    ),
    *("2026-06-07T10:15:30+0200", "2026-02-30T10:15:30Z", [], ["a", 1, None], {}, {"a": 1, "b": None, "c": [1]}),
    json.loads("[" * 9 + "]" * 9),
    json.loads("[" * 210 + "]" * 210),
)
NAMES = ("service", "unit_id", "event_id", "value", "guardrail", "severity", "modelRoute", "specversion", 'a"b', "")
NAMES += ("Timestamp", "trace_id", "Variation", "experiment_key")


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("envelope", [None, "CloudEvent in structured mode", "schema ID"])
def test_documented_spellings_rarely_need_the_slow_path_even_if_mixed(kind, envelope, monkeypatch) -> None:
    judged = []
    judge = RecordValidator.validate
    monkeypatch.setattr(RecordValidator, "validate", lambda *given: judged.append(given) or judge(*given))
    values = [json.dumps(spell(VALID[kind])).encode() for spell in DOCUMENTED.values()]
    records = [record_of(envelope, each, n) if envelope else a_record(each, n) for n, each in enumerate(values)]
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    assert decoder.decode(kind, kind, records, NOON).refused == ()

    judged.clear()
    assert len(decoder.decode(kind, kind, records, NOON).events) == len(records)
    assert judged == []


@pytest.mark.parametrize("time", ["", "1780827330", "0001-01-01T00:00:00Z"])
def test_an_envelope_time_must_use_the_standard_format(time) -> None:
    good = record_of("CloudEvent in structured mode", json.dumps(VALID["outcome"]).encode())
    bad = good._replace(offset=1, value=good.value.replace(CE_TIME.encode(), time.encode()))
    decoded = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE).decode("outcome", "outcomes", [good, bad], NOON)
    assert [(each.record, each.reason) for each in decoded.refused] == [(bad, "schema_violation")]


def draw_records(rng, kind):
    """Return records of a few producers. Each has its own spelling, and other values in some fields now and then."""
    names = [*(field.alias for field in MODELS[kind].model_fields.values()), *VALID[kind], *NAMES]
    producers = []
    for _ in range(rng.randint(1, 6)):
        event = VALID[kind] | rng.choice([{}, {}, VALID["exposure"], VALID["guardrail"]])
        for spell in rng.sample([*DOCUMENTED.values()], rng.randint(0, 2)):
            event = spell(event)
        producers.append((event, rng.sample([*names, *event], 3), rng.choice([None, None, None, *FORMS])))

    records = []
    for offset in range(120):
        event, unsteady, envelope = rng.choice(producers)
        event = event | {name: rng.choice(VALUES) for name in unsteady if rng.random() < 0.3}
        absent = [name for name in event if rng.random() < (0.3 if name in unsteady else 0.01)]
        if rng.random() < 0.1:
            absent += [name for name, value in event.items() if isinstance(value, int | float)]
        value = json.dumps({name: value for name, value in event.items() if name not in absent}).encode()
        records.append(record_of(envelope, value, offset) if envelope else a_record(value, offset))
    return records


@pytest.mark.slow_variations
@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("seed", [*range(10), 37, 81])
def test_the_decoder_agrees_with_pydantic_whatever_records_it_read_before(kind, seed) -> None:
    assert_agreement(kind, draw_records(random.Random(seed), kind))  # noqa: S311


def usual_insight(kind, user=0):
    """Return an evaluation or a metric of FeatBit, with the user's own ID, time, attribute and number."""
    [body] = insight() if kind == "exposure" else insight(variations=[], metrics=[METRIC | {"numericValue": user / 8}])
    assigned = {"flagKey": "support_answer_model_route", "variation": "candidate"} if kind == "outcome" else {}
    properties = assigned | {"email": f"{user}@example.com"}
    body["user"]["customizedProperties"] += [{"name": name, "value": value} for name, value in properties.items()]
    body["user"]["keyId"] = f"user_{user}"
    (body["variations"] or body["metrics"])[0]["timestamp"] += user
    return body


@pytest.mark.parametrize("kind", ["exposure", "outcome"])
def test_featbit_insights_rarely_need_the_slow_path(kind, monkeypatch) -> None:
    opened = []
    open_envelope = decoding.open_envelope
    monkeypatch.setattr(decoding, "open_envelope", lambda *given: opened.append(given) or open_envelope(*given))
    records = [a_record(json.dumps([usual_insight(kind, user)]).encode(), user) for user in range(50)]
    assert len(BatchDecoder(BOOK, 1 << 20, MAX_FUTURE).decode(kind, kind, records, NOON).events) == len(records)
    assert len(opened) <= 4


def places_in(container):
    """Yield each object or array in a JSON value, with each of its keys or indices."""
    for key, value in container.items() if isinstance(container, dict) else enumerate(container):
        yield container, key
        if isinstance(value, dict | list):
            yield from places_in(value)


def draw_insights(rng, kind):
    """Return usual insights, and some in which a part has another value, is absent or is there twice."""
    records = []
    for offset in range(400):
        bodies = [usual_insight(kind if rng.random() < 0.95 else rng.choice(["exposure", "outcome"]), offset)]
        container, key = rng.choice([*places_in(bodies)])
        change = rng.random()
        if change < 0.6:
            container[key] = rng.choice([*VALUES, "failed", "reason", "experimentKey", "control"])
        elif change < 0.7:
            del container[key]
        elif change < 0.8 and isinstance(container, list):
            container.append(container[key])
        value = json.dumps(bodies[0] if bodies and rng.random() < 0.2 else bodies).encode()
        records.append(
            record_of(rng.choice([*FORMS]), value, offset) if rng.random() < 0.05 else a_record(value, offset)
        )
    return records


@pytest.mark.slow_variations
@pytest.mark.parametrize("kind", ["exposure", "outcome"])
@pytest.mark.parametrize("seed", range(3))
def test_the_decoder_agrees_with_full_validation_on_featbit_insights(kind, seed) -> None:
    assert_agreement(kind, draw_insights(random.Random(seed), kind))  # noqa: S311


def assert_agreement(kind, records) -> None:
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    judge = RecordValidator(BOOK, 1 << 20, MAX_FUTURE)
    for batch in (records[:40], records[40:]):
        decoded = decoder.decode(kind, kind, batch, NOON)
        check(decoded, batch)
        verdicts = {record.offset: judge.validate(kind, record, NOON) for record in batch}
        assert [*decoded.refused] == [each for each in verdicts.values() if isinstance(each, RecordRefusal)]

        for events in (decoded.events, decoded.unit_events):
            for row, time in zip(events.to_pylist(), events["event_time"].view(pa.int64()).to_pylist(), strict=True):
                verdict = verdicts[row["offset"]]
                assert Counter(decoded.odd_fields.get(row["offset"], ())) == Counter(verdict.odd)
                assert time == verdict.event.timestamp or verdict.event.timestamp is None
                assert_same(row, verdict)


def assert_same(row, verdict) -> None:
    event = verdict.event
    unchecked = {"value", "attributes", "segments", "event_id"}
    for name in type(event).model_fields.keys() & row.keys() - unchecked:
        if name != "flag_key" or event.experiment_key is None:
            assert (row[name] or None) == (getattr(event, name) or None), name
    declared_id = None if is_guessed_id(event.event_id or "") else event.event_id
    assert row["event_id"] == (declared_id or verdict.envelope.event_id or event.event_id)
    assert row["attributes"] == (None if event.attributes is None else [*event.attributes.items()])
    assert row["segments"] == (None if event.segments is None else [*event.segments])
    assert dict(row["values"] or ()) == (
        {"value": event.value} if row["kind"] == "guardrail" else event.model_extra or {}
    )


def test_events_with_an_ignored_text_field_decode_alike_in_a_batch_and_alone():
    traces = ["b1", "b2", "b3", "b4", "1e5", "b5", "b6", "Yes", "", None, "b7", "b8", "a", "b9"]
    for count in (4, len(traces)):
        records = [
            lab.arrived(offset, lab.outcome(f"u{offset}", 12, trace=trace))
            for offset, trace in enumerate(traces[:count])
        ]
        records += [lab.arrived(count, None), lab.arrived(count + 1, lab.outcome("plain", 12))]

        together, *singles = (
            BatchDecoder(ContractBook([lab.contract()]), 10_000, lab.HOUR).decode(
                "outcome", "outcomes", batch, lab.NOON
            )
            for batch in (records, *([record] for record in records))
        )
        assert together.events.to_pylist() == [row for single in singles for row in single.events.to_pylist()]
        assert together.count_odd_fields().total() == sum(single.count_odd_fields().total() for single in singles)
