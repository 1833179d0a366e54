"""Rollback signals on the wire."""

import json

import jsonschema

from signals.signal import Signal, SignalScope, signal_id
from tests.support.signals.example import DAY, NOON, SIGNAL


def test_a_signal_fits_its_schema_and_is_read_back() -> None:
    written = SIGNAL.to_bytes()
    jsonschema.Draft202012Validator(Signal.json_schema()).validate(json.loads(written))
    assert json.loads(written)["time"] == "2026-02-16T12:00:00.000Z"
    assert Signal.model_validate_json(written) == SIGNAL


def test_an_ended_signal_only_adds_the_field_ended() -> None:
    begun, ended = SIGNAL.to_bytes(), SIGNAL.model_copy(update={"ended": NOON + DAY}).to_bytes()
    assert {**json.loads(begun), "ended": "2026-02-17T12:00:00.000Z"} == json.loads(ended)


def test_the_id_depends_on_flag_rule_variation_segment_and_time() -> None:
    others = [
        signal_id(SignalScope("route", "fallbacks", "candidate", None), NOON),
        signal_id(SignalScope("route", "fallbacks", "candidate", None), NOON + DAY // 3),
        signal_id(SignalScope("route", "fallbacks", None, "candidate"), NOON),
    ]
    assert [other == SIGNAL.id for other in others] == [True, False, False]
