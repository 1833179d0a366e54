"""A call outcome's list of calls is stored without its unknown keys, or ignored whole."""

import json

import pyarrow as pa
import pytest
from jsonschema import Draft202012Validator

from contracts.wire.limits import MAX_LISTED_CALLS
from operations.schemas import event_schema
from pipeline.join.stored_values import values_without_ignored_text
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.validator import RecordValidator
from tests.support.pipeline.decoding import MAX_FUTURE
from tests.support.pipeline.records import BOOK, NOON, record

CALLS = [
    {"model": "embedder", "helper": True, "inputTokens": 50, "estimatedCost": 0.001},
    {"model": "gpt-5", "ending": "failed", "errorType": "RateLimitError", "startMs": 3, "latencyMs": 12.5},
    {"inputTokens": 40, "cachedInputTokens": 30, "outputTokens": 4, "cacheWriteTokens": 5, "reasoningTokens": 3},
]


def decode(calls, /, **fields):
    """Return the batch of one outcome, which is the same before and after the decoder has learned its form."""
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    records = [record("outcome", 0, estimatedCost=3, **{"evidence.calls": calls}, **fields)]
    first, second = (decoder.decode("outcome", "outcomes", records, NOON) for _ in range(2))
    assert first.refused == second.refused == ()
    assert first.events.to_pylist() == second.events.to_pylist()
    return second


@pytest.mark.parametrize("fields", [{}, {"unitId": ..., "unit_id": 7}, {"listed_calls": 2, "calls": 3}], ids=str)
@pytest.mark.parametrize("calls", [CALLS, [], CALLS[:1] * MAX_LISTED_CALLS], ids=len)
def test_a_list_is_stored(calls, fields):
    batch = decode(calls, **fields)
    [row] = batch.events.to_pylist()
    assert json.loads(row["listed_calls"]) == calls
    assert dict(row["values"]).get("listed_calls") == fields.get("listed_calls")
    assert not batch.count_odd_fields()


@pytest.mark.parametrize(
    "calls",
    [
        CALLS[:1] * (MAX_LISTED_CALLS + 1),
        [{"ending": "stop"}],
        [{"estimatedCost": "1"}],
        [{"estimatedCost": True}],
        [{"estimatedCost": 10**400}],
        [{"model": ""}],
        [None],
        {"model": "a"},
        "a",
    ],
    ids=lambda calls: str(calls)[-30:],
)
def test_an_unreadable_list_is_ignored_and_the_totals_stay(calls):
    batch = decode(calls)
    [row] = batch.events.to_pylist()
    assert (row["listed_calls"], dict(row["values"])["estimatedCost"]) == (None, 3)
    assert [field for _, _, field in batch.count_odd_fields()] == ["evidence.calls"]


def test_only_an_unknown_key_is_dropped():
    batch = decode([*CALLS, {"model": "a", "cost": 1, "prompt": "a secret"}])
    [row] = batch.events.to_pylist()
    [replayed] = values_without_ignored_text(pa.Table.from_batches([batch.events])).to_pylist()
    assert json.loads(row["listed_calls"]) == json.loads(replayed)["evidence.calls"] == [*CALLS, {"model": "a"}]
    assert [field for _, _, field in batch.count_odd_fields()] == ["evidence.calls.cost", "evidence.calls.prompt"]


@pytest.mark.parametrize("book", [None, BOOK], ids=["any flag", "our flags"])
def test_the_json_schema_finds_a_misspelt_or_long_list(book):
    schema = Draft202012Validator(event_schema("outcome", book))
    lists = CALLS, [{"cost": 1}], [{}] * (MAX_LISTED_CALLS + 1)
    events = [{"event": "ai_model_call", "unitId": "ada", "evidence.calls": calls} for calls in lists]
    assert [*map(schema.is_valid, events)] == [True, False, False]


def test_lists_are_decoded_quickly(monkeypatch):
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    decoder.decode("outcome", "outcomes", [record("outcome", 0)], NOON)

    monkeypatch.delattr(RecordValidator, "_validate_or_raise")
    assert len(decoder.decode("outcome", "outcomes", [record("outcome", 1, **{"evidence.calls": CALLS})], NOON).events)


def test_a_record_without_a_fact_keeps_its_list_for_a_replay():
    [value] = values_without_ignored_text(pa.Table.from_batches([decode(CALLS).events])).to_pylist()
    assert json.loads(value)["evidence.calls"] == CALLS
