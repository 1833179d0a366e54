"""Checks the pages on publishing and on envelopes: their examples are valid events, their tables are complete."""

import re
from typing import Final

import pytest

from contracts.events import MODELS
from contracts.wire.columns import KINDS, Kind
from tests.support.pages import docs
from tests.support.pipeline.decoding import decode, row
from tests.support.pipeline.records import NOON, a_record

PAGE: Final = docs("publishing", "envelopes")
TOPICS: Final[dict[str, Kind]] = {f"{kind}s": kind for kind in KINDS}


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize(
    ("kind", "example"),
    list(zip(("exposure", "outcome", "outcome", "outcome", "guardrail", "outcome"), blocks("json"), strict=True)),
)
def test_the_examples_are_valid_events(kind: Kind, example: str) -> None:
    decoded = decode(kind, a_record(example.encode()))
    if "flagKey" not in example:
        assert len(decoded.unit_events) == 1
        return
    assert row(decoded)["event_time"] < NOON


@pytest.mark.parametrize("sample", blocks("text"))
def test_the_records_in_envelopes_are_valid(sample: str) -> None:
    """Each sample has the topic, the headers, an empty line and the value."""
    head, _, value = sample.partition("\n\n")
    (_, topic), *headers = (line.split(": ", 1) for line in head.splitlines())
    record = a_record(value.rstrip("\n").encode(), headers=[(name, text.encode()) for name, text in headers])
    found = row(decode(TOPICS[topic], record))
    assert (found["flag_key"], found["unit_id"]) == ("support_answer_model_route", "conv_98271")
    assert found["event_time"] // 1_000_000 == 1_780_827_330
    assert (found["event_id"] is not None) == ("specversion" in sample)


def test_every_field_is_in_a_table() -> None:
    names = re.findall(r"^\| (`.*?) \| (?:required|recommended|optional)", PAGE, re.MULTILINE)
    listed = set(re.findall(r"`([\w.]+)`", "\n".join(names)))
    assert listed == {str(info.alias) for model in MODELS.values() for info in model.model_fields.values()}


def test_required_fields_are_marked() -> None:
    """The schema also requires a recommended field, but workers accept an event without it."""
    required = re.findall(r"^\| (`.*?) \| (?:required|recommended) \|", PAGE, re.MULTILINE)
    fields = [info for model in MODELS.values() for info in model.model_fields.values() if info.is_required()]
    assert set(re.findall(r"`(\w+)`", "\n".join(required))) == {str(info.alias) for info in fields}
