"""After a rollback, each flag service's own SDK gives no user the harmful variation."""

import json
import os
from dataclasses import replace

import pytest
from fbclient.common_types import FBUser
from fbclient.evaluator import Evaluator
from flag_engine.engine import get_evaluation_result
from growthbook import GrowthBook
from ldclient import Config, Context, LDClient
from ldclient.integrations import Files
from openfeature.contrib.tools.flagd.core import FlagdCore
from openfeature.evaluation_context import EvaluationContext
from yggdrasil_engine.engine import UnleashEngine

from contracts.flags import load_contract
from responder.flag_services import flag_service
from responder.flag_services.flagd import FlagdFile
from responder.flag_services.rollback import FlagServiceUnavailable, RollbackRefused, RollbackRequest
from tests.support.flag_services import apis
from tests.support.signals.example import SIGNAL

KEY = "a/b"
LONG_AGO = "2026-01-01T00:00:00Z"
USERS = [f"user {number}" for number in range(60)]
FLAG = "flag: {key: a/b, type: string, variations: {control: old, candidate: new}}"
ROLLBACK = RollbackRequest(
    SIGNAL.model_copy(update={"flag_key": KEY}), "control", apply=True, contract=load_contract(FLAG, "f")
)


def change_of(name, double, rollback=ROLLBACK):
    """Roll back, and return the JSON that the service got."""
    project = "17" if name == "flagsmith" else "my-project"
    with double.serving() as url:
        flag_service(name, url=url, token="token", project=project, environment="production").roll_back(rollback)
    [(_, _, change)] = double.changes
    return change


@pytest.mark.parametrize("names", [("control", "candidate"), (None, None)], ids=["named", "by value"])
@pytest.mark.parametrize("off", [{"offVariation": 1}, {"offVariation": 0}, {}], ids=["last", "control", "none"])
def test_the_launchdarkly_sdk_sees_the_rollback(tmp_path, names, off):
    split = {"rollout": {"variations": [{"variation": 0, "weight": 50_000}, {"variation": 1, "weight": 50_000}]}}
    state = {"on": True, "fallthrough": split, "targets": [{"variation": 1, "values": USERS[:1]}], **off}

    def served():
        flag = {"key": KEY, "version": 1, "salt": "s", "variations": ["old", "new"], **state}
        (tmp_path / "flags.json").write_text(json.dumps({"flags": {KEY: flag}}))
        source = Files.new_data_source([str(tmp_path / "flags.json")])
        with LDClient(Config("key", update_processor_class=source, send_events=False, diagnostic_opt_out=True)) as sdk:
            return {sdk.variation(KEY, Context.create(user), "code") for user in USERS}

    double = apis.launchdarkly(LONG_AGO)
    [flag] = double.answers.values()
    flag["variations"] = [
        {"_id": "0", "name": names[0], "value": "old"},
        {"_id": "1", "name": names[1], "value": "new"},
    ]
    flag["environments"]["production"] = {"lastModified": 1, **state}
    assert served() == {"old", "new"}
    for step in change_of("launchdarkly", double)["instructions"]:
        state |= {"on": False} if step["kind"] == "turnFlagOff" else {"offVariation": int(step["variationId"])}
    assert served() == {"old"}


def test_launchdarkly_is_left_alone_without_the_target_and_retried_after_a_conflict():
    double = apis.launchdarkly(LONG_AGO)
    with pytest.raises(RollbackRefused, match="has no variation safe"):
        change_of("launchdarkly", double, replace(ROLLBACK, target="safe"))
    with pytest.raises(RollbackRefused, match="turn the flag off in LaunchDarkly, and users would get control"):
        change_of("launchdarkly", double, replace(ROLLBACK, apply=False))
    assert double.changes == []
    double.status = 409
    with pytest.raises(FlagServiceUnavailable, match="409"):
        change_of("launchdarkly", double)


def flagsmith_with(base, option, override):
    """Return a double, and the states of its feature: the default, and that of the segment of `user 0`."""
    double = apis.flagsmith_with_override(LONG_AGO)
    options = [{"id": 33, "type": "unicode", "string_value": option}] if option else []
    double.answers["/api/v1/projects/17/features/?search=a%2Fb"]["results"][1]["multivariate_options"] = options
    default, segment = (
        {
            "enabled": True,
            "value": {"type": "string", "value": value},
            "variants": [{"id": 33, "weight": 50}] * len(options),
        }
        for value in (base, override)
    )
    segment["segment"] = {"id": 101}
    double.answers[double.expected[1]] = {"environment_default": default, "segment_overrides": [segment]}
    return double, default, segment


