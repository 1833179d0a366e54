"""What always holds for a release also holds in random histories, and these histories notice faults."""

import pytest

from contracts.releases.step_log import StepLog
from contracts.releases.steps import Step
from readout.decide.release import resumption
from responder.release import decision, problems, traffic, witnesses
from responder.release.approvals import new_stop
from responder.release.situation import ServiceReport
from responder.rollbacks.state import Rollback
from sinks.committing.withdrawals import PlanWithdrawals
from tests.support.release_histories import History, WinnersHistory, violations_of

pytestmark = pytest.mark.slow

ASK_SERVICE = witnesses.ask_service

RARE_SEEDS = [116, 161, 549, 1827, 1966, 2117, 2242, 2388, 2518, 2733, 4011, 4566]
"""Histories that have found faults, such as a write that arrives after a stop, or a crash between two writes."""


def stop_each_test(situation):
    is_test = (situation.step_log.state, situation.step_log.stage) == ("running", "ab")
    return new_stop(situation.flag, situation.timestamp, by="the plan", why=None) if is_test else None


FAULTS = {
    "a stopped flag is not read": (
        "1",
        (witnesses, "ask_service"),
        lambda service, flag: ServiceReport() if flag.step_log.is_stopped else ASK_SERVICE(service, flag),
    ),
    "a refused stop is not retried": (
        "2",
        (Rollback, "needs_write"),
        lambda rollback, *_: not rollback.problem,
    ),
    "an approval is for any route": ("13", (Step, "is_for"), lambda step, _, key: step.experiment_key == key),
    "a deleted plan goes on": ("5", (PlanWithdrawals, "withdrawn"), lambda *_: set()),
    "a step has no deadline": ("6", (problems, "_overdue_step"), lambda _: None),
    "the traffic witness is blind": ("9", (traffic, "find_excess"), lambda *_: []),
    "every healthy test is stopped": ("H", (decision, "_stop_unapproved"), stop_each_test),
}
"""For each fault: the statements that it breaks, and the code that it replaces."""

FIRST_GUESSES = [56, 217]
"""Seeds that find the rarest faults. Trying them first saves a minute of searching."""


@pytest.mark.nightly
def test_users_get_no_more_than_was_approved():
    assert [*filter(None, map(violations_of, [*range(60), *RARE_SEEDS]))] == []


@pytest.mark.nightly
def test_a_winner_returns_without_a_test_only_after_failures():
    assert [*filter(None, (violations_of(seed, kind=WinnersHistory) for seed in range(12)))] == []


def test_the_histories_find_a_return_after_harm_to_a_metric(monkeypatch):
    monkeypatch.setattr(resumption, "is_about_failures", lambda _: True)
    assert any((violations_of(seed, kind=WinnersHistory) or "").startswith("3") for seed in range(16))


@pytest.mark.nightly
@pytest.mark.parametrize("fault", FAULTS)
def test_the_histories_find_a_fault(fault, monkeypatch):
    statements, place, faulty = FAULTS[fault]
    with monkeypatch.context() as patch:
        patch.setattr(*place, faulty)
        seeds = [*FIRST_GUESSES, *range(300)]
        seed = next(seed for seed in seeds if (violations_of(seed) or "").startswith(tuple(statements)))
    assert violations_of(seed) is None


@pytest.mark.nightly
def test_histories_of_stops_and_edits_find_that_a_new_key_forgets_a_stop(monkeypatch):
    actions = [History.stop, History.edit_file, History.wait]
    with monkeypatch.context() as patch:
        patch.setattr(StepLog, "is_first_attempt", property(lambda self: not self.attempt))
        seed = next(seed for seed in range(100) if (violations_of(seed, actions) or "").startswith("5"))
    assert violations_of(seed, actions) is None
