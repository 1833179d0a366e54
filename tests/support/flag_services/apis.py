"""Flag services on loopback that enforce the documented authentication, content type and endpoints."""

import json
import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.signals.example import SIGNAL


@dataclass
class Double:
    """Serves the flag `a/b` in the environment `production` to the token `token`."""

    authorization: str | None
    answers: dict
    expected: tuple
    """Method, path and JSON of the change that rolls back."""
    content_type: str = "application/json"
    status: int = 200
    changes: list = field(default_factory=list)
    token_header: str = "Authorization"
    reply: object = None
    """Returns the answer to a change, given its JSON."""
    unknown_status: int = 404
    version: tuple | None = None
    """The header that must name a version of the API, and that version."""

    def answer(self, method, path, headers, body):
        if path == "/login":
            return 200, {}
        lacks_version = self.version and headers[self.version[0]] != self.version[1]
        if headers[self.token_header] != self.authorization or lacks_version:
            return 400 if lacks_version else 401, {}
        if method == "GET" and path in self.answers:
            return 200, self.answers[path]
        if (method, path) != self.expected[:2]:
            return self.unknown_status, {}
        if headers["Content-Type"] != self.content_type:
            return 400, {}
        if self.status == 200:
            self.changes.append((method, path, json.loads(body or "null")))
        return self.status, self.reply(json.loads(body)) if self.reply and self.status == 200 else {"success": True}

    @contextmanager
    def serving(self):
        answer = self.answer

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                request = self.rfile.read(int(self.headers["Content-Length"] or 0))
                status, body = answer(self.command, self.path, self.headers, request)
                self.send_response(status)
                self.send_header("Content-Type", "application/json")
                self.send_header("Location", "/login")
                if status == 429:
                    self.send_header("Retry-After", "30")
                self.end_headers()
                self.wfile.write(b"" if body is None else json.dumps(body).encode())

            do_POST = do_PATCH = do_PUT = do_DELETE = do_GET  # noqa: N815 - the server calls them

            def log_message(self, *_):
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            try:
                yield f"http://127.0.0.1:{server.server_port}"
            finally:
                server.shutdown()


def featbit(changed):
    path = "/api/v1/envs/production/feature-flags/a%2Fb"
    variations = [{"id": name.upper(), "name": name} for name in ("control", "candidate", "fallback")]
    rules = [{"variations": [{"id": "CONTROL"}]}, {"variations": [{"id": "FALLBACK"}, {"id": "CANDIDATE"}]}]
    served = [{"id": "FALLBACK", "rollout": [0, 1], "exptRollout": 1}]
    patch = [{"op": "replace", "path": f"/{place}/variations", "value": served} for place in ("fallthrough", "rules/1")]
    patch.insert(0, {"op": "test", "path": "/revision", "value": "r1"})
    flag = {"updatedAt": changed, "revision": "r1", "variations": variations, "rules": rules}
    flag["fallthrough"] = {"variations": [{"id": "CANDIDATE"}]}
    return Double("token", {path: {"data": flag}}, ("PATCH", path, patch))


def launchdarkly(changed):
    path = "/api/v2/flags/my-project/a%2Fb"
    flag = {"environments": {"production": {"lastModified": int(datetime.fromisoformat(changed).timestamp() * 1000)}}}
    flag["variations"] = [{"_id": name.upper(), "name": name} for name in ("control", "fallback", "candidate")]
    instructions = [{"kind": "updateOffVariation", "variationId": "FALLBACK"}, {"kind": "turnFlagOff"}]
    patch = {"environmentKey": "production", "instructions": instructions}
    return Double(
        "token",
        {path: flag},
        ("PATCH", path, patch),
        "application/json; domain-model=launchdarkly.semanticpatch",
        version=("LD-API-Version", "20240415"),
    )


def growthbook(changed):
    path = "/api/v2/features/a%2Fb"
    toggle = {"environments": {"production": False}, "reason": SIGNAL.summary}
    feature = {"dateUpdated": changed, "environments": {"production": {"enabled": True}}}
    return Double("Bearer token", {path: {"feature": feature}}, ("POST", f"{path}/toggle", toggle), unknown_status=400)