@pytest.mark.parametrize(
    ("base", "option", "override"),
    [("old", "new", "old"), ("new", "old", "new"), ("old", None, "new"), ("new", None, "new")],
    ids=["a variant", "beside the variants", "a segment", "everywhere"],
)
def test_the_flagsmith_sdk_sees_the_rollback(base, option, override):
    double, default, segment = flagsmith_with(base, option, override)

    def feature(state):
        variants = [{"value": option, "weight": each["weight"], "priority": 1} for each in state["variants"]]
        return {
            "key": "4",
            "name": KEY,
            "enabled": state["enabled"],
            "value": state["value"]["value"],
            "variants": variants,
        }

    def served():
        rule = {"type": "ALL", "conditions": [{"property": "name", "operator": "EQUAL", "value": USERS[0]}]}
        context = {
            "environment": {"key": "e", "name": "production"},
            "features": {KEY: feature(default)},
            "segments": {"101": {"key": "101", "name": "first", "rules": [rule], "overrides": [feature(segment)]}},
        }
        identities = [None, *({"identifier": user, "traits": {"name": user}} for user in USERS)]
        return {get_evaluation_result(context | {"identity": each})["flags"][KEY]["value"] for each in identities}

    assert "new" in served()
    change = change_of("flagsmith", double)
    default |= change["environment_default"]
    segment |= change["segment_overrides"][0]
    assert served() == {"old"}


def test_flagsmith_is_left_alone_if_no_value_is_known_to_be_the_target():
    double, _, _ = flagsmith_with("one", "other", "one")
    with pytest.raises(RollbackRefused, match="no value of the feature"):
        change_of("flagsmith", double, replace(ROLLBACK, contract=None))


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_featbit_sdk_sees_the_rollback(is_enabled):
    split = [{"id": "C", "rollout": [0, 0.5]}, {"id": "N", "rollout": [0.5, 1]}]
    rule = {
        "conditions": [{"property": "keyid", "op": "Equal", "value": USERS[0]}],
        "variations": [{"id": "N", "rollout": [0, 1]}],
    }
    double = apis.featbit(LONG_AGO)
    [flag] = (answer["data"] for answer in double.answers.values())
    flag |= {
        "key": KEY,
        "name": KEY,
        "variationType": "string",
        "variations": [{"id": "C", "name": "A", "value": "old"}, {"id": "N", "name": "B", "value": "new"}],
        "variationMap": {"C": "old", "N": "new"},
        "isEnabled": is_enabled,
        "disabledVariationId": "N",
        "targetUsers": [],
        "rules": [rule],
        "fallthrough": {"variations": split},
    }

    def served():
        sdk = Evaluator(lambda _: None, lambda _: None)
        return {sdk.evaluate(flag, FBUser.from_dict({"key": user, "name": user})).value for user in USERS}

    assert "new" in served()
    apis.apply_patch(flag, change_of("featbit", double))
    assert served() == {"old"}


def test_the_growthbook_sdk_sees_the_rollback():
    features = {KEY: {"defaultValue": "new", "rules": [{"variations": ["old", "new"]}]}}

    def served():
        return {GrowthBook(features=features, attributes={"id": user}).get_feature_value(KEY, "code") for user in USERS}

    assert served() == {"old", "new"}
    if not change_of("growthbook", apis.growthbook(LONG_AGO))["environments"]["production"]:
        del features[KEY]  # the payload for SDKs lacks disabled features
    assert served() == {"code"}


def test_the_unleash_sdk_sees_the_rollback():
    variants = [{"name": name, "weight": 500, "stickiness": "default"} for name in ("control", "candidate")]
    rollout = {"rollout": "100", "stickiness": "default", "groupId": KEY}
    flag = {
        "name": KEY,
        "enabled": True,
        "strategies": [{"name": "flexibleRollout", "parameters": rollout, "variants": variants}],
    }

    def served():
        sdk = UnleashEngine()
        sdk.take_state(json.dumps({"version": 2, "features": [flag]}))
        return {sdk.get_variant(KEY, {"userId": user}).variant.name for user in USERS}

    assert served() == {"control", "candidate"}
    double = apis.unleash(LONG_AGO)
    change_of("unleash", double)
    flag["enabled"] = not double.changes[0][1].endswith("/off")
    assert served() == {"disabled"}


@pytest.mark.parametrize("name", ["growthbook", "unleash", "flagsmith"])
def test_a_flag_is_not_disabled_if_false_is_the_harmful_variation(name):
    contract = load_contract("flag: {key: a/b, type: boolean, variations: {control: true, candidate: false}}", "f")
    with pytest.raises(RollbackRefused, match="a disabled flag is false"):
        change_of(name, apis.DOUBLES[name](LONG_AGO), replace(ROLLBACK, contract=contract))


@pytest.mark.parametrize("is_list", [False, True], ids=["map", "list"])
def test_the_flagd_evaluator_sees_the_rollback(tmp_path, is_list):
    targeting = {"fractional": [["a", 50], ["b", 50]]}
    flag = {"state": "ENABLED", "variants": {"a": "old", "b": "new"}, "defaultVariant": "b", "targeting": targeting}
    file = tmp_path / "flags.json"
    file.write_text(json.dumps({"flags": [{"key": KEY, **flag}] if is_list else {KEY: flag}}))
    os.utime(file, (1, 1))

    def served():
        flags = json.loads(file.read_text())["flags"]
        sdk = FlagdCore()  # it reads only the map; the flagd server reads both
        sdk.set_flags({"flags": {each.pop("key"): each for each in flags} if is_list else flags})
        return {sdk.resolve_string_value(KEY, "code", EvaluationContext(user)).value for user in USERS}

    assert served() == {"old", "new"}
    FlagdFile(file).roll_back(ROLLBACK)
    assert served() == {"old"}


