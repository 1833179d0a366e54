"""With the real SDKs of Statsig and Optimizely, only users who are in the test are assigned."""

from collections import Counter
from contextlib import suppress

import pytest

from contracts.events import HEARTBEAT_EVENT, HEARTBEAT_UNIT_PREFIX
from evidence_client import Assignment, Assignments, Evidence, MemoryPublisher
from evidence_client.optimizely import Decisions
from evidence_client.statsig import Experiments
from tests.support.client.flag_sdks import (
    KEY,
    core,
    legacy,
    optimizely_sdk,
    statsig_core,
    statsig_legacy,
    statsig_specs,
)

USERS = [f"user {number}" for number in range(1000)]
both_sdks = pytest.mark.parametrize(("start", "package"), [(statsig_core, core), (statsig_legacy, legacy)])


@pytest.fixture
def assignments():
    return Assignments({KEY: "user"}, attributes=["plan"])


def test_named_booleans_and_numbers_of_the_context_are_published_for_exclusions():
    context = {"staff": True, "seats": 3, "age": 40, "cart": {}}
    assignments = Assignments({KEY: "user"}, attributes=["staff", "seats", "cart"])
    published = MemoryPublisher()
    Evidence(published).outcome(assignments.remember(KEY, "ada", "v2", "m", context), "done")
    assert published.outcomes[0]["attributes"] == {"staff": "true", "seats": "3"}


def test_a_stored_assignment_has_only_text_attributes_as_older_clients_require():
    context = {"plan": "", "staff": False, "seats": 3, "tier": 2.0, "score": 0.5, "unknown": float("nan")}
    assignment = Assignments({KEY: "user"}, attributes=[*context]).remember(KEY, "ada", "v2", "m", context)
    assert assignment.attributes == {"plan": "", "staff": "false", "seats": "3", "tier": "2", "score": "0.5"}


def assert_a_fifth_is_split_evenly(assigned):
    counts = Counter((each.variation, each.promised.model_route) for each in assigned if each)
    assert counts == pytest.approx({("control", "a"): 100, ("candidate", "b"): 100}, abs=25)


def by_statsig(sdk, assignments, user):
    return Experiments(sdk, assignments, {"Test": "candidate"}).assignment(user, sdk.get_experiment(user, KEY))


@both_sdks
def test_statsig_assigns_neither_users_outside_the_test_nor_overrides(start, package, assignments):
    with start(statsig_specs(20)) as sdk:
        assert_a_fifth_is_split_evenly(by_statsig(sdk, assignments, package.StatsigUser(user)) for user in USERS)
        assert sdk.get_experiment(package.StatsigUser("staff"), KEY).group_name == "Test"
        assert by_statsig(sdk, assignments, package.StatsigUser("staff")) is None


@both_sdks
def test_statsig_assigns_by_id_type_until_the_experiment_is_decided(start, package, assignments):
    user = package.StatsigUser("u", custom_ids={"accountID": "acme"}, custom={"plan": "pro", "email": "a@b.c"})
    with start(statsig_specs(100, id_type="accountID")) as sdk:
        assignment = by_statsig(sdk, assignments, user)
        assert (assignment.unit_id, assignment.attributes) == ("acme", {"plan": "pro"})
        assert by_statsig(sdk, assignments, package.StatsigUser("without an account")) is None
    with start(statsig_specs(100, id_type="accountID", is_decided=True)) as sdk:
        assert by_statsig(sdk, assignments, user) is assignments.of(KEY, "acme") is None


def test_optimizely_assigns_only_by_experiments_and_named_deliveries(assignments):
    with optimizely_sdk(20) as sdk:
        decisions = [sdk.create_user_context(user, {"plan": "pro"}).decide(KEY) for user in USERS]
        assert sum(each.variation_key == "control" for each in decisions) > 850
        assert_a_fifth_is_split_evenly(map(Decisions(sdk, assignments).assignment, decisions))
        with_delivery = Decisions(sdk, assignments, deliveries=["everyone"])
        assert all(with_delivery.assignment(each).attributes == {"plan": "pro"} for each in decisions)
        unknown = sdk.create_user_context("u").decide("unknown")
        assert Decisions(sdk, Assignments({"unknown": "user"})).assignment(unknown) is None


@both_sdks
def test_a_statsig_gate_gives_one_warning_with_the_fix(start, package, caplog):
    with start(statsig_specs(20)) as sdk:
        experiments = Experiments(sdk, Assignments({"gate": "user"}))
        for user in map(package.StatsigUser, USERS[:2]):
            gate = sdk.get_feature_gate(user, "gate")
            assert experiments.assignment(user, gate) is None
    assert caplog.text.count("use an experiment with uneven group sizes") == 1


@pytest.mark.parametrize(
    ("percent", "deliveries", "warnings"),
    [(5, [], 1), (5, ["canary"], 1), (5, ["canary", "everyone"], 0), (100, [], 0)],
)
def test_an_optimizely_delivery_gives_a_warning_unless_both_sides_are_assigned(
    assignments, caplog, percent, deliveries, warnings
):
    with optimizely_sdk(None, percent) as sdk:
        decisions = Decisions(sdk, assignments, deliveries=deliveries)
        for user in USERS[:200]:
            decisions.assignment(sdk.create_user_context(user).decide(KEY))
    assert caplog.text.count("pass deliveries=['canary', 'everyone']") == warnings


def test_a_wrong_argument_is_logged_and_does_not_reach_the_request(assignments, caplog):
    assert Decisions(None, assignments).assignment("control") is None
    assert Experiments(None, assignments).assignment(None, "Test") is None
    assert caplog.text.count("assigns nothing") == 2


def test_heartbeats_follow_the_last_exposure_for_an_hour_while_requests_are_answered():
    now, published = 1.8e9, MemoryPublisher()
    evidence = Evidence(published, clock=lambda: now)

    def heartbeats():
        return [each for each in published.outcomes if each["event"] != "ai_unassigned_request"]

    def heartbeats_after(seconds, assignment=None, *, fails=False):
        nonlocal now
        now += seconds
        with suppress(TimeoutError), evidence.run(assignment) as run:
            if fails:
                raise TimeoutError
            run.executed(model_route="a")
        return len(heartbeats())

    assert heartbeats_after(60) == heartbeats_after(60, Assignment(KEY, "u", "control", "user")) == 0
    assert [heartbeats_after(seconds) for seconds in (9, 1, 9, 1)] == [0, 1, 1, 2]
    assert heartbeats_after(60, fails=True) == heartbeats_after(3600) == 2
    assert {(each["event"], each["unitId"]) for each in heartbeats()} == {
        (HEARTBEAT_EVENT, HEARTBEAT_UNIT_PREFIX + KEY)
    }
