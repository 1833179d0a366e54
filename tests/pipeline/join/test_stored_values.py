"""The table `unjoined` keeps a record that can be replayed, but none of its ignored text."""

import json

import pytest

from contracts.flags import ContractBook
from operations.dead_letters.decisions import replay_headers
from operations.dead_letters.lake_letters import LakeLetters
from operations.dead_letters.reading import DeadLetterFilter
from pipeline.validate.decoder import BatchDecoder
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.pipeline.lab import HOUR, NOON, Lab, arrived, contract, exposure, outcome

SECRET = "my diagnosis"
NAMES = {"flagKey": "route", "unitId": "ada", "variation": "control"}
GUARDRAIL = {"event": "check", "guardrail": "pii", "value": 0.5, "severity": "severe", "confirmed": True, **NAMES}
CALL_WITH_MESSAGES = outcome("ada", 1, eventId="e", userRequestId="r", messages=[{"content": SECRET}]).replace(
    b'"done"', b'"ai_model_call"'
)
RECORDS = {
    "text": ("outcome", outcome("ada", 1, comment=SECRET, cost=0.25, attributes={"plan": "pro"}, segments=["paid"])),
    "object": ("outcome", CALL_WITH_MESSAGES),
    "list": ("outcome", outcome("ada", 1, tags=[SECRET])),
    "attributes as text": ("outcome", outcome("ada", 1, attributes=json.dumps({"note": SECRET}))),
    "segments as an object": ("outcome", outcome("ada", 1, segments={"note": SECRET})),
    "no timestamp": ("outcome", json.dumps({"event": "done", "comment": SECRET, **NAMES}).encode()),
    "guardrail": ("guardrail", json.dumps(GUARDRAIL | {"quote": SECRET}).encode()),
}


def decode(kind, value, headers=(), offset=0):
    decoder = BatchDecoder(ContractBook([contract()]), 1 << 20, HOUR)
    events = decoder.decode(kind, f"{kind}s", [arrived(offset, value, headers=headers)], NOON).events
    return events.drop_columns(["value", "headers", "offset"]).to_pylist()


@pytest.mark.parametrize(("kind", "value"), RECORDS.values(), ids=RECORDS)
def test_a_replay_from_the_lake_is_the_same_event_without_its_ignored_text(tmp_path, kind, value):
    lab = lab_on_disk(tmp_path)
    lab.publish(f"{kind}s", value)
    lab.checkpoint(lab.reader(), close=True, everything=True)

    assert SECRET not in str(lab.rows("unjoined"))
    assert [letter.value for letter in lab.sent] == [value]
    [letter] = LakeLetters(str(lab.storage.root), DeadLetterFilter())
    [replayed], [original] = decode(kind, letter.value, replay_headers(letter), offset=9), decode(kind, value)
    assert replayed == original | ({"checksum": replayed["checksum"]} if original["event_id"] else {})


@pytest.mark.parametrize("ignored", [{"prompt": SECRET}, {"errorType": f"400 for the prompt {SECRET * 30}"}])
def test_an_exposure_keeps_its_route_and_settings(ignored):
    value = exposure("ada", 1, settings={"effort": "high"}, failed=True, eventId="e", **ignored)
    lab = Lab()
    lab.publish("exposures", value, value)
    lab.checkpoint(lab.reader(), close=True, everything=True)
    [row] = lab.rows("unjoined")
    expected = {name: field for name, field in json.loads(value).items() if name not in ignored}
    assert json.loads(row["value"]) == expected | {"timestamp": "2026-06-07T01:00:00.000000Z"}


def test_a_record_without_ignored_text_is_kept_as_it_was_sent():
    value = outcome("ada", 1, cost=3, traceId="t", attributes={"plan": "pro"})
    lab = Lab()
    lab.publish("outcomes", value)
    lab.checkpoint(lab.reader(), close=True, everything=True)
    assert [row["value"] for row in lab.rows("unjoined")] == [value.decode()]
