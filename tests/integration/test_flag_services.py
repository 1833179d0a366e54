"""With each flag service, the loop of its SDK, the client, a worker and the responder ends in a verified rollback."""

import json
import os
from itertools import count
from uuid import uuid4

import pytest

from contracts.durations import MINUTE
from evidence_client import Evidence, KafkaPublisher
from responder.flag_services import SERVICE_NAMES, flag_service
from responder.flag_services.api import ApiClient
from responder.flag_services.rollback import RollbackRefused, RollbackRequest
from responder.notifications.notifier import Notifier
from responder.policy import ResponsePolicy
from responder.respond.process import ResponderConnections, ResponderProcess
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from sinks.storage import open_storage
from tests.support.flag_services import sdks
from tests.support.pipeline.lab import FLAG
from tests.support.signals.example import SIGNAL
from tests.support.waiting import until

RULES = "  rollbackWhen:\n    unsafe: {guardrails: [unsafe_answer], confirmed: true}\n"


@pytest.fixture
def roll_back(apache, deploy, monkeypatch):
    """Give a function that runs the loop, and returns the statuses that the responder has reported."""
    monkeypatch.setattr("evidence_client.heartbeats.INTERVAL_S", 0.0)

    def run(name, key, stand_in):
        deployment = deploy(apache.bootstrap, flag=FLAG.replace("key: route\n", f"key: {key}\n") + RULES, partitions=1)
        settings, users, statuses = deployment.settings, count(), []
        topics = {kind: deployment.topic(kind) for kind in ("exposure", "outcome", "guardrail")}
        evidence = Evidence(KafkaPublisher({"bootstrap.servers": apache.bootstrap}, topics=topics))

        def serve():
            assignments = [stand_in.assign(f"user {next(users)}") for _ in range(12)]
            for assignment in assignments:
                with evidence.run(assignment) as request:
                    request.executed(model_route="a", prompt_version="p", retrieval_profile="r")
            assert evidence.flush() == 0
            return [each for each in assignments if each and each.variation == "candidate"]

        evidence.guardrail(serve()[0], "unsafe_answer", 1, severity="severe", confirmed=True)
        evidence.flush()
        deployment.read_to_end()

        access = {"url": stand_in.url, "token": stand_in.token, "project": stand_in.project}
        policy = ResponsePolicy(flag_service(name, **access, environment="production"), True, 2_000_000, MINUTE, "")  # noqa: FBT003
        world = ResponderConnections(
            storage=open_storage(settings.lake),
            open_reader=lambda: KafkaReader(settings),
            release_service=None,
            publish=None,
            compute=None,
            notifier=Notifier([]),
            show=statuses.append,
            clock=Clock().now,
        )
        responder = ResponderProcess(settings, policy, world)

        def is_decided():
            responder.signals.read(world.clock())
            responder.rollbacks.step(world.clock)
            responder.update_traffic()
            assert not serve(), statuses
            return len(statuses) > 1

        until(is_decided, 120)
        evidence.close()
        return [update.status for update in statuses]

    return run


@pytest.mark.nightly(except_for=["flagd"])
@pytest.mark.parametrize("name", [name for name in SERVICE_NAMES if name != "webhook"])
def test_a_rollback_is_verified(name, roll_back, tmp_path):
    with getattr(sdks, name)(tmp_path) as stand_in:
        assert roll_back(name, sdks.KEY, stand_in) == ["changed", "rolled_back"]


@pytest.mark.skipif("TEST_UNLEASH_URL" not in os.environ, reason="needs Unleash; see docs/contributing-ci.md")
def test_a_rollback_in_a_real_unleash_is_verified(roll_back):
    url, token, key = os.environ["TEST_UNLEASH_URL"], os.environ["TEST_UNLEASH_TOKEN"], f"flag-{uuid4().hex}"
    admin, flags = ApiClient(url, {"Authorization": token}), "/api/admin/projects/default/features"
    admin.send("POST", flags, {"name": key})
    admin.send("POST", f"{flags}/{key}/environments/production/strategies", sdks.UNLEASH_STRATEGY)
    admin.send("POST", f"{flags}/{key}/environments/production/on")
    request = {"type": "backend", "tokenName": key, "environment": "production", "projects": ["default"]}
    sdk = ApiClient(url, {"Authorization": json.loads(admin.send("POST", "/api/admin/api-tokens", request))["secret"]})

    def assign(user):
        return sdks.assign_by_unleash({"version": 2, "features": [sdk.get(f"/api/client/features/{key}")]}, key, user)

    dry_run = RollbackRequest(
        SIGNAL.model_copy(update={"flag_key": key, "time": Clock().now()}), "control", apply=False
    )
    for project, environment, problem in ("default", "prod", "no environment"), ("other", "production", "HTTP 404"):
        with pytest.raises(RollbackRefused, match=problem):
            flag_service("unleash", url=url, token=token, project=project, environment=environment).roll_back(dry_run)
    assert roll_back("unleash", key, sdks.StandIn(url, assign, "default", token)) == ["changed", "rolled_back"]
