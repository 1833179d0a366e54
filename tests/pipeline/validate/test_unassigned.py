"""A request without a variation is an outcome without a flag, and has a JSON Schema of its own."""

import json

import pytest
from jsonschema import Draft202012Validator

from contracts.events import UNASSIGNED_EVENT
from operations.schemas import unassigned_request_schema
from pipeline.validate.decoder import BatchDecoder
from tests.support.pages import blocks, docs
from tests.support.pipeline.decoding import MAX_FUTURE
from tests.support.pipeline.records import BOOK, NOON, record


def test_it_is_refused_with_a_flag_and_stored_without():
    without_flag = dict.fromkeys(("flagKey", "variation"), ...)
    records = [
        record("outcome", 0, event=UNASSIGNED_EVENT),
        record("outcome", 1, event=UNASSIGNED_EVENT, **without_flag),
    ]
    decoder = BatchDecoder(BOOK, 1 << 20, MAX_FUTURE)
    for _ in range(2):  # before and after the decoder has learned its form
        batch = decoder.decode("outcome", "outcomes", records, NOON)
        assert [(refusal.record.offset, refusal.reason) for refusal in batch.refused] == [(0, "schema_violation")]
        assert batch.unit_events["offset"].to_pylist() == [1]


@pytest.mark.parametrize(
    ("changed", "is_valid"),
    [
        ({}, True),
        ({"refused": False, "evidence.calls": [{"model": "a"}]}, True),
        ({"event": "ai_model_call"}, False),
        ({"flagKey": "route", "variation": "control"}, False),
        ({"modelRoute": "gpt-4.1"}, False),
        ({"failed": 2}, False),
        ({"attributes": {"errorType": 429}}, False),
    ],
    ids=str,
)
def test_the_schema_accepts_the_manuals_example_and_finds_mistakes(changed, is_valid):
    [example] = blocks("Requests without a variation", "json", docs("publishing"))
    assert Draft202012Validator(unassigned_request_schema()).is_valid(json.loads(example.text) | changed) == is_valid
