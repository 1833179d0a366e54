"""A flag in each service that can take the steps of a release, evaluated by the service's real SDK.

The APIs are stand-ins that keep their state and check revisions. With `TEST_UNLEASH_URL`, Unleash is a real server.
"""

import json
import os
from contextlib import ExitStack
from copy import deepcopy
from uuid import uuid4

from fbclient.common_types import FBUser
from fbclient.evaluator import Evaluator
from ldclient import Config, Context, LDClient
from ldclient.integrations import Files
from openfeature.contrib.tools.flagd.core import FlagdCore
from openfeature.evaluation_context import EvaluationContext
from yggdrasil_engine.engine import UnleashEngine

from contracts.times import format_time
from responder.flag_services import flag_service
from responder.flag_services.api import ApiClient
from tests.support.flag_services.apis import Double, PatchTestFailed, apply_patch

NAMES = ["control", "candidate"]


class HostedFlag(Double):
    """A flag that serves control to everyone at first. `before_change` runs just before a change takes effect."""

    name = ""
    key = "answer-route"  # SDKs hash it, so a random key would give each run other users
    project = "default"
    token = "token"
    admin = None

    def __init__(self, folder, clock):
        super().__init__(self.token, {}, ())
        self.folder, self.clock = folder, clock
        self.changed_at, self.revision = 0, 1
        self.before_change = lambda: None
        self.cleanup = ExitStack()

    def __enter__(self):
        self.url = self.cleanup.enter_context(self.serving())
        self.create()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def service(self):
        return flag_service(self.name, url=self.url, token=self.token, project=self.project, environment="production")

    def served(self, users=400, variation="candidate", **attributes):
        """Return the users who get the candidate, of those with these attributes."""
        assign = self.sdk()
        return {user for user in range(users) if assign(f"user {user}", attributes) == variation}

    def default(self):
        """Return the variation that the service falls back on, if it has one."""

    def set_by_hand(self, share, variation="candidate", others="control"):
        """Turn the flag on, and give a variation to a share of its users."""
        self.set_shares({others: 1 - share, variation: share})

    def answer(self, method, path, _headers, body):
        if method == "GET":
            return self.read(path)
        hook, self.before_change = self.before_change, lambda: None
        hook()
        status = self.status if self.status != 200 else self.change(method, path, json.loads(body or "null"))
        if status == 200:
            self.changes.append((method, path))
            self.touch()
        return status, {"success": True}

    def touch(self):
        self.changed_at = self.clock()
        self.revision += 1


class FeatBitFlag(HostedFlag):
    """A PUT with a stale revision gets 409. A PATCH needs no permission, and reports a failed test in its body."""

    name = "featbit"
    allows_put = True
    """False before version 5.3.3."""
    has_permission = True

    def create(self):
        self.flag = {"id": "1", "key": self.key, "name": self.key, "variationType": "string", "isEnabled": True}
        self.flag["variations"] = [{"id": name.upper(), "name": name, "value": name} for name in NAMES]
        self.flag |= {"variationMap": {name.upper(): name for name in NAMES}, "targetUsers": [], "rules": []}
        self.flag["fallthrough"] = {"variations": [{"id": "CONTROL", "rollout": [0, 1]}]}
        self.flag["disabledVariationId"] = "CONTROL"

    def add_variation(self, name):
        self.flag["variations"].append({"id": name.upper(), "name": name, "value": name})
        self.flag["variationMap"][name.upper()] = name
        self.touch()

    def default(self):
        return self.flag["disabledVariationId"].lower()

    def read(self, path):
        if not path.endswith(self.key):
            return 404, {}
        return 200, {"data": self.flag | {"revision": str(self.revision), "updatedAt": format_time(self.changed_at)}}

    def answer(self, method, path, headers, body):
        if method == "PUT" and not self.allows_put:
            return 403, None
        if method == "PUT" and not self.has_permission:
            return 403, {"success": False, "errors": ["Forbidden"]}
        try:
            status, answer = super().answer(method, path, headers, body)
        except PatchTestFailed as failure:
            return 200, {"success": False, "errors": [f"The current value at {failure} is not the test value"]}
        return status, answer | {"data": str(self.revision)} if method == "PUT" else answer

    def change(self, method, path, body):
        if method == "PATCH":
            self.flag = apply_patch(deepcopy(self.flag) | {"revision": str(self.revision)}, body)
        elif body["revision"] == str(self.revision):
            self.flag |= (
                body["targeting"] if path.endswith("targeting") else {"disabledVariationId": body["offVariationId"]}
            )
        else:
            return 409
        return 200

    def set_shares(self, shares):
        (first, boundary), (second, _) = shares.items()
        ranges = [{"id": first.upper(), "rollout": [0, boundary]}, {"id": second.upper(), "rollout": [boundary, 1]}]
        self.flag["fallthrough"]["variations"] = ranges
        self.flag["isEnabled"] = True
        self.touch()

    def turn_off(self):
        self.flag["isEnabled"] = False
        self.touch()

    def is_on(self):
        return self.flag["isEnabled"]

    def add_rule(self, variation):
        condition = {"property": "email", "op": "EndsWith", "value": "@example.com"}
        shares = [{"id": variation.upper(), "rollout": [0, 1]}]
        self.flag["rules"].insert(0, {"conditions": [condition], "variations": shares})
        self.touch()

    def sdk(self):
        sdk, flag = Evaluator(lambda _: None, lambda _: None), deepcopy(self.flag)
        return lambda user, more: sdk.evaluate(flag, FBUser.from_dict({"key": user, "name": user, **more})).value


