"""Whichever part fails, harm is stopped within five minutes, or a person is told. Nothing else pages anybody.

tests/chaos/test_guarded.py plays the same table with real processes.
"""

import io
from itertools import product

import numpy as np
import pytest
from rich.console import Console

from benchmarks.canaries.play import play
from benchmarks.canaries.scenarios import HARMS
from benchmarks.canaries.traffic import Service
from cli.status import render_status
from contracts.durations import HOUR, MINUTE, SECOND
from readout.show.live_words import describe_protection
from sinks.folders import Folder
from sinks.responder_presence import retire_responders
from tests.support.guarded_deployment import FAULTS, PARTS, STEP, GuardedDeployment, SimulatedWorker

pytestmark = pytest.mark.slow

GUARANTEE = 5 * MINUTE

CAUSES = {
    "relay": "The relay is behind in calls",
    "worker": "No worker is running",
    "rules": "The rollback rules of answer-route are not evaluated",
    "responder": "No responder is working",
}
HARMLESS = {("relay", "without the lake"), ("responder", "without the lake")}
"""The faults despite which the candidate is rolled back."""

DENIALS = [(folder, "all requests") for folder in Folder]
DENIALS += [(folder, "writes") for folder in Folder if {"worker", "respond"} & {*folder.writers}]


@pytest.fixture
def deployment(tmp_path, monkeypatch):
    deployment = GuardedDeployment(tmp_path, monkeypatch)
    deployment.run(2 * MINUTE)
    assert is_guarded(deployment)
    return deployment


def is_guarded(deployment):
    health = deployment.responder.health.judge(deployment.time)
    return health.status == "healthy" and health.guard_of(deployment.flag.key).is_active


def assert_that_nothing_looks_healthy(deployment):
    """Return the problem, which the status and the readout must share."""
    status, readout = deployment.status(), deployment.readout()
    console = Console(file=io.StringIO(), width=200)
    console.print(render_status(status))
    assert not status.fine
    assert "healthy" not in console.file.getvalue()

    assert readout.pipeline_problem == status.health.problem
    assert readout.protection.rules == []
    assert "Active" not in describe_protection(readout.protection, readout.as_of, readout.pipeline_problem)
    return status.health.problem


def assert_recovery(deployment):
    deployment.repair()
    assert deployment.run(GUARANTEE, until=lambda: deployment.is_rolled_back() and is_guarded(deployment))
    assert not deployment.status().problems


@pytest.mark.parametrize(("part", "fault"), [*product(PARTS, FAULTS)])
def test_harm_is_stopped_or_a_person_is_told_whichever_part_fails(deployment, part, fault):
    deployment.faults[part] = fault
    deployment.candidate_fails = True
    assert deployment.run(GUARANTEE, until=deployment.is_rolled_back) == ((part, fault) in HARMLESS)

    if (part, fault) not in HARMLESS:
        problem = assert_that_nothing_looks_healthy(deployment)
        assert problem.title == ("A worker is stuck" if (part, fault) == ("worker", "without Kafka") else CAUSES[part])
        if deployment.is_running("responder"):  # otherwise Prometheus cannot scrape it, and EvidenceResponderDown fires
            assert (deployment.pages, deployment.late_links()) == ([problem.title], [part])

    pages = deployment.pages
    assert_recovery(deployment)
    assert deployment.pages == pages


@pytest.mark.parametrize(("folder", "requests"), DENIALS)
def test_harm_is_stopped_or_a_person_is_told_whichever_folder_is_denied(deployment, folder, requests):
    deployment.deny_folder(folder, reads=requests != "writes")
    deployment.candidate_fails = True
    is_rolled_back = deployment.run(GUARANTEE, until=deployment.is_rolled_back)

    assert is_rolled_back == (folder not in {Folder.MANIFESTS, Folder.SEGMENTS})
    if not is_rolled_back:
        assert deployment.pages == [assert_that_nothing_looks_healthy(deployment).title]
    assert_recovery(deployment)


