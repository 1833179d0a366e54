"""A rollback is not refused without need, and names whatever else it switches off."""

from contextlib import nullcontext
from dataclasses import replace

import pytest

from contracts.flags import load_contract
from contracts.times import format_time
from responder.flag_services import flag_service
from responder.flag_services.rollback import (
    ChangedAfterSignal,
    DryRun,
    FlagServiceUnavailable,
    RollbackRefused,
    RollbackRequest,
)
from signals.rules.kinds import detectors_of
from tests.support.flag_services import apis
from tests.support.flag_services.splits import FeatBitFlag, LaunchDarklyFlag, UnleashFlag
from tests.support.pipeline.lab import FLAG, contract
from tests.support.signals.example import SIGNAL

LONG_AGO = "2026-01-01T00:00:00Z"
LATER = format_time(SIGNAL.time + 60_000_000)
CONTRACT = load_contract("flag: {key: a/b, type: string, variations: {control: old, candidate: new}}", "f")


def request(key="a/b", **changes):
    return replace(RollbackRequest(SIGNAL.model_copy(update={"flag_key": key}), "control", True, CONTRACT), **changes)  # noqa: FBT003


def roll_back(name, double, project="my-project", **changes):
    with double.serving() as url:
        service = flag_service(name, url=url, token="token", project=project, environment="production")
        return service.roll_back(request(**changes))


@pytest.mark.parametrize("apply", [True, False])
def test_unleash_names_the_flags_that_it_must_disable_too(apply):
    double = apis.unleash(LONG_AGO)
    double.answers["/api/admin/projects/my-project/features/a%2Fb"]["children"] = ["summaries", "titles"]
    try:
        said = roll_back("unleash", double, apply=apply)
    except DryRun as dry_run:
        said = str(dry_run)
    assert "lose the flags that depend on it: summaries, titles" in said
    assert len(double.changes) == apply


def test_unleash_replaces_the_variant_of_a_flag_that_others_depend_on(tmp_path):
    with UnleashFlag(tmp_path, lambda: 0) as flag:
        flag.set_by_hand(0.5)
        flag.add_child("summaries")
        flag.service().roll_back(request(flag.key))
        assert (flag.current()["enabled"], flag.served()) == (True, set())


def test_launchdarkly_keeps_the_flag_on_for_the_flags_that_depend_on_it(tmp_path):
    with LaunchDarklyFlag(tmp_path, lambda: 0) as flag:
        flag.set_by_hand(0.3)
        flag.state["offVariation"] = 1
        flag.service().roll_back(request(flag.key))
        assert (flag.state["on"], flag.state["offVariation"], flag.served()) == (True, 0, set())
        assert [share["variation"] for share in flag.state["fallthrough"]["rollout"]["variations"]] == [0, 1]


def test_launchdarkly_says_what_else_goes_off_if_it_must_turn_the_flag_off():
    assert "any flag that has this one as a prerequisite" in roll_back("launchdarkly", apis.launchdarkly(LONG_AGO))


def test_a_scheduled_change_in_launchdarkly_does_not_block_a_rollback_and_is_named(tmp_path):
    with LaunchDarklyFlag(tmp_path, lambda: 0) as flag:
        flag.set_by_hand(0.3)
        change = flag.change
        flag.change = lambda method, path, body: change(method, path, body) if "ignoreConflicts=true" in path else 400
        assert "conflicts with a scheduled change" in flag.service().roll_back(request(flag.key))
        assert flag.served() == set()


@pytest.mark.parametrize("source", ["revision", "audit log"])
def test_an_edit_of_a_featbit_segment_is_no_restart(tmp_path, source):
    with FeatBitFlag(tmp_path, lambda: 0) as flag:
        flag.set_by_hand(0.5)
        service, read = flag.service(), flag.read
        if source == "revision":
            with pytest.raises(DryRun):  # the routine access check
                service.roll_back(request(flag.key, apply=False))
        else:
            entries = {"data": {"items": [{"createdAt": format_time(SIGNAL.time - 1000)}]}}
            flag.read = lambda path: (200, entries) if "audit-logs" in path else read(path)
        flag.changed_at = SIGNAL.time + 60_000_000
        service.roll_back(request(flag.key))
        assert flag.served() == set()


def test_a_new_revision_in_featbit_is_a_restart(tmp_path):
    with FeatBitFlag(tmp_path, lambda: SIGNAL.time + 60_000_000) as flag:
        service = flag.service()
        with pytest.raises(DryRun):
            service.roll_back(request(flag.key, apply=False))
        flag.set_by_hand(0.5)
        with pytest.raises(RollbackRefused, match="changed after the signal"):
            service.roll_back(request(flag.key))


@pytest.mark.parametrize(("status", "is_named"), [("PendingExecution", True), ("Applied", False)])
def test_featbit_names_a_scheduled_change_that_could_undo_the_rollback(status, is_named):
    double = apis.featbit(LONG_AGO)
    double.answers[f"{double.expected[1]}/pending-changes"] = {"data": [{"type": "Schedule", "status": status}]}
    assert ("Delete its scheduled changes" in roll_back("featbit", double)) is is_named


