"""A suggested command selects only the dead letters that its explanation is about."""

import pytest

from contracts.flags import read_contracts
from operations.dead_letters.advice import DeadLetterAdviser
from pipeline.runtime.settings import Settings
from tests.support.dead_letters.letters import letter
from tests.support.pipeline.decoding import decode, refusal
from tests.support.pipeline.lab import FLAG, NOON, TOPICS, arrived, outcome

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
