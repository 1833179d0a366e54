"""Runs the commands of docker-compose.yml without containers, with their environments and health checks.

Only what Docker would set up is replaced: host names, ports, mounted directories.
"""

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pyarrow.parquet as pq
import pytest
import yaml

from tests.support.commands import run, running
from tests.support.http_requests import get
from tests.support.kafka.brokers import ApacheKafka, kafka_jars
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

KAFKA_BIN: Final = {"/opt/kafka/bin/kafka-broker-api-versions.sh": "org.apache.kafka.tools.BrokerApiVersionsCommand"}
INSIDE, HOST, CONTROLLER, WEB, PAGES = "19092", "9092", "9093", "6066", "8080"
STARTED_S: Final = 120.0
STOP_S: Final = 90.0


@dataclass(frozen=True)
class Composition:
    """The services, and this machine's replacements for the containers' ports and directories."""

    services: dict[str, Any]
    ports: dict[str, int]
    directories: dict[str, Path]

    def here(self, text: str) -> str:
        """Replace the containers' addresses and directories by those of this machine."""
        text = re.sub(r"\b(kafka|localhost|worker)(?=:\d)|(?<=://)(?=:\d)|^(worker|readouts)$", "127.0.0.1", text)
        text = re.sub(r"\$\{\w+:-\}", "", text)
        text = re.sub(r":(\d{4,5})\b", lambda match: f":{self.ports[match[1]]}", text)
        for mounted, directory in self.directories.items():
            text = re.sub(rf"^{mounted}\b", str(directory), text)
        return text

    def environment(self, service: str) -> dict[str, str]:
        """Return the service's variables; a worker also gets the port of its web server."""
        variables = {name: self.here(value) for name, value in self.services[service]["environment"].items()}
        return variables | {"EVIDENCE_WEB_PORT": str(self.ports[WEB])} if service == "worker" else variables

    def command(self, service: str) -> list[str]:
        """Return the arguments of the service's `evidence`."""
        name, *options = self.services[service]["command"]
        return [name, *(str(self.ports.get(word, self.here(word))) for word in options)]

    def health(self, service: str) -> list[str]:
        """Return the command of the service's health check."""
        kind, *command = self.services[service]["healthcheck"]["test"]
        assert kind == "CMD"
        return [self.here(word) for word in command]


@pytest.fixture
def composition(checkout: Path, tmp_path: Path) -> Composition:
    services = yaml.safe_load((checkout / "docker-compose.yml").read_text())["services"]
    mounts = dict(reversed(volume.split(":")[:2]) for service in services.values() for volume in service["volumes"])
    directories = {
        mounted: (checkout / source if source.startswith(("./examples", "./monitoring")) else tmp_path / source)
        for mounted, source in mounts.items()
    }
    for directory in directories.values():
        directory.mkdir(exist_ok=True)
    return Composition(services, {port: free_port() for port in (INSIDE, HOST, CONTROLLER, WEB, PAGES)}, directories)


@pytest.fixture
def broker(composition: Composition, tmp_path: Path) -> Iterator[ApacheKafka]:
    """Run the broker with its service's configuration; as in its image, `KAFKA_LOG_DIRS` becomes `log.dirs`."""
    variables = composition.environment("kafka")
    variables.pop("CLUSTER_ID")
    properties = {name.removeprefix("KAFKA_").replace("_", ".").lower(): value for name, value in variables.items()}
    kafka = ApacheKafka(tmp_path / "broker", kafka_jars(), properties, port=composition.ports[INSIDE])
    try:
        kafka.start()
        yield kafka
    finally:
        kafka.kill()


@pytest.mark.timeout(600)  # it starts seven services in turn, each with a deadline of its own
@pytest.mark.usefixtures("apache")  # skipped without it
def test_the_compose_services_work_together(composition: Composition, broker: ApacheKafka, tmp_path: Path) -> None:
    """An empty broker gets topics and traffic, the worker reads exposures into the lake, and the readouts start."""
    program, *arguments = composition.health("kafka")
    until(lambda: broker.tool(KAFKA_BIN[program], *arguments).returncode == 0, STARTED_S, "Kafka's health check")

    made = run(composition.environment("topics"), *composition.command("topics"))
    assert made.returncode == 0, made.stderr

    worker, traffic = composition.environment("worker"), composition.environment("traffic")
    hurry = {"EVIDENCE_CHECKPOINT_INTERVAL": "1s"}  # or the test would wait a minute
    with (
        running(traffic, *composition.command("traffic"), log=tmp_path / "traffic.log") as publishing,
        running(worker | hurry, *composition.command("worker"), log=tmp_path / "worker.log") as working,
        running(
            composition.environment("respond"), *composition.command("respond"), log=tmp_path / "respond.log"
        ) as responding,
    ):
        log = tmp_path / "worker.log"  # the checks below start processes
        until(lambda: re.search(r" [1-9][\d,]* events read", log.read_text()), STARTED_S, "a checkpoint with events")
        until(lambda: succeeds(composition.health("worker")), STARTED_S, "a worker that is ready")
        until(lambda: open_exposures(worker) > 0, STARTED_S, "an exposure in the lake")
        with running(composition.environment("readouts"), *composition.command("readouts"), log=tmp_path / "pages.log"):
            until(lambda: "Experiments" in page(composition.ports[PAGES]), STARTED_S, "the page of all experiments")
        until(lambda: compared_units(worker) > 0, STARTED_S, "a running test")
        export = composition.environment("export") | {"EVIDENCE_WEB_PORT": "0"}
        with running(export, *composition.command("export"), log=tmp_path / "export.log"):
            units = composition.directories["/analytics"] / "units"
            until(lambda: any(pq.read_metadata(file).num_rows for file in units.glob("*.parquet")), STARTED_S, "units")
        for child in (publishing, working, responding):
            child.send_signal(signal.SIGTERM)
        assert publishing.wait(STOP_S) == 0, (tmp_path / "traffic.log").read_text()[-2000:]
        assert responding.wait(STOP_S) == 0, (tmp_path / "respond.log").read_text()[-2000:]
        assert working.wait(STOP_S) == 0, (tmp_path / "worker.log").read_text()[-2000:]


def succeeds(command: list[str]) -> bool:
    """Run a health check, with this interpreter as `python`."""
    assert command[0] == "python"
    return subprocess.run([sys.executable, *command[1:]], capture_output=True, check=False).returncode == 0


def page(port: int) -> str:
    """Return the start page of the readouts; an empty text while they start."""
    try:
        answer = get(f"http://127.0.0.1:{port}/", timeout_s=60)
    except OSError:
        return ""
    return answer.text if answer.status == 200 else ""


def compared_units(variables: dict[str, str]) -> int:
    answer = run(variables, "query", "--json", "SELECT count(*) AS units FROM open_units WHERE state = 'ab'")
    assert answer.returncode == 0, answer.stderr
    return int(json.loads(answer.stdout)["units"])


def open_exposures(variables: dict[str, str]) -> int:
    answer = run(variables, "query", "--json", "SELECT count(*) AS open FROM exposures_open")
    assert answer.returncode == 0, answer.stderr
    return int(json.loads(answer.stdout)["open"])