def test_a_person_is_told_once_per_outage_if_the_lake_denies_all_requests(deployment):
    for outages in (1, 2):
        deployment.denies = lambda _operation, _name: True
        deployment.run(GUARANTEE)
        assert deployment.pages == ["The lake cannot be read"] * outages
        assert deployment.late_links() == ["lake"]

        deployment.repair()
        assert deployment.run(GUARANTEE, until=lambda: is_guarded(deployment))


def test_a_person_is_told_if_only_the_topic_of_signals_refuses_writes(deployment, monkeypatch):
    monkeypatch.setattr("pipeline.guard.signal_publisher.deliver", lambda *_: ([], "Topic authorization failed"))
    deployment.candidate_fails = True
    assert deployment.run(GUARANTEE, until=lambda: deployment.pages)
    assert "Topic authorization failed" in assert_that_nothing_looks_healthy(deployment).fix


def test_a_broken_rule_does_not_hide_a_later_outage(deployment):
    deployment.faults["rules"] = "hung"
    deployment.run(GUARANTEE)
    deployment.faults["worker"] = "killed"
    deployment.run(GUARANTEE)
    assert deployment.pages == [CAUSES["rules"], CAUSES["worker"]]


def test_a_worker_that_restarts_again_and_again_does_not_hide_that_its_rules_never_run(deployment):
    deployment.faults["rules"] = "hung"
    for _ in range(4):
        deployment.run(75 * SECOND)
        deployment.worker = SimulatedWorker(deployment)
    assert deployment.pages == [CAUSES["rules"]]


@pytest.mark.parametrize("part", ["worker", "responder"])
def test_harm_that_goes_on_is_rolled_back_after_an_outage_of_hours(deployment, part):
    deployment.faults[part] = "killed"
    deployment.candidate_fails, deployment.requests_per_step = True, 2
    deployment.run(HOUR + 15 * MINUTE)
    assert_recovery(deployment)


def test_a_retired_responder_is_no_link(deployment):
    deployment.faults["responder"] = "killed"
    deployment.run(GUARANTEE)
    assert "evidence respond --retire" in deployment.status().problems[0].fix

    retire_responders(deployment.storage)
    assert deployment.status().fine
    assert deployment.readout().protection.rules


def run_unnoticed(deployment, duration):
    assert not deployment.run(duration, until=lambda: deployment.pages)


def test_a_quiet_night_pages_nobody(deployment):
    deployment.requests_per_step = 0
    assert not deployment.run(HOUR, until=lambda: not is_guarded(deployment))
    assert not [title for title in deployment.pages if title in CAUSES.values()]


@pytest.mark.parametrize("phase", range(0, MINUTE, 2 * STEP))
def test_a_takeover_and_a_short_storage_error_page_nobody(deployment, phase):
    deployment.run(phase)
    deployment.faults["worker"] = "killed"
    run_unnoticed(deployment, deployment.settings.session_timeout + 15 * SECOND)
    deployment.repair()
    run_unnoticed(deployment, GUARANTEE + phase)

    deployment.denies = lambda _operation, _name: True
    run_unnoticed(deployment, 45 * SECOND)
    deployment.repair()
    run_unnoticed(deployment, GUARANTEE)


def test_an_upgrade_from_workers_that_report_no_rules_pages_nobody(tmp_path, monkeypatch):
    deployment = GuardedDeployment(tmp_path, monkeypatch)
    deployment.worker = SimulatedWorker(deployment, reports_rules=False)
    run_unnoticed(deployment, 2 * GUARANTEE)
    assert deployment.status().fine
    assert deployment.readout().protection.rules == [], "nothing shows that they are evaluated"

    deployment.worker, deployment.responder = SimulatedWorker(deployment), deployment.new_responder()
    run_unnoticed(deployment, GUARANTEE)
    assert deployment.readout().protection.rules


@pytest.mark.parametrize("share", [0.05, 0.5, 1])
def test_ten_requests_per_minute_suffice_for_the_guarantee(share):
    """The README and docs/operating.md name this traffic. A minute is left for the checkpoint and the responder."""
    service = Service(per_second=10 / 60 / share, candidate_share=share)
    for seed in range(10):
        rollback = play(HARMS["all requests fail"], service, np.random.default_rng(seed), 600)
        assert rollback.seconds * SECOND < GUARANTEE - MINUTE
