"""The rollback's state machine has exactly the transitions that the architecture's diagram shows."""

import re
from dataclasses import replace
from functools import cache
from itertools import product

import pytest

from contracts.durations import MINUTE
from responder.policy import ResponsePolicy
from responder.rollbacks.state import Rollback, RollbackState
from responder.traffic.rollbacks import RollbackEvidence
from tests.support import ROOT
from tests.support.signals.example import NOON, SIGNAL

POLICY = ResponsePolicy(None, apply=True, quiet=MINUTE, grace=2 * MINUTE, pages_url="")
LATER = NOON + 10 * MINUTE
STOP = object()  # these transitions only ask whether a release has ordered the rollback
SILENCE = RollbackEvidence([], harmful_began_at=0, harmful_heartbeat_at=0, harmless_answer_at=0, read_at=LATER)
TRAFFIC = {
    "silence": SILENCE,
    "moved": SILENCE._replace(harmless_answer_at=LATER),
    "exposures": SILENCE._replace(harmful_arrivals=[LATER], harmful_began_at=LATER),
}
EVENTS = {
    "outage": lambda rollback: rollback.after_failure("down", LATER),
    "short outage": lambda rollback: rollback.after_failure("down", NOON),
    "refusal": lambda rollback: rollback.after_failure("forbidden", LATER, needs_person=True),
    "edit or dry run": lambda rollback: rollback.given_up("edited"),
    "objection": lambda rollback: rollback.declined("the signal is only a warning"),
    "write": lambda rollback: rollback.after_write("Set the flag", NOON),
    "return": lambda rollback: rollback.reopened(NOON) if rollback.verified_at else rollback,
    **{name: lambda rollback, seen=seen: rollback.after_traffic(seen, POLICY, LATER) for name, seen in TRAFFIC.items()},
}


def drawn():
    """Return the diagram's transitions, each as state, event and next state."""
    page = (ROOT / "docs" / "architecture.md").read_text()
    arrows = re.findall(r"^ (?:rollback)? +([\w, ]+) ─+([\w ]+)─+▶ (\w+)$", page, re.MULTILINE)
    return {(state, event, after) for states, event, after in arrows for state in states.split(", ")}


@cache
def reachable():
    """Return a rollback in each state that some events lead to."""
    first = Rollback(
        flag_key="route",
        experiment_key=None,
        variation="candidate",
        target="control",
        opened_at=NOON,
        signals=(SIGNAL,),
    )
    rollbacks = {first.state: first}
    for _ in RollbackState:
        for rollback, event in product([*rollbacks.values()], EVENTS.values()):
            after = event(rollback)
            rollbacks.setdefault(after.state, after)
    return rollbacks


@pytest.mark.parametrize("state", RollbackState)
def test_each_event_leads_where_the_diagram_says_and_nowhere_else(state):
    rollbacks = [reachable()[state], replace(reachable()[state], stop=STOP)]
    after = [(name, event(rollback).state) for name, event in EVENTS.items() for rollback in rollbacks]
    changes = {(state, name, new_state) for name, new_state in after if new_state != state}
    assert changes == {arrow for arrow in drawn() if arrow[0] == state}


def test_the_diagram_names_each_state_and_no_other():
    assert {state for before, _, after in drawn() for state in (before, after)} == {*RollbackState}


@pytest.mark.parametrize("state", RollbackState)
def test_a_state_agrees_with_what_is_recorded_and_done(state):
    rollback = reachable()[state]
    assert bool(rollback.change) == bool(rollback.changed_at) == state.is_written
    assert bool(rollback.verified_at) == (state is RollbackState.ROLLED_BACK)
    assert (rollback.is_due(LATER) or rollback.is_verifying) != state.is_closed


def test_a_write_by_another_responder_is_verified_although_this_one_had_given_up():
    rollback = reachable()[RollbackState.GIVEN_UP].after_write("Set by another responder", NOON)
    assert rollback.after_traffic(TRAFFIC["moved"], POLICY, LATER).state is RollbackState.ROLLED_BACK


def test_programs_get_the_statuses_of_earlier_releases():
    renamed = {state: state.status for state in RollbackState if state.status != state}
    assert renamed == {"due": None, "reopened": None} | dict.fromkeys(
        ["blocked", "declined", "given_up"], "needs_action"
    )
