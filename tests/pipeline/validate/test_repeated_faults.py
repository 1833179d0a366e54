"""A remembered fault gives the same refusal as full validation."""

import json
import random

import pytest

from contracts.dead_letters import RecordRefusal
from contracts.flags import ContractBook
from contracts.wire.columns import KINDS
from contracts.wire.forms import FIELD_READERS
from pipeline.validate.repeated_faults import CachingValidator
from pipeline.validate.validator import RecordValidator, extract_names
from tests.support.pipeline.lab import HOUR, NOON, arrived, contract, exposure, outcome

BOOK = ContractBook([contract()])
VALID = {
    "exposure": exposure("u", 1),
    "outcome": outcome("u", 1),
    "guardrail": outcome("u", 1, guardrail="pii", value=0.5, severity="info"),
}
TIMES = ["2026-06-07T01:00:00Z", "2026-06-08T01:00:00Z", "2027-01-01T00:00:00Z", "1999-01-01T00:00:00Z", "2026-06-07"]
TEXTS = ["", "a", "b", "7", "yes", "control", "route", "x" * 256, "x" * 257, "x" * 1_100, str(NOON), *TIMES]
VALUES = [*TEXTS, None, True, False, 0, 1, 7, NOON, 10**400, 0.5, 1e300, float("nan"), [], ["a"], {}, {"a": 1}]
FAULTS = [{}, {"variation": "contrl"}, {"unitId": None}, {"timestamp": None}, {"timestamp": TIMES[1]}]


@pytest.mark.nightly
@pytest.mark.slow_variations
@pytest.mark.parametrize("kind", KINDS)
def test_any_value_of_any_field_gets_the_validators_verdict(kind):
    rng = random.Random(1)  # noqa: S311
    validator = RecordValidator(BOOK, 1_300, HOUR)
    caching = CachingValidator(validator)

    repeated = 0
    for name in [*FIELD_READERS[kind], "unit_id", "event_id", "TimeStamp", "evidence.version", "custom"]:
        for fault in FAULTS:
            for value in VALUES * 2:
                fields = json.loads(VALID[kind]) | fault | {name: value}
                text = rng.choice([b"", b"\0\0\0\0\1"]) + json.dumps(fields).encode()
                record = arrived(0, text, rng.choice([NOON // 1000, -1]), key=rng.choice([None, b"k"]))

                verdict = caching.validate(kind, record, NOON)
                assert verdict == validator.validate(kind, record, NOON), fields
                if isinstance(verdict, RecordRefusal) and verdict.names:
                    assert verdict.names == extract_names(record, BOOK), fields
                    repeated += 1
    assert repeated > 1_000