def assert_only_harm_is_taken_away(served, roll_back):
    """Roll back two candidates in turn. `served` returns each user's variation."""
    assert set(served()) == set(WITH_OUTSIDERS)
    for harmful in ("candidate", "second"):
        expected = ["control" if name == harmful else name for name in served()]
        roll_back(replace(ROLLBACK, signal=ROLLBACK.signal.model_copy(update={"variation": harmful})))
        assert served() == expected


WITH_OUTSIDERS = ["control", "off", "candidate", "second"]
FLAGD_SPLIT = {"fractional": [[name, 25] for name in WITH_OUTSIDERS]}


@pytest.mark.parametrize(
    "targeting",
    [FLAGD_SPLIT, {"if": [{"in": [{"var": "targetingKey"}, USERS[:40]]}, FLAGD_SPLIT, None]}, {"$ref": "split"}],
    ids=["split", "audience", "shared rule"],
)
def test_flagd_leaves_other_users_alone(tmp_path, targeting):
    variants = {name: name for name in WITH_OUTSIDERS}
    flag = {"state": "ENABLED", "variants": variants, "defaultVariant": "off", "targeting": targeting}
    file = tmp_path / "flags.json"
    file.write_text(json.dumps({"flags": {KEY: flag}, "$evaluators": {"split": FLAGD_SPLIT}}))
    os.utime(file, (1, 1))

    def served():
        sdk = FlagdCore()
        sdk.set_flags(json.loads(file.read_text()))
        return [sdk.resolve_string_value(KEY, "code", EvaluationContext(user)).value for user in USERS]

    assert_only_harm_is_taken_away(served, FlagdFile(file).roll_back)


def test_launchdarkly_leaves_other_users_alone(tmp_path):
    split = {"variations": [{"variation": index, "weight": 25_000} for index in range(4)]}
    rule = {"clauses": [{"attribute": "key", "op": "in", "values": USERS[:40]}], "rollout": split}
    double = replace(apis.launchdarkly(LONG_AGO), content_type="application/json")
    [flag] = double.answers.values()
    flag["variations"] = [{"_id": name, "name": name} for name in WITH_OUTSIDERS]
    state = flag["environments"]["production"]
    state |= {"on": True, "fallthrough": {"variation": 1}, "rules": [rule]}
    state["targets"] = [{"variation": 2, "values": USERS[-1:]}]

    def served():
        definition = {"key": KEY, "version": 1, "salt": "s", "variations": WITH_OUTSIDERS, **state}
        (tmp_path / "flags.json").write_text(json.dumps({"flags": {KEY: definition}}))
        source = Files.new_data_source([str(tmp_path / "flags.json")])
        with LDClient(Config("key", update_processor_class=source, send_events=False, diagnostic_opt_out=True)) as sdk:
            return [sdk.variation(KEY, Context.create(user), "code") for user in USERS]

    def roll_back(rollback):
        apis.apply_patch(flag, change_of("launchdarkly", replace(double, changes=[]), rollback))

    assert_only_harm_is_taken_away(served, roll_back)


def test_featbit_leaves_other_users_alone():
    split = [{"id": name, "rollout": [index / 4, (index + 1) / 4]} for index, name in enumerate(WITH_OUTSIDERS)]
    double = apis.featbit(LONG_AGO)
    [flag] = (answer["data"] for answer in double.answers.values())
    flag |= {"key": KEY, "name": KEY, "variationType": "string", "isEnabled": True, "targetUsers": []}
    flag["variations"] = [{"id": name, "name": name} for name in WITH_OUTSIDERS]
    flag["variationMap"] = {name: name for name in WITH_OUTSIDERS}
    flag["rules"] = [{"conditions": [{"property": "keyid", "op": "NotEqual", "value": USERS[0]}], "variations": split}]
    flag["fallthrough"] = {"variations": [{"id": "off", "rollout": [0, 1]}]}

    def served():
        sdk = Evaluator(lambda _: None, lambda _: None)
        return [sdk.evaluate(flag, FBUser.from_dict({"key": user, "name": user})).value for user in USERS]

    def roll_back(rollback):
        apis.apply_patch(flag, change_of("featbit", replace(double, changes=[]), rollback))

    assert_only_harm_is_taken_away(served, roll_back)


def test_flagsmith_keeps_the_value_of_users_outside_the_test():
    double, _, _ = flagsmith_with("off", None, "new")
    change = change_of("flagsmith", double)
    assert "value" not in change["environment_default"]
    assert change["segment_overrides"][0]["value"]["value"] == "old"