def unleash(changed, events_path="/api/admin/search/events?feature=IS:a%2Fb"):
    events = [
        {"type": "feature-tagged", "environment": None, "createdAt": "2999-01-01T00:00:00Z"},
        {"type": "feature-environment-enabled", "environment": "staging", "createdAt": "2999-01-01T00:00:00Z"},
        {"type": "feature-environment-enabled", "environment": "production", "createdAt": changed},
    ]
    off = "/api/admin/projects/my-project/features/a%2Fb/environments/production/off"
    flag = {"/api/admin/projects/my-project/features/a%2Fb": {"environments": [{"name": "production"}]}}
    return Double("token", {events_path: {"events": events}, **flag}, ("POST", off, None))


def flagsmith(changed):
    path = "/api/__future__/environments/production/features/4/"
    features = [{"name": "a/b2", "id": 3}, {"name": "a/b", "id": 4}]
    states = [{"environment": 9, "updated_at": changed}]
    answers = {
        "/api/v1/projects/17/features/?search=a%2Fb": {"results": features},
        "/api/v1/environments/production/": {"minimum_change_request_approvals": None},
        "/api/v1/environments/production/featurestates/?feature=4": {"results": states},
        path: {"environment_default": {"enabled": True, "value": None, "variants": []}, "segment_overrides": []},
    }
    return Double("Api-Key token", answers, ("PATCH", path, {"environment_default": {"enabled": False}}))


def flagsmith_with_override(changed):
    double = flagsmith("2026-01-01T00:00:00Z")
    _, path, patch = double.expected
    double.answers[path]["segment_overrides"] = [{"segment": {"id": 101}, "enabled": True}]
    states = [{"identity": None, "updated_at": changed}, {"identity": 7, "updated_at": "2999-01-01T00:00:00Z"}]
    double.answers["/api/v1/features/featurestates/?environment=9&feature=4"] = {"results": states}
    patch["segment_overrides"] = [{"segment": {"id": 101}, "enabled": False}]
    return double


def statsig(changed):
    path = "/console/v1/experiments/a%2Fb"
    groups = [{"id": name, "name": name, "parameterValues": {"model": name}} for name in ("Control", "Test")]
    data = {
        "status": "active",
        "lastModifiedTime": datetime.fromisoformat(changed).timestamp() * 1000,
        "groups": groups,
    }
    change = ("POST", f"{path}/disable_groups", {"group_names": ["Test"]})
    return Double("token", {path: {"data": data}}, change, token_header="STATSIG-API-KEY")


def statsig_gate(changed):
    path = "/console/v1/gates/a%2Fb"
    data = {"lastModifiedTime": datetime.fromisoformat(changed).timestamp() * 1000}
    return Double("token", {path: {"data": data}}, ("PUT", f"{path}/disable", None), token_header="STATSIG-API-KEY")


def optimizely(changed):
    flag = "/flags/v1/projects/my-project/flags/a%2Fb"
    path = f"{flag}/environments/production/ruleset"
    served = {"test": ["control", "candidate"], "staff": ["control"]}
    rules = {
        rule: {"enabled": True, "variations": {key: {"key": key} for key in keys}} for rule, keys in served.items()
    }
    ruleset = {"updated_time": changed, "update_url": path, "default_variation_key": "off", "rules": rules}
    variations = {"items": [{"key": key} for key in ("off", "control", "candidate", "fallback")]}
    patch = [
        {"op": "replace", "path": "/rules/test/enabled", "value": False},
    ]
    answers = {path: ruleset, f"{flag}/variations?per_page=100": variations}
    reply = partial(apply_patch, ruleset)
    return Double("Bearer token", answers, ("PATCH", path, patch), "application/json-patch+json", reply=reply)


class PatchTestFailed(Exception):
    """The operation `test` of a JSON Patch has failed."""


def apply_patch(document, patch):
    for step in patch:
        *parents, last = step["path"].split("/")[1:]
        place = document
        for name in parents:
            place = place[int(name) if name.isdigit() else name]
        if step["op"] != "test":
            place[last] = step["value"]
        elif place[last] != step["value"]:
            raise PatchTestFailed(step["path"])
    return document


def webhook():
    return Double(None, {}, ("POST", "/"))


DOUBLES = {
    make.__name__: make
    for make in (
        featbit,
        launchdarkly,
        growthbook,
        unleash,
        flagsmith,
        flagsmith_with_override,
        statsig,
        statsig_gate,
        optimizely,
    )
}
DOUBLES["unleash_without_search"] = lambda changed: unleash(changed, "/api/admin/events/a%2Fb")
