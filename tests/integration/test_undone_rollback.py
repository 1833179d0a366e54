"""A configuration sync restores a flag after its rollback. The responder, the pages and the commands all say so."""

import json
import re
from itertools import count

import pytest

from evidence_client import Assignment, Evidence, KafkaPublisher
from responder.flag_services import flag_service
from responder.policy import ResponsePolicy
from responder.respond.process import ResponderConnections, ResponderProcess
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from sinks.storage import open_storage
from tests.support.flag_services.apis import webhook
from tests.support.http_requests import get
from tests.support.pipeline.lab import FLAG
from tests.support.rehearsal import Inbox
from tests.support.waiting import until
from tests.support.web_server import served

pytestmark = pytest.mark.nightly

RULES = "  rollbackWhen:\n    unsafe: {guardrails: [unsafe_answer], confirmed: true}\n"
FLAGS = ("calm", "kept", "route")
SECOND = 1_000_000


def test_an_undone_rollback_pages_and_leads_the_overview(apache, deploy, monkeypatch):
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.3)
    deployment = deploy(apache.bootstrap, flag=FLAG + RULES, partitions=1)
    for key in FLAGS[:2]:
        text = FLAG.replace("key: route", f"key: {key}") + RULES
        (deployment.home / "flags" / f"{key}.yaml").write_text(text)
    settings, users, inbox, hook = deployment.settings, count(), Inbox(), webhook()
    topics = {kind: deployment.topic(kind) for kind in ("exposure", "outcome", "guardrail")}
    evidence = Evidence(KafkaPublisher({"bootstrap.servers": apache.bootstrap}, topics=topics))

    def serve(key, variation):
        assignment = Assignment(key, f"user {next(users)}", variation, "conversation")
        with evidence.run(assignment) as request:
            request.executed(model_route="a" if variation == "control" else "b")
        return assignment

    def overview():
        rows = json.loads(get(f"{address}api/overview").text)["flags"]
        return [(row["flag_key"], len(row["incidents"])) for row in rows if row["status"] == "ready"]

    def are_both_stopped():
        listed = get(f"{address}signals/").text
        return len(re.findall("(?:rolled back|stopped), awaits acknowledgement", listed)) == 2

    def respond_until(title, times, variation):
        def is_told():
            for key in FLAGS:
                serve(key, variation if key == "route" else "control")
            assert evidence.flush() == 0
            responder.signals.read(world.clock())
            responder.update_traffic()
            responder.rollbacks.step(world.clock)
            return sum(sent.title.startswith(title) for sent in inbox) == times

        until(is_told, 120, title)
        deployment.read_to_end()

    for key in FLAGS[1:]:
        evidence.guardrail(serve(key, "candidate"), "unsafe_answer", 1, severity="severe", confirmed=True)
    evidence.flush()
    deployment.read_to_end()

    with hook.serving() as url, served(settings.lake) as address:
        service = flag_service("webhook", url=url, token="", project="", environment="")
        world = ResponderConnections(
            storage=open_storage(settings.lake),
            open_reader=lambda: KafkaReader(settings),
            release_service=None,
            publish=None,
            compute=None,
            notifier=inbox,
            show=lambda _: None,
            clock=Clock().now,
        )
        responder = ResponderProcess(settings, ResponsePolicy(service, True, 2 * SECOND, 2 * SECOND, ""), world)  # noqa: FBT003

        respond_until("Rolled back", 2, "control")
        until(are_both_stopped, 30, "the rollbacks")
        assert "Harm continues" not in deployment.evidence("status").stdout

        respond_until("Rollback failed, exposures continue: candidate of route", 1, "candidate")
        assert inbox[-1].needs_action
        until(lambda: overview() == [("route", 1), ("kept", 0), ("calm", 0)], 60, "the order of the overview")
        assert "continues, the rollback has failed" in get(f"{address}signals/").text
        assert "failed" in deployment.evidence("signals").stdout
        assert "Harm continues  route" in deployment.evidence("status").stdout

        respond_until("Rolled back", 3, "control")
        until(are_both_stopped, 30, "the second rollback")
    evidence.close()
    assert len(hook.changes) == 2
