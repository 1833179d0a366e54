"""A replay can correct a producer's mistakes in the records."""

import json
from pathlib import Path
from typing import Any

import pytest

from contracts.dead_letters import CHANGED_HEADER, DeadLetter
from contracts.errors import SettingsError
from contracts.flags import ContractBook
from operations.dead_letters.corrections import RecordCorrection
from operations.dead_letters.decisions import ReplayJudge
from runtime.settings import Settings
from tests.support.dead_letters.lakes import begin_at, judge_of, lab_on_disk
from tests.support.dead_letters.letters import letter
from tests.support.pipeline.envelope_forms import CE_ID, FORMS
from tests.support.pipeline.lab import HOUR, NOON, contract, outcome

BOOK = ContractBook([contract()])


def corrected(of: DeadLetter, *assignments: str, shift: str | None = None) -> dict[str, Any]:
    """Return the corrected event; `outcome` takes the hour of the day."""
    event: dict[str, Any] = json.loads(
        RecordCorrection.parse(assignments, shift, BOOK).apply(of, "outcome").value or b""
    )
    return event


@pytest.mark.parametrize(
    ("assignment", "name", "value"),
    [
        pytest.param("flagKey=other", "flagKey", "other", id="text"),
        pytest.param("unitId=a=b", "unitId", "a=b", id="equals sign"),
        pytest.param("""unitId="x" 'y' \\n {}""", "unitId", """"x" 'y' \\n {}""", id="quotes"),
        pytest.param("resolved=false", "resolved", "false", id="metric of a flag file"),
        pytest.param("flagKey=", "flagKey", None, id="nothing removes the field"),
    ],
)
def test_set_stores_the_value_exactly_as_typed(assignment: str, name: str, value: str | None) -> None:
    before = json.loads(outcome("u1", 1))
    event = corrected(letter(outcome("u1", 1)), assignment)
    assert event.get(name) == value
    assert {key: each for key, each in event.items() if key != name} == {k: v for k, v in before.items() if k != name}


def test_a_header_of_the_corrected_record_lists_the_changes() -> None:
    changed = RecordCorrection.parse(["flagKey=é"], "-1h", BOOK).apply(letter(outcome("u1", 1)), "outcome")
    assert changed.original_headers == ((CHANGED_HEADER, '{"set": {"flagKey": "é"}, "shift": "-3600s"}'.encode()),)


@pytest.mark.parametrize(
    ("fields", "headers", "shift", "time"),
    [
        pytest.param({}, [], "-1h", "2026-06-07T12:00:00.000000Z", id="its own"),
        pytest.param({"timestamp": 1_780_837_200_000}, [], "+90s", "2026-06-07T13:01:30.000000Z", id="a number"),
        pytest.param({"timestamp": None}, [], "-1h", "2026-06-07T11:00:00.000000Z", id="that of the record"),
        pytest.param(
            {"timestamp": None}, [("evidence.timestamp", b"2026-06-07T10:00:00Z")], "1h", "2026-06-07T11:00:00.000000Z",
            id="that of a copied record",
        ),
        pytest.param({"timestamp": "soon"}, [], "-1h", "soon", id="none"),
    ],
)  # fmt: skip
def test_a_time_correction_changes_the_effective_event_time(
    fields: dict[str, Any], headers: Any, shift: str, time: str
) -> None:
    of = letter(outcome("u1", 13, **fields), original_headers=headers)
    changed = RecordCorrection.parse((), shift, BOOK).apply(of, "outcome")
    stated = json.loads(changed.value or b"").get("timestamp")
    assert (stated or dict(changed.original_headers)["evidence.timestamp"].decode()) == time
    assert (stated is None) == (fields == {"timestamp": None})  # or equal events would become copies


