"""The table of tests/responder/respond/test_guarded.py with real processes, Apache Kafka and MinIO.

Checkpoints are ten times as frequent as by default. `CHAOS_CHECKPOINT_INTERVAL=60s` plays the table at default speed.
"""

import json
import os
import shutil
import signal
import time
from itertools import product
from urllib.parse import unquote

import pytest

from sinks.folders import Folder
from tests.support.chaos.forms import long_form
from tests.support.chaos.guarded import CLIENTS, FLAG, GuardedProcesses
from tests.support.guarded_deployment import FAULTS, PARTS
from tests.support.kafka.brokers import kafka_jars
from tests.support.kafka.gated_cluster import gated_broker
from tests.support.lake.object_stores import MINIO_MISSING, minio_server
from tests.support.requirements import missing
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, long_form, pytest.mark.timeout(1_800)]

GUARANTEE_S = 300
INTERVAL = os.getenv("CHAOS_CHECKPOINT_INTERVAL", "6s")


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    if shutil.which("minio") is None:
        missing(MINIO_MISSING)
    with (
        gated_broker(tmp_path_factory.mktemp("kafka"), kafka_jars(), CLIENTS) as (broker, gates),
        minio_server(tmp_path_factory.mktemp("minio")) as minio,
    ):
        yield broker, gates, minio


@pytest.fixture
def scene(servers, tmp_path, monkeypatch):
    for name, value in servers[-1].environment.items():
        monkeypatch.setenv(name, value)
    with GuardedProcesses(*servers, tmp_path, INTERVAL) as scene:
        wait(lambda: scene.is_guarded() and "Active rules" in scene.page(FLAG), "a guarded flag")
        yield scene


def wait(condition, what, seconds=GUARANTEE_S):
    until(lambda: condition() or time.sleep(2), seconds, what)


def assert_stopped_or_told(scene, *, can_notify=True):
    """Let the candidate fail, and then repair the deployment."""
    scene.candidate_fails = True

    def is_told():
        health = scene.health()
        late_links = [link["link"] for link in health["links"] if link["is_late"]]
        # On a busy machine, another link may be late for a moment.
        return health["status"] != "healthy" and (scene.pages if can_notify else "responder" in late_links)

    wait(lambda: scene.is_rolled_back() or is_told(), "a rollback or a warning")

    if not scene.is_rolled_back():
        assert "up to date" not in scene.page("pipeline/")
        assert "Active rules" not in scene.page(FLAG)
        assert json.loads(scene.page(f"api/readouts/{FLAG}"))["protection"]["rules"] == []
        status = scene.deployment.evidence("status")
        assert (status.returncode, "healthy" in status.stdout) == (1, False), status.stdout

    scene.repair()
    wait(lambda: scene.is_rolled_back() and scene.is_guarded(), "the recovery")
    alarms = scene.pages[:1]
    if not can_notify:  # a responder that wakes may report its own outage, but must not blame another part
        assert alarms in ([], ["No responder is working"])
    expected = [*alarms, *(f"Resolved: {title}" for title in alarms)]
    wait(lambda: len(scene.pages) >= len(expected), "the end of the alert")
    assert scene.pages == expected


@pytest.mark.parametrize(("part", "fault"), [*product(PARTS, FAULTS)])
def test_harm_is_stopped_or_a_person_is_told_whichever_part_fails(scene, part, fault):
    scene.break_part(part, fault)
    assert_stopped_or_told(scene, can_notify=not (part == "responder" and fault in {"killed", "hung"}))


@pytest.mark.parametrize("folder", [*Folder, ""], ids=lambda folder: folder or "all")
def test_harm_is_stopped_or_a_person_is_told_whichever_folder_is_denied(scene, folder):
    scene.deny(lambda _method, path: f"{scene.home.name}/{folder}{'/' if folder else ''}" in unquote(path))
    assert_stopped_or_told(scene)


def test_a_person_is_told_of_a_silent_candidate(scene):
    scene.is_candidate_silent = True
    wait(lambda: scene.pages and "have stopped</h1>" in scene.page(FLAG), "a warning and its headline")
    assert scene.pages == [f"The exposures of candidate in {FLAG} have stopped"]
    assert scene.deployment.evidence("status").returncode == 1

    scene.is_candidate_silent = False
    wait(scene.is_guarded, "the recovery")


def test_a_scale_down_a_rebalance_a_short_storage_error_and_a_quiet_night_page_nobody(scene):
    def pass_time(seconds):
        end = time.monotonic() + seconds
        wait(lambda: scene.pages or time.monotonic() > end, "the time", seconds + 60)
        assert scene.pages == []

    interval_s = scene.deployment.settings.checkpoint_interval / 1e6
    scene.start("second worker")
    wait(lambda: len({row["worker"] for row in scene.health()["partitions"]} - {None}) == 2, "a rebalance")
    scene.stop("worker", signal.SIGTERM)
    pass_time(3 * interval_s)

    scene.deny(lambda _method, _path: True)
    pass_time(interval_s / 2)
    scene.repair()
    pass_time(3 * interval_s)

    scene.requests_per_second = 0
    pass_time(GUARANTEE_S)
    assert scene.is_guarded()
