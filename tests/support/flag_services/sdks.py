"""Each flag service's real SDK, offline, on a flag that the double of its API changes. `assign` is a service's code."""

import json
import os
from collections.abc import Callable
from contextlib import contextmanager
from typing import NamedTuple

from fbclient.common_types import FBUser
from fbclient.evaluator import Evaluator
from flag_engine.engine import get_evaluation_result
from growthbook import GrowthBook
from ldclient import Config, Context, LDClient
from ldclient.integrations import Files
from openfeature.contrib.tools.flagd.core import FlagdCore
from openfeature.evaluation_context import EvaluationContext
from statsig_python_core import StatsigUser
from yggdrasil_engine.engine import UnleashEngine

from evidence_client import Assignment, Assignments
from evidence_client.growthbook import Views
from evidence_client.optimizely import Decisions
from evidence_client.statsig import Experiments
from tests.support.client.flag_sdks import KEY, optimizely_sdk, statsig_core, statsig_specs
from tests.support.flag_services import apis

LONG_AGO = "2026-01-01T00:00:00Z"
NAMES = ["control", "candidate"]


class StandIn(NamedTuple):
    """Where the responder finds a service, and what its SDK assigns to a user now."""

    url: str
    assign: Callable
    project: str = "my-project"
    token: str = "token"


def assigned(user, variation, *, is_enabled=True):
    """Assign nothing for a disabled flag, as the client's hook for OpenFeature does."""
    return Assignment(KEY, user, variation, "user") if is_enabled else None


def last_change(double, default):
    return double.changes[-1][2] if double.changes else default


@contextmanager
def featbit(_):
    double = apis.featbit(LONG_AGO)
    [flag] = (answer["data"] for answer in double.answers.values())
    split = [{"id": "CONTROL", "rollout": [0, 0.5]}, {"id": "CANDIDATE", "rollout": [0.5, 1]}]
    flag |= {"key": KEY, "name": KEY, "variationType": "string", "isEnabled": True, "targetUsers": [], "rules": []}
    flag |= {"variationMap": {name.upper(): name for name in NAMES}, "fallthrough": {"variations": split}}
    sdk = Evaluator(lambda _: None, lambda _: None)

    def assign(user):
        current = apis.apply_patch(flag, last_change(double, []))
        return assigned(user, sdk.evaluate(current, FBUser.from_dict({"key": user, "name": user})).value)

    with double.serving() as url:
        yield StandIn(url, assign)


@contextmanager
def flagd(folder):
    file, targeting = folder / "flagd.json", {"fractional": [[name, 50] for name in NAMES]}
    flag = {"state": "ENABLED", "variants": {name: name for name in NAMES}, "defaultVariant": "control"}
    file.write_text(json.dumps({"flags": {KEY: flag | {"targeting": targeting}}}))
    os.utime(file, (1, 1))

    def assign(user):
        sdk = FlagdCore()
        sdk.set_flags(json.loads(file.read_text()))
        return assigned(user, sdk.resolve_string_value(KEY, "code", EvaluationContext(user)).variant)

    yield StandIn(str(file), assign)


@contextmanager
def flagsmith(_):
    double = apis.flagsmith(LONG_AGO)
    variants = [{"value": "candidate", "weight": 50, "priority": 1}]

    def assign(user):
        state = last_change(double, double.answers[double.expected[1]])["environment_default"]
        feature = {"key": "4", "name": KEY, "enabled": state["enabled"], "value": "control", "variants": variants}
        context = {
            "environment": {"key": "e", "name": "e"},
            "features": {KEY: feature},
            "identity": {"identifier": user},
        }
        flag = get_evaluation_result(context)["flags"][KEY]
        return assigned(user, flag["value"], is_enabled=flag["enabled"])

    with double.serving() as url:
        yield StandIn(url, assign, project="17")


@contextmanager
def growthbook(_):
    double, views = apis.growthbook(LONG_AGO), Views(Assignments({KEY: "user"}), dict(zip("01", NAMES, strict=True)))

    def assign(user):
        features = {} if double.changes else {KEY: {"defaultValue": "a", "rules": [{"variations": ["a", "b"]}]}}
        callbacks = {"on_experiment_viewed": views.viewed, "on_feature_usage": views.used}
        GrowthBook(features=features, attributes={"id": user}, **callbacks).get_feature_value(KEY, "code")
        return views.assignments.of(KEY, user)

    with double.serving() as url:
        yield StandIn(url, assign)


@contextmanager
def launchdarkly(folder):
    double, file = apis.launchdarkly(LONG_AGO), folder / "launchdarkly.json"
    split = {"rollout": {"variations": [{"variation": index, "weight": 50_000} for index in (0, 1)]}}

    def assign(user):
        flag = {"key": KEY, "version": 1, "salt": "s", "variations": NAMES, "fallthrough": split, "offVariation": 0}
        file.write_text(json.dumps({"flags": {KEY: flag | {"on": not double.changes}}}))
        source = Files.new_data_source([str(file)])
        with LDClient(Config("key", update_processor_class=source, send_events=False, diagnostic_opt_out=True)) as sdk:
            detail = sdk.variation_detail(KEY, Context.create(user), "code")
        return assigned(user, detail.value, is_enabled=detail.reason["kind"] != "OFF")

    with double.serving() as url:
        yield StandIn(url, assign)


@contextmanager
def optimizely(_):
    double, assignments = apis.optimizely(LONG_AGO), Assignments({KEY: "user"})
    rule = double.answers[double.expected[1]]["rules"]["test"]
    with optimizely_sdk(100) as before, optimizely_sdk(None) as after, double.serving() as url:

        def assign(user):
            sdk = before if rule["enabled"] else after
            return Decisions(sdk, assignments).assignment(sdk.create_user_context(user).decide(KEY))

        yield StandIn(url, assign)


@contextmanager
def statsig(_):
    """Assume that a disabled group stays and loses its parameters; only a real account can confirm that."""
    double, assignments = apis.statsig(LONG_AGO), Assignments({KEY: "user"})
    disabled = statsig_specs(100, test_parameters={})
    with statsig_core(statsig_specs(100)) as before, statsig_core(disabled) as after, double.serving() as url:

        def assign(name):
            sdk, user = after if double.changes else before, StatsigUser(name)
            return Experiments(sdk, assignments, {"Test": "candidate"}).assignment(user, sdk.get_experiment(user, KEY))

        yield StandIn(url, assign)


UNLEASH_STRATEGY = {
    "name": "flexibleRollout",
    "parameters": {"rollout": "100", "stickiness": "default", "groupId": "test"},
    "variants": [{"name": name, "weight": 500, "weightType": "variable", "stickiness": "default"} for name in NAMES],
}


def assign_by_unleash(features, key, user):
    sdk = UnleashEngine()
    sdk.take_state(json.dumps(features))
    variant = sdk.get_variant(key, {"userId": user}).variant
    return Assignment(key, user, variant.name, "user") if variant.enabled else None


@contextmanager
def unleash(_):
    double = apis.unleash(LONG_AGO)

    def assign(user):
        flag = {"name": KEY, "enabled": not double.changes, "strategies": [UNLEASH_STRATEGY]}
        return assign_by_unleash({"version": 2, "features": [flag]}, KEY, user)

    with double.serving() as url:
        yield StandIn(url, assign)
