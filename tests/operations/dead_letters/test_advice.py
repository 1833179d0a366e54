"""`dlq show` explains a dead letter, and its commands select only the letters that the explanation is about."""

import json
import re
import shlex
from itertools import pairwise, product

import pytest

from contracts.flags import read_contracts
from contracts.wire.forms import FIELD_READERS, read_event
from operations.dead_letters.advice import DeadLetterAdviser
from operations.dead_letters.corrections import RecordCorrection
from operations.dead_letters.exposures import find_exposure_gap
from runtime.settings import Settings
from tests.support.dead_letters.letters import letter
from tests.support.pipeline.decoding import decode, refusal
from tests.support.pipeline.lab import FLAG, HOUR, NOON, TOPICS, Lab, arrived, exposure, outcome
from tests.support.readout.lakes import joined

BOOK = read_contracts({"route.yaml": FLAG})
ADVISER = DeadLetterAdviser(Settings(), BOOK, TOPICS)
NO_ZONE = {"timestamp": "2026-06-07T12:00:00"}


def refused(unit, fields):
    value = outcome(unit, 12, **fields)
    why = refusal(decode("outcome", arrived(0, value), book=BOOK, now=NOON))
    names = {"flag": fields.get("flagKey", "route"), "variation": fields.get("variation", "control")}
    return letter(value, reason=why.reason, details=why.details, **names)


@pytest.mark.parametrize(
    ("example", "other"),
    [
        (NO_ZONE | {"variation": "treatment"}, NO_ZONE),
        (NO_ZONE | {"variation": "treatment"}, NO_ZONE | {"variation": "baseline"}),
        ({"flagKey": "rout", "variation": "treatment"}, {"flagKey": "rout"}),
        ({"flagKey": "rout", "timestamp": "2026-06-07T14:00:00Z"}, {"flagKey": "rout"}),
        ({"timestamp": "2026-06-07T14:00:00Z"}, {"timestamp": "2026-06-07T21:00:00Z"}),
        (NO_ZONE, {"timestamp": "2026-06-01T12:00:00"}),
        (NO_ZONE | {"eventId": [7]}, NO_ZONE | {"eventId": "valid"}),
        ({"unitId": None}, {"unitId": None, "conversation": "k"}),
    ],
)
def test_letters_with_the_same_first_fault_but_another_fix_are_not_selected(example, other):
    shown = refused("u1", example)
    assert f"--like {shown.origin}" in ADVISER.advise(shown)[0].command

    is_selected = ADVISER.like(shown)
    assert is_selected(refused("u2", example))
    assert not is_selected(refused("u3", other))


def test_an_old_exposure_is_not_reported_as_missing(tmp_path):
    lab = Lab()
    lab.publish("exposures", exposure("old", 0, timestamp="2025-11-14T00:00:00Z"))
    for unit in ("old", "unexposed"):
        lab.publish("outcomes", outcome(unit, 0))
    lake = str(joined(tmp_path / "lake", lab, everything=True))

    assert "205 days before this record" in find_exposure_gap(lake, letter(offset=0, flag="route")).describe()
    assert "has no exposure of its unit" in find_exposure_gap(lake, letter(offset=1, flag="route")).describe()


@pytest.mark.parametrize(
    ("variation", "fields", "suggested"),
    [
        ("treatment", {"modelRoute": "b"}, ["candidate"]),
        ("contrl", {"modelRoute": "b"}, ["candidate"]),
        (None, {"modelRoute": "b"}, ["candidate"]),
        ("candidate2", {"modelRoute": "c"}, []),
        ("candidate2", {"modelRoute": "b", "promptVersion": "newer"}, []),
        ("candidat", {"modelRoute": "a", "fallbackUsed": True}, ["candidate"]),
    ],
)
def test_a_fix_never_contradicts_the_route_that_ran(variation, fields, suggested):
    value = json.dumps(json.loads(exposure("u", 12, **fields)) | {"variation": variation}).encode()
    why = refusal(decode("exposure", arrived(0, value), book=BOOK, now=NOON))
    shown = letter(value, topic="exposures", reason=why.reason, details=why.details, flag="route", variation=variation)

    commands = " ".join(advice.command for advice in ADVISER.advise(shown))
    assert re.findall(r"--set variation=(\w+)", commands) == suggested


@pytest.mark.parametrize(("published_at", "shifts"), [(NOON + HOUR, ["0s", "-1h"]), (NOON, ["-1h"])])
def test_a_slow_worker_is_suspected_if_the_kafka_timestamp_agrees_with_the_event(published_at, shifts):
    shown = letter(outcome("u1", 13), reason="future_timestamp", timestamp_us=published_at, failed_at_us=NOON)
    assert [advice.command.rpartition("--shift ")[2] for advice in ADVISER.advise(shown)] == shifts


def suggestions(kind, value):
    why = refusal(decode(kind, arrived(0, value), book=BOOK, now=NOON))
    shown = letter(value, topic=f"{kind}s", reason=why.reason, details=why.details, flag="route", timestamp_us=NOON)
    return [advice.command.partition(f"{shown.origin} ")[2] for advice in ADVISER.advise(shown)]


CHECK = {"guardrail": "unsafe", "value": True, "severity": "severe"}