class LaunchDarklyFlag(HostedFlag):
    """It is off at first. A JSON Patch whose `test` fails gets 409."""

    name = "launchdarkly"

    def create(self):
        self.state = {"on": False, "offVariation": 0, "fallthrough": {"variation": 0}, "rules": [], "salt": "s"}
        self.names = [*NAMES]

    def add_variation(self, name):
        self.names.append(name)
        self.touch()

    def default(self):
        return self.names[self.state["offVariation"]]

    def read(self, _path):
        state = self.state | {"version": self.revision, "lastModified": self.changed_at // 1000}
        variations = [{"_id": name, "name": name, "value": name} for name in self.names]
        return 200, {"variations": variations, "environments": {"production": state}}

    def change(self, _method, path, body):
        try:
            self.state = apply_patch(deepcopy(self.read(path)[1]), body)["environments"]["production"]
        except PatchTestFailed:
            return 409
        return 200

    def set_shares(self, shares):
        weights = [{"variation": self.names.index(name), "weight": round(shares[name] * 100_000)} for name in shares]
        self.state |= {"on": True, "fallthrough": {"rollout": {"variations": weights}}}
        self.touch()

    def turn_off(self):
        self.state["on"] = False
        self.touch()

    def is_on(self):
        return self.state["on"]

    def add_rule(self, variation):
        clause = {"attribute": "email", "op": "endsWith", "values": ["@example.com"]}
        self.state["rules"].insert(0, {"clauses": [clause], "variation": self.names.index(variation)})
        self.touch()

    def sdk(self):
        file = self.folder / "launchdarkly.json"
        flag = {**self.state, "key": self.key, "version": 1, "variations": self.names}
        file.write_text(json.dumps({"flags": {self.key: flag}}))
        source = Files.new_data_source([str(file)])
        config = Config("key", update_processor_class=source, send_events=False, diagnostic_opt_out=True)
        sdk = self.cleanup.enter_context(LDClient(config))
        return lambda user, more: sdk.variation(self.key, Context.from_dict({"kind": "user", "key": user, **more}), "")


class FlagdFlag(HostedFlag):
    """It lives in a file."""

    name = "flagd"

    def __enter__(self):
        self.create()
        return self

    def create(self):
        self.file = self.folder / "flagd.json"
        self.url = str(self.file)
        flag = {"state": "ENABLED", "variants": {name: name for name in NAMES}, "defaultVariant": "control"}
        self.file.write_text(json.dumps({"flags": {self.key: flag}}))

    def add_variation(self, name):
        document = json.loads(self.file.read_text())
        document["flags"][self.key]["variants"][name] = name
        self.file.write_text(json.dumps(document))

    def default(self):
        return json.loads(self.file.read_text())["flags"][self.key]["defaultVariant"]

    def edit(self, change):
        document = json.loads(self.file.read_text())
        flag = document["flags"][self.key]
        flag["targeting"] = change(flag.get("targeting"))
        self.file.write_text(json.dumps(document))

    def set_shares(self, shares):
        self.edit(lambda _: {"fractional": [[name, round(share * 100)] for name, share in shares.items()]})
        self.file.write_text(self.file.read_text().replace("DISABLED", "ENABLED"))

    def turn_off(self):
        self.file.write_text(self.file.read_text().replace("ENABLED", "DISABLED"))

    def is_on(self):
        return "ENABLED" in self.file.read_text()

    def add_rule(self, variation):
        condition = {"ends_with": [{"var": "email"}, "@example.com"]}
        self.edit(lambda targeting: {"if": [condition, variation, targeting]})

    def sdk(self):
        sdk = FlagdCore()
        sdk.set_flags(json.loads(self.file.read_text()))
        return lambda user, more: sdk.resolve_string_value(self.key, "", EvaluationContext(user, more)).value


def unleash_strategy(weights, **fields):
    variants = [
        {"name": name, "weight": weight, "weightType": "variable" if name == max(weights) else "fix"}
        for name, weight in sorted(weights.items())
    ]
    return {
        "name": "flexibleRollout",
        "parameters": {"rollout": "100", "stickiness": "default", "groupId": "test"},
        "variants": [variant | {"stickiness": "default"} for variant in variants],
        **fields,
    }


class UnleashFlag(HostedFlag):
    """It is set up and edited through the API, so that the same code works with a real server."""

    name = "unleash"

    def create(self):
        self.environment = {"name": "production", "enabled": False, "strategies": []}
        self.children, self.milestones = [], []
        self.admin = self.admin or ApiClient(self.url, {"Authorization": self.token})
        self.path = f"/api/admin/projects/default/features/{self.key}"
        self.send("POST", "/strategies", unleash_strategy({"control": 1000, "candidate": 0}, sortOrder=0))

    def send(self, method, path, body=None):
        self.admin.send(method, f"{self.path}/environments/production{path}", body)

    def read(self, path):
        if path.endswith("/strategies"):
            return 200, [*self.milestones, *self.environment["strategies"]]
        if "events" in path:
            return 200, {"events": [{"type": "feature-updated", "createdAt": format_time(self.changed_at)}]}
        return 200, {"environments": [self.environment], "children": self.children}

    def change(self, method, path, body):
        strategies, last = self.environment["strategies"], path.rpartition("/")[2]
        if last in {"on", "off"}:
            self.environment["enabled"] = last == "on"
        elif last == "set-sort-order":
            orders = {entry["id"]: entry["sortOrder"] for entry in body}
            strategies[:] = [each | {"sortOrder": orders.get(each["id"], each["sortOrder"])} for each in strategies]
        elif method == "POST":
            if len(strategies) >= 30:
                return 400
            strategies.append(body | {"id": uuid4().hex})
        else:
            [strategy] = (strategy for strategy in strategies if strategy["id"] == last)
            try:
                changed = [apply_patch(deepcopy(strategy), body)] if method == "PATCH" else []
            except PatchTestFailed:
                return 500
            strategies[:] = [*changed, *(other for other in strategies if other is not strategy)]
        for strategy in strategies:
            strategy["variants"].sort(key=lambda variant: variant["name"])
        strategies.sort(key=lambda strategy: strategy["sortOrder"])
        return 200

    def current(self):
        [environment] = (each for each in self.admin.get(self.path)["environments"] if each["name"] == "production")
        return environment

    def set_shares(self, shares):
        strategy = self.current()["strategies"][-1]
        names = {*shares, *(variant["name"] for variant in strategy["variants"])}
        variants = unleash_strategy({name: round(shares.get(name, 0) * 1000) for name in names})["variants"]
        self.send("PATCH", f"/strategies/{strategy['id']}", [{"op": "replace", "path": "/variants", "value": variants}])
        self.send("POST", "/on")

    def turn_off(self):
        self.send("POST", "/off")

    def is_on(self):
        return self.current()["enabled"]

    def add_rule(self, variation):
        constraint = {"contextName": "email", "operator": "STR_ENDS_WITH", "values": ["@example.com"]}
        self.send("POST", "/strategies", unleash_strategy({variation: 1000}, constraints=[constraint], sortOrder=-9))

    def add_variation(self, name):
        strategy = self.current()["strategies"][-1]
        variant = {"name": name, "weight": 0, "weightType": "fix", "stickiness": "default"}
        patch = [{"op": "replace", "path": "/variants", "value": [*strategy["variants"], variant]}]
        self.send("PATCH", f"/strategies/{strategy['id']}", patch)

    def add_child(self, name):
        self.children.append(name)

    def feature(self):
        return self.current() | {"name": self.key}

    def sdk(self):
        sdk = UnleashEngine()
        sdk.take_state(json.dumps({"version": 2, "features": [self.feature()]}))

        def assign(user, more):
            variant = sdk.get_variant(self.key, {"userId": user, "properties": more}).variant
            return variant.name if variant.enabled else None

        return assign


class RealUnleashFlag(UnleashFlag):
    """The SDK gets it from the client API of the server."""

    def __enter__(self):
        self.key = f"flag-{uuid4().hex[:8]}"  # the server outlives the test
        self.url, self.token = os.environ["TEST_UNLEASH_URL"], os.environ["TEST_UNLEASH_TOKEN"]
        admin = ApiClient(self.url, {"Authorization": self.token})
        admin.send("POST", "/api/admin/projects/default/features", {"name": self.key})
        request = {"type": "backend", "tokenName": self.key, "environment": "production", "projects": ["default"]}
        secret = json.loads(admin.send("POST", "/api/admin/api-tokens", request))["secret"]
        self.client = ApiClient(self.url, {"Authorization": secret})
        self.create()
        return self

    def add_child(self, name):
        flags = "/api/admin/projects/default/features"
        self.admin.send("POST", flags, {"name": name})
        self.admin.send("POST", f"{flags}/{name}/dependencies", {"feature": self.key})

    def feature(self):
        return self.client.get(f"/api/client/features/{self.key}")


FLAGS = {"flagd": FlagdFlag, "featbit": FeatBitFlag, "launchdarkly": LaunchDarklyFlag, "unleash": UnleashFlag}
if "TEST_UNLEASH_URL" in os.environ:
    FLAGS["real_unleash"] = RealUnleashFlag
