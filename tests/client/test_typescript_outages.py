"""The TypeScript publisher gets through outages of Apache Kafka, with kafkajs and with Confluent's library."""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from tests.support import ROOT
from tests.support.client.topics import Topics
from tests.support.waiting import until

# The first test with Confluent's library compiles it, which takes five minutes on busy cores.
pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.timeout(900)]

CONFLUENT = "@confluentinc/kafka-javascript"


@pytest.fixture(scope="module")
def confluent(node, tmp_path_factory):
    """Build the library from the sources in its package, since its binaries are not in npm's registry."""
    folder = tmp_path_factory.mktemp("confluent")
    package = folder / "node_modules" / CONFLUENT
    nodejs = Path(shutil.which("node")).resolve().parents[1]
    environment = os.environ | {
        "BUILD_LIBRDKAFKA": "0",
        "CXXFLAGS": f"-O0 -I{folder}/include/librdkafka -I{nodejs}/include",
        "LDFLAGS": f"-L{folder}/lib -Wl,-rpath,{folder}/lib",
    }
    unused = [f"--disable-{name}" for name in ("optimization", "gssapi", "curl", "zstd", "lz4-ext", "ssl")]
    gyp = nodejs / "lib/node_modules/npm/node_modules/node-gyp/bin/node-gyp.js"

    subprocess.run(["npm", "install", "--ignore-scripts", "--prefix", folder, f"{CONFLUENT}@1.11.1"], check=True)  # noqa: S607
    for command in (
        ["./configure", "--no-download", f"--prefix={folder}", *unused],
        ["make", "libs", "install-subdirs"],
    ):
        subprocess.run(command, cwd=package / "deps/librdkafka", check=True)
    subprocess.run(["node", gyp, "rebuild", f"--nodedir={nodejs}"], cwd=package, env=environment, check=True)  # noqa: S607
    return str(package / "lib/index.js")


@pytest.fixture
def kafkajs(node):
    return "kafkajs"


class Service:
    """Controls `outages.ts`."""

    def __init__(self, process):
        self._process = process

    def ask(self, line="count"):
        print(line, file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def await_acknowledged(self, count):
        until(lambda: self.ask()["acknowledged"] == count)

    def await_warning(self, text):
        until(lambda: text in str(self.ask()["warnings"]))


@contextmanager
def running_service(library, owner, topics):
    """Give a service, whose process must end by itself once it has closed its client."""
    command = ["node", "test/outages.ts", library, owner, topics.bootstrap, json.dumps(topics.names)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT / "client-ts", text=True, **pipes) as process:
        try:
            yield Service(process)
            process.stdin.close()
            assert process.wait(120) == 0
        finally:
            process.kill()


@pytest.mark.parametrize(("library", "owner"), [("kafkajs", "service"), ("kafkajs", "client"), ("confluent", "client")])
def test_events_outlast_outages_at_the_first_event_and_later(request, own_apache, settings_for, library, owner):
    topics = Topics(settings_for(own_apache.bootstrap))
    with running_service(request.getfixturevalue(library), owner, topics) as service:
        own_apache.kill()
        service.ask("publish")
        service.await_warning("cannot publish")
        own_apache.start()
        service.await_acknowledged(2)

        own_apache.kill()
        service.ask("publish")
        own_apache.start()
        service.await_acknowledged(4)
        assert len({event["eventId"] for _, _, event in topics.read(4)}) == 4

        own_apache.kill()
        service.ask("publish")  # and close during this outage


@pytest.mark.parametrize("library", ["kafkajs", "confluent"])
def test_a_deleted_topic_does_not_stop_the_others(request, apache, settings_for, library):
    topics = Topics(settings_for(apache.bootstrap))
    with running_service(request.getfixturevalue(library), "client", topics) as service:
        delete_guardrails(service, topics)
        service.ask("publish")
        service.await_warning(f"cannot publish to {topics.names['guardrail']}")
        service.ask("publish")
        service.await_acknowledged(4)


def test_a_shared_producer_of_kafkajs_warns_that_any_topic_may_be_missing(kafkajs, apache, settings_for):
    topics = Topics(settings_for(apache.bootstrap))
    with running_service(kafkajs, "service", topics) as service:
        delete_guardrails(service, topics)
        service.ask("publish")
        service.await_warning("one missing or forbidden topic fails all topics of a producer")


def test_a_producer_of_confluent_works_if_the_service_passes_it(confluent, apache, settings_for):
    with running_service(confluent, "service", Topics(settings_for(apache.bootstrap))) as service:
        service.ask("publish")
        service.await_acknowledged(2)


def delete_guardrails(service, topics):
    """Delete the topic after the service has used it."""
    service.ask("publish")
    service.await_acknowledged(2)
    name = topics.names["guardrail"]
    admin = AdminClient({"bootstrap.servers": topics.bootstrap})
    admin.delete_topics([name])[name].result()
    until(lambda: name not in admin.list_topics().topics)
