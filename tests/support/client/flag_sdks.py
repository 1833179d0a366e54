"""The SDKs of Statsig and Optimizely, offline, with an experiment that takes a share of all users."""

import json
from contextlib import closing, contextmanager
from types import SimpleNamespace
from uuid import uuid4

import statsig as legacy
import statsig_python_core as core
from optimizely.event.event_processor import ForwardingEventProcessor
from optimizely.helpers.sdk_settings import OptimizelySdkSettings
from optimizely.optimizely import Optimizely

KEY = "a/b"


def statsig_specs(percent, *, id_type="userID", test_parameters=None, is_decided=False):
    """Return the rules of the experiment, each with one condition. The user `staff` has an override."""

    def rule(name, group, value, condition, *, is_group=False):
        fields = {"id": name, "name": name, "groupName": group, "returnValue": value, "isExperimentGroup": is_group}
        return fields | {"passPercentage": 100, "salt": name, "idType": id_type, "conditions": [condition]}

    def bucket(salt, operator, target):
        fields = {"operator": operator, "targetValue": target, "additionalValues": {"salt": salt}}
        return fields | {"type": "user_bucket", "idType": id_type}

    test = {"modelRoute": "b"} if test_parameters is None else test_parameters
    staff = {"type": "user_field", "field": "userID", "operator": "any", "targetValue": ["staff"], "idType": "userID"}
    return [
        rule("t1:id_override", "Test", test, staff),
        *[rule("launchedGroup", "Test", test, bucket("all", "lt", 1000))] * is_decided,
        rule("layerAssignment", None, {}, bucket("size", "gte", 10 * percent)),
        rule("c1", "Control", {"modelRoute": "a"}, bucket("groups", "lt", 500), is_group=True),
        rule("t1", "Test", test, bucket("groups", "lt", 1000), is_group=True),
    ]


def _experiment(rules):
    kind = {"name": KEY, "type": "dynamic_config", "entity": "experiment", "isActive": True, "enabled": True}
    return kind | {"salt": "s", "defaultValue": {}, "idType": rules[0]["idType"], "rules": rules}


@contextmanager
def statsig_core(rules):
    conditions = {rule["id"]: rule["conditions"][0] for rule in rules}
    experiment = _experiment([rule | {"conditions": [rule["id"]]} for rule in rules])
    specs = {"dynamic_configs": {KEY: experiment}, "condition_map": conditions, "has_updates": True, "time": 1}
    specs |= {"feature_gates": {}, "layer_configs": {}, "experiment_to_layer": {}}

    class Store(core.DataStore):
        def get(self, _key):
            return core.DataStoreResponse(json.dumps(specs), 1)

    options = core.StatsigOptions(data_store=Store(), disable_network=True, disable_all_logging=True)
    options.output_log_level = "none"
    options.disable_country_lookup = True
    sdk = core.Statsig(f"secret-{uuid4().hex}", options)
    sdk.initialize().wait()
    try:
        yield sdk
    finally:
        sdk.shutdown().wait()


@contextmanager
def statsig_legacy(rules):
    specs = {"dynamic_configs": [_experiment(rules)], "feature_gates": [], "layer_configs": []}
    values = json.dumps(specs | {"has_updates": True, "time": 1})
    sdk = legacy.StatsigServer()
    quiet = {"disable_all_logging": True, "disable_diagnostics": True, "disable_country_lookup": True}
    sdk.initialize("secret-test", legacy.StatsigOptions(local_mode=True, bootstrap_values=values, **quiet))
    try:
        yield sdk
    finally:
        sdk.shutdown()


def optimizely_sdk(percent, delivered_percent=None):
    """Return the SDK; None leaves out the experiment, as for a disabled rule. Everyone else gets control."""
    variations = [
        {"id": key, "key": key, "featureEnabled": True, "variables": [{"id": "model", "value": model}]}
        for key, model in (("control", "a"), ("candidate", "b"))
    ]

    def rule(key, **ends):
        allocation = [{"entityId": variation, "endOfRange": end} for variation, end in ends.items()]
        fields = {"id": key, "key": key, "layerId": key, "status": "Running", "audienceIds": [], "forcedVariations": {}}
        return fields | {"variations": variations, "trafficAllocation": allocation}

    experiments = [] if percent is None else [rule("test", control=50 * percent, candidate=100 * percent)]
    flag = {"id": "1", "key": KEY, "rolloutId": "r", "experimentIds": [each["id"] for each in experiments]}
    flag["variables"] = [{"id": "model", "key": "modelRoute", "type": "string", "defaultValue": "default"}]
    datafile = {"version": "4", "projectId": "1", "accountId": "1", "revision": "1", "experiments": experiments}
    deliveries = [] if delivered_percent is None else [rule("canary", candidate=100 * delivered_percent)]
    deliveries.append(rule("everyone", control=10_000))
    datafile |= {"featureFlags": [flag], "rollouts": [{"id": "r", "experiments": deliveries}]}
    datafile |= {name: [] for name in ("groups", "events", "audiences", "attributes")}
    silent = SimpleNamespace(dispatch_event=lambda _: None)
    offline = {
        "event_processor": ForwardingEventProcessor(silent),
        "settings": OptimizelySdkSettings(odp_disabled=True),
    }
    return closing(Optimizely(json.dumps(datafile), event_dispatcher=silent, **offline))