def test_featbit_patches_no_rule_that_has_moved(tmp_path):
    with FeatBitFlag(tmp_path, lambda: 0) as flag:
        flag.add_variation("off")
        flag.add_rule("candidate")
        flag.before_change = lambda: flag.add_rule("off")
        with pytest.raises(FlagServiceUnavailable, match="has just been changed"):
            flag.service().roll_back(request(flag.key))
        flag.service().roll_back(request(flag.key))
        assert [rule["variations"][0]["id"] for rule in flag.flag["rules"]] == ["OFF", "CONTROL"]


@pytest.mark.parametrize("approvals", [0, 2])
def test_a_dry_run_fails_where_flagsmith_requires_change_requests(approvals):
    double = apis.flagsmith(LONG_AGO)
    double.answers["/api/v1/environments/production/"]["minimum_change_request_approvals"] = approvals
    with pytest.raises(RollbackRefused, match="requires change requests"):
        roll_back("flagsmith", double, project="17", apply=False)


def growthbook_revision(version, date, *, production=True, staging=True, rule_in=(), api="v2"):
    rules = [{"id": "r", "allEnvironments": False, "environments": [name]} for name in rule_in]
    if api == "v1":
        rules = {name: [{"id": "r"}] * (name in rule_in) for name in ("production", "staging")}
    enabled = {"production": production, "staging": staging}
    return {"version": version, "date": date, "rules": rules, "environmentsEnabled": enabled}


@pytest.mark.parametrize("api", ["v1", "v2"])
@pytest.mark.parametrize(
    ("edits", "is_restart"),
    [
        ([{"staging": False}], False),
        ([{"rule_in": ["staging"]}, {}], False),
        ([{"rule_in": ["production"]}], True),
        ([{"rule_in": ["production"], "date": LONG_AGO}], True),  # an old draft
        ([{"production": False}, {}, {"staging": False}], True),
    ],
)
def test_only_a_revision_of_the_own_environment_is_a_restart_in_growthbook(api, edits, is_restart):
    double = apis.growthbook(LATER)
    revisions = [growthbook_revision(1, LONG_AGO, api=api)]
    revisions += [growthbook_revision(at, **{"date": LATER, **edit}, api=api) for at, edit in enumerate(edits, 2)]
    double.answers["/api/v2/features/a%2Fb?withRevisions=published"] = {"feature": {"revisions": revisions}}
    with pytest.raises(ChangedAfterSignal) if is_restart else nullcontext():
        roll_back("growthbook", double)
    assert len(double.changes) == (not is_restart)


@pytest.mark.parametrize(("edited", "is_restart"), [("staging", False), ("production", True), (None, True)])
def test_growthbook_without_revisions_is_compared_with_the_dry_run(edited, is_restart):
    double = apis.growthbook(LONG_AGO)
    feature = double.answers["/api/v2/features/a%2Fb"]["feature"]
    with double.serving() as url:
        service = flag_service("growthbook", url=url, token="token", project="", environment="production")
        with pytest.raises(DryRun):
            service.roll_back(request(apply=False))
        feature["dateUpdated"] = LATER
        if edited:
            feature["environments"][edited] = {"enabled": True, "definition": "{}"}
        with pytest.raises(ChangedAfterSignal) if is_restart else nullcontext():
            service.roll_back(request())
    assert len(double.changes) == (not is_restart)


def test_a_change_that_growthbook_applied_despite_an_error_is_no_restart():
    double = apis.growthbook(LATER)
    double.answers["/api/v2/features/a%2Fb"]["feature"]["environments"]["production"]["enabled"] = False
    assert "already disabled" in roll_back("growthbook", double)


def test_growthbook_before_4_4_is_rolled_back_and_prerequisites_are_mentioned():
    double = apis.growthbook(LONG_AGO)
    double.answers = {path.replace("v2", "v1"): answer for path, answer in double.answers.items()}
    double.expected = ("POST", "/api/v1/features/a%2Fb/toggle")
    double.unknown_status = 404
    assert "any feature that has this one as a prerequisite" in roll_back("growthbook", double)
    assert len(double.changes) == 1


@pytest.mark.parametrize("name", ["growthbook", "optimizely", "featbit"])
def test_a_conflict_is_retried(name):
    with pytest.raises(FlagServiceUnavailable, match="409"):
        roll_back(name, replace(apis.DOUBLES[name](LONG_AGO), status=409))


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("name", ["statsig", "statsig_gate"])
def test_statsig_rolls_back_what_was_never_modified(name):
    double = apis.DOUBLES[name](LONG_AGO)
    for answer in double.answers.values():
        answer["data"]["lastModifiedTime"] = None
    roll_back("statsig", double)
    assert double.changes == [double.expected]


@pytest.mark.parametrize(("option", "severity"), [("", "warning"), (", rollBack: true", "severe")])
def test_missing_telemetry_is_severe_if_its_rule_says_to_roll_back(option, severity):
    [detector] = detectors_of(contract(f"{FLAG}  rollbackWhen: {{silent: {{for: 10m{option}}}}}\n"))
    assert detector.stalled_pipeline_signal({0: 5}, SIGNAL.time).severity == severity