@pytest.mark.parametrize(
    ("kind", "fields", "suggested"),
    [
        ("exposure", {"failed": "timeout"}, "--set failed=true"),
        ("exposure", {"fallbackUsed": "gpt-4o-mini"}, "--set fallbackUsed=true"),
        ("guardrail", CHECK | {"confirmed": "by ada"}, "--set confirmed=true"),
        ("guardrail", CHECK | {"severity": "critical"}, "--set severity=severe"),
        ("guardrail", CHECK | {"severity": 5}, "--set severity=severe"),
        ("guardrail", CHECK | {"severity": "WARN"}, "--set severity=warning"),
        ("guardrail", CHECK | {"value": None}, ""),
        ("exposure", {"cancelled": "timeout"}, "--set cancelled=true"),
    ],
)
def test_no_suggestion_makes_a_record_look_healthier(kind, fields, suggested):
    build = exposure if kind == "exposure" else outcome
    assert suggestions(kind, build("u", 12, **fields)) == [suggested]


MISSING = object()
DAMAGES = [MISSING, None, "", "timeout", "ok", "success", "x" * 2000, 7, -1.5, 1e200, [], ["a"], {"a": 1}]
HARMFUL = {
    "exposure": {"failed": True, "cancelled": True, "fallbackUsed": True, "modelRoute": "not its own"},
    "guardrail": CHECK | {"confirmed": True},
    "outcome": {"resolved": False, "cost": 90},
}


def repaired(kind, value):
    """Yield the event that each suggested replay would publish; nothing if the record is accepted."""
    batch = decode(kind, arrived(0, value), book=BOOK, now=NOON)
    for why in batch.refused:
        shown = letter(value, topic=f"{kind}s", reason=why.reason, details=why.details, flag="route", timestamp_us=NOON)
        for words in (shlex.split(advice.command) for advice in ADVISER.advise(shown)):
            sets, renames = ([b for a, b in pairwise(words) if a == option] for option in ("--set", "--rename"))
            if sets or renames:
                corrected = RecordCorrection.parse(sets, None, BOOK, renames, None).apply(shown, kind)
                yield read_event(kind, corrected.value)[0].model_dump(by_alias=True)


@pytest.mark.parametrize("kind", HARMFUL)
def test_no_suggestion_for_a_missing_or_damaged_field_loses_any_harm(kind):
    harm = HARMFUL[kind]
    sent = json.loads((exposure if kind == "exposure" else outcome)("u", 12, **harm))
    checked = 0
    for name, damage in product(sorted({*sent, *FIELD_READERS[kind]}), DAMAGES):
        if name == "failed" and damage in ("ok", "success"):  # they say that it has not failed
            continue
        damaged = {field: value for field, value in (sent | {name: damage}).items() if value is not MISSING}
        for event in repaired(kind, json.dumps(damaged).encode()):
            assert {field: event.get(field) for field in harm} == harm, (name, damage)
            checked += 1
    assert checked > 10


def test_an_outcome_without_a_name_gets_none_if_it_may_be_a_refund_or_a_purchase():
    metric = "    {0}: {{event: {0}, field: amount, kind: mean, aggregate: sum, window: 1h, goal: {1}}}\n"
    value = json.dumps({"flagKey": "route", "variation": "control", "unitId": "u", "amount": 5}).encode()
    why = refusal(decode("outcome", arrived(0, value), book=BOOK, now=NOON))
    shown = letter(value, reason=why.reason, details=why.details, flag="route")

    def first_command(*metrics):
        book = read_contracts({"route.yaml": FLAG + "".join(metric.format(*words) for words in metrics)})
        return DeadLetterAdviser(Settings(), book, TOPICS).advise(shown)[0].command

    assert first_command(("purchase", "increase")).endswith("--set event=purchase")
    assert "dismiss" in first_command(("purchase", "increase"), ("refund", "decrease"))

    metric = "    net: {{event: {0}, field: amount, kind: mean, aggregate: sum, window: 1h, goal: increase}}\n"
    assert first_command(["[purchase]"]).endswith("--set event=purchase")
    assert "dismiss" in first_command(["[purchase, refund]"])


@pytest.mark.parametrize(
    ("time", "suggested"),
    [
        ("07T11:59:58", ["--zone UTC", "--set timestamp="]),
        ("07T13:59:58", ["--zone UTC+02:00", "--set timestamp="]),
        ("07T17:30:00", ["--zone UTC+05:30", "--set timestamp="]),
        ("07T07:00:00", ["--zone UTC-05:00", "--set timestamp="]),
        ("07T13:40:00", ["--zone UTC+02:00"]),  # published 20 minutes later
        ("01T12:00:00", ["--zone UTC"]),
        ("09T12:00:00", ["--set timestamp="]),
    ],
)
def test_a_time_without_a_zone_gets_a_zone_first(time, suggested):
    assert suggestions("outcome", outcome("u", 12, timestamp=f"2026-06-{time}")) == suggested


@pytest.mark.parametrize(("field", "word"), [("failed", "N"), ("failed", "ok"), ("fallbackUsed", "None")])
def test_a_word_for_false_is_not_taken_for_harm(field, word):
    assert suggestions("exposure", exposure("u", 12, **{field: word})) == [f"--set {field}=false"]

    def sent(text):
        value = exposure("u", 12, **{field: text})
        why = refusal(decode("exposure", arrived(0, value), book=BOOK, now=NOON))
        return letter(value, topic="exposures", reason=why.reason, details=why.details, flag="route")

    assert not ADVISER.like(sent(word))(sent("timeout"))
    assert not ADVISER.like(sent("timeout"))(sent(word))