@pytest.mark.parametrize("form", FORMS)
def test_a_corrected_record_is_unwrapped_from_its_envelope(form: str) -> None:
    value, headers = FORMS[form](outcome("u1", 1))
    of = letter(value, original_headers=headers)
    changed = RecordCorrection.parse(["unitId=u2"], None, BOOK).apply(of, "outcome")
    event = json.loads(changed.value or b"")
    assert event["unitId"] == "u2"
    assert event.get("eventId") == (CE_ID if "CloudEvent" in form or "mode" in form else None)
    assert not [name for name, _ in changed.original_headers if name.startswith("ce_")]


@pytest.mark.parametrize("value", [None, b"", b"{", b"[]", b"\0\0\0\0\7Avro"])
def test_a_record_that_is_not_a_json_object_is_left_unchanged(value: bytes | None) -> None:
    of = letter(value)
    assert RecordCorrection.parse(["unitId=u2"], "1h", BOOK).apply(of, "outcome") is of


@pytest.mark.parametrize(
    ("assignment", "shift", "message"),
    [
        pytest.param("flagkey=x", None, "'flagkey' is not a field of events; did you mean flagKey?", id="misspelt"),
        pytest.param("colour=x", None, "'colour' is not a field of events", id="unknown"),
        pytest.param("flagKey", None, "has no value; write it as --set flagKey=route", id="no value"),
        pytest.param("flagKey=x", "an hour", "'an hour' is not a duration; write it as -1h", id="shift"),
    ],
)
def test_a_wrong_option_is_an_error(assignment: str, shift: str | None, message: str) -> None:
    with pytest.raises(SettingsError, match=message.replace("?", r"\?")):
        RecordCorrection.parse([assignment], shift, BOOK)


@pytest.mark.slow
def test_a_record_with_a_future_timestamp_is_sent_only_with_a_shift(tmp_path: Path) -> None:
    """It was refused an hour ago, and would be accepted by now, with an event time an hour too late."""
    lab = lab_on_disk(tmp_path / "lake")
    begin_at(lab, 1_000)
    ahead = letter(outcome("u1", 13), reason="future_timestamp")
    later = NOON + 2 * HOUR

    def decide(shift: str | None) -> tuple[str, str]:
        correction = RecordCorrection.parse((), shift, BOOK)
        [decision] = judge_of(lab, correction=correction).decide([correction.apply(ahead, "outcome")], set(), later)
        return decision.code, decision.problem

    assert decide(None) == ("clock", "--shift -1h")
    assert decide("-1h") == decide("0s") == ("send", "")


def test_a_renamed_field_keeps_each_records_own_value() -> None:
    correction = RecordCorrection.parse((), None, BOOK, ["conversationId=unitId"])
    for unit in ("u1", "u2"):
        wrong = letter(outcome(unit, 1, unit_id="stale").replace(b"unitId", b"conversationId"))
        assert json.loads(correction.apply(wrong, "outcome").value or b"") == json.loads(outcome(unit, 1))
    assert all(correction.apply(other, "outcome") is other for other in map(letter, (outcome("u3", 1), b"{", None)))
    assert correction.as_json() == {"rename": {"conversationId": "unitId"}}


@pytest.mark.parametrize(("rename", "problem"), [("a", "needs two names"), ("a=unitID", "did you mean unitId")])
def test_a_wrong_rename_is_explained(rename: str, problem: str) -> None:
    with pytest.raises(SettingsError, match=problem):
        RecordCorrection.parse((), None, BOOK, [rename])


@pytest.mark.parametrize(
    ("now", "advice"),
    [
        (NOON + 2 * HOUR, "--shift 0s if a worker's clock was slow, or --shift -1h if the service's clock was ahead"),
        (NOON, "--shift -1h"),
    ],
)
def test_no_shift_is_advised_first_if_only_the_worker_has_seen_a_future_time(tmp_path, now, advice):
    lab = lab_on_disk(tmp_path / "lake")
    begin_at(lab, 1_000)
    refused = letter(outcome("u1", 13), reason="future_timestamp", timestamp_us=NOON + HOUR, failed_at_us=NOON)
    judge = ReplayJudge(Settings(lake=tmp_path / "lake"), BOOK, partitions=1)
    [decision] = judge.decide([refused], set(), now)
    assert decision.problem.removesuffix(" by this much") == advice
