"""A flag file with a release plan, and the ordinary flag file that its steps make of it."""

from datetime import UTC, date, datetime, timedelta

import pytest

from contracts.errors import ContractError
from contracts.flag_files.changes import changes
from contracts.flag_files.checklist import find_violations
from contracts.flag_files.exclusions import AttributeValue
from contracts.flags import ContractBook, load_contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.times import to_microseconds
from responder.release.approvals import new_step
from tests.support.rehearsal import PLAN

START = datetime(2026, 6, 7, 9, tzinfo=UTC)
INTERNAL = "internal: {role: employee}, canary: 5%, test: 14d"


def text(plan="canary: 5%, test: 14d"):
    return PLAN.format(key="route", plan=plan)


def after(*kinds, plan="canary: 5%, test: 14d", start=START):
    """Return the flag after one step per day. An `AttributeValue` stands for its exclusion."""
    flag = PlannedFlag(load_contract(text(plan), "route.yaml"))
    for day, kind in enumerate(kinds):
        now, split = start + timedelta(days=day), flag.step_log.split
        if isinstance(kind, AttributeValue):
            step = new_step(flag, "exclude", split.without([kind]), now, by="ada")
        else:
            step = new_step(flag, kind, split.stopped() if kind == "stop" else flag.split_of(kind), now, by="ada")
        flag = PlannedFlag(flag.file, (*flag.records, step, step.settled("applied", now, "")))
    return flag


def states(contract):
    return [(state, (since - to_microseconds(START)) / 86_400e6) for state, since in contract.states]


def test_a_plan_without_steps_is_offline():
    contract = after().contract()
    assert (contract.plan, contract.state_at(to_microseconds(START)), contract.decision_time) == (None, "offline", None)


def test_the_steps_set_the_states_the_allocation_and_the_decision_date():
    assert after("canary").contract().allocation == {"control": 0.95, "candidate": 0.05}
    contract = after("canary", "ab", "expand").contract()
    assert states(contract) == [("canary", 0), ("ab", 1), ("decision", 2)]
    assert contract.allocation == {"control": 0.5, "candidate": 0.5}
    assert "# The plan" in contract.text


@pytest.mark.parametrize(("second", "day"), [(0, 22), (1, 23)])
def test_the_test_lasts_at_least_as_long_as_planned(second, day):
    contract = after("canary", "ab", start=START.replace(hour=0, second=second)).contract()
    assert contract.experiment.decision_date == date(2026, 6, day)


def test_a_rollback_keeps_the_results_and_a_restart_leaves_the_first_attempt_out():
    pro = AttributeValue("plan", "pro")
    assert after("canary", "ab", pro, "stop").contract() == after("canary", "ab", pro).contract()
    restarted = after("canary", "ab", pro, "stop", "canary").contract()
    assert (states(restarted), restarted.decision_time, restarted.exclusions) == ([("canary", 4)], None, (pro,))


def test_internal_users_are_left_out_from_the_canary_on():
    assert after("internal", plan=INTERNAL).contract().exclusions == ()
    assert after("internal", "canary", plan=INTERNAL).contract().exclusions == (AttributeValue("role", "employee"),)


@pytest.mark.parametrize("value", ["null", "1.10", "a: b\n}] #", "*x", "", "\u2028\x85\x00", "2026-06-07"])
def test_an_excluded_value_stays_text(value):
    segment = AttributeValue("true", value)
    assert after("canary", segment).contract().exclusions == (segment,)


def test_the_next_experiment_begins_without_steps():
    flag = after("canary", "ab", "expand")
    following = PlannedFlag(load_contract(text().replace("key: test", "key: next"), "route.yaml"), flag.records)
    assert (following.step_log.steps, following.next_stage, following.step_log.next_number) == ([], "canary", 4)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("5%", "5", "must be a percentage"),
        ("5%", "0.05%", "must be a percentage"),
        ("5%", "0%", "must be a percentage"),
        ("5%", "50.1%", "is more than the candidate's share"),
        ("14d", "0s", "must be longer than 0s"),
        ("test: 14d", "test: 14d, automatic: [rollout]", "must be 'internal', 'canary'"),
        ("test: 14d", "test: 14d, automatic: [internal]", "name its users in release.internal"),
        ("test: 14d", "test: 14d, internal: staff", "must be one attribute with a value"),
        ("test: 14d", "test: 14d, automatc: []", "did you mean automatic"),
        ("  owner:", "  states: []\n  owner:", "states.* cannot be combined with release"),
        ("  owner:", "  decisionDate: 2026-07-01\n  owner:", "decisionDate.* cannot be combined with release"),
        ("candidate: 0.5", "candidate: 0.4", "must divide all users between control and one candidate"),
    ],
)
def test_a_wrong_plan_is_refused_with_its_fix(old, new, problem):
    with pytest.raises(ContractError, match=problem):
        load_contract(text().replace(old, new), "route.yaml")


def test_a_plan_needs_neither_states_nor_a_decision_date():
    rules = {rule for rule, _, _ in find_violations(load_contract(text(), "route.yaml"), START.date())}
    assert rules.isdisjoint({"states", "decision-date"})


def test_giving_a_running_test_a_plan_restarts_it_and_freezing_a_plan_does_not():
    flag = after("canary", "ab")
    planned, frozen = ContractBook([flag.file]), ContractBook([flag.contract()])
    now = to_microseconds(START + timedelta(days=3))
    assert [change.field for change in changes(frozen, planned, now) if change.restarts] == ["experiment.states"]
    assert not any(change.restarts for change in changes(planned, frozen, now))
