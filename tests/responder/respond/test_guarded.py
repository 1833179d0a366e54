"""Whichever part fails, harm is stopped within five minutes, or a person is told. Nothing else pages anybody.

tests/chaos/test_guarded.py plays the same table with real processes.
"""

import io
from itertools import product

import numpy as np
import pytest
from rich.console import Console

from benchmarks.error_rates.canaries.play import play
from benchmarks.error_rates.canaries.scenarios import HARMS
from benchmarks.error_rates.canaries.traffic import Service
from cli.status import render_status
from contracts.durations import HOUR, MINUTE, SECOND
from contracts.times import to_datetime
from readout.show.headline import headline
from readout.show.live_words import describe_protection
from sinks.folders import Folder
from sinks.responder_presence import read_presences, retire_responders
from tests.support.guarded_deployment import FAULTS, PARTS, STEP, GuardedDeployment, SimulatedWorker
from tests.support.lake.folder_rules import FOLDER_RULES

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
DENIALS += [(folder, "writes") for folder in Folder if {"worker", "respond"} & {*FOLDER_RULES[folder].writers}]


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


def assert_pages_are_resolved(deployment):
    assert deployment.run(2 * STEP, until=lambda: not deployment.inbox.alerts)
    resolutions = [notification.title for notification in deployment.inbox if notification.effect == "resolve"]
    assert resolutions == [f"Resolved: {title}" for title in deployment.pages]


def assert_recovery(deployment):
    deployment.repair()
    assert deployment.run(GUARANTEE, until=lambda: deployment.is_rolled_back() and is_guarded(deployment))
    assert not deployment.status().problems


@pytest.mark.nightly(except_for=["worker-killed"])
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
    assert_pages_are_resolved(deployment)


@pytest.mark.nightly(except_for=["manifests-all requests"])
@pytest.mark.parametrize(("folder", "requests"), DENIALS)
def test_harm_is_stopped_or_a_person_is_told_whichever_folder_is_denied(deployment, folder, requests):
    deployment.deny_folder(folder, reads=requests != "writes")
    deployment.candidate_fails = True
    is_rolled_back = deployment.run(GUARANTEE, until=deployment.is_rolled_back)

    assert is_rolled_back == (folder not in {Folder.MANIFESTS, Folder.SEGMENTS})
    if not is_rolled_back:
        assert deployment.pages == [assert_that_nothing_looks_healthy(deployment).title]
    assert_recovery(deployment)


@pytest.mark.nightly
def test_a_person_is_told_once_per_outage_if_the_lake_denies_all_requests(deployment):
    for outages in (1, 2):
        deployment.denies = lambda _operation, _name: True
        deployment.run(GUARANTEE)
        assert deployment.pages == ["The lake cannot be read"] * outages
        assert deployment.late_links() == ["lake"]

        deployment.repair()
        assert deployment.run(GUARANTEE, until=lambda: is_guarded(deployment))


@pytest.mark.nightly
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


@pytest.mark.nightly
@pytest.mark.parametrize("part", ["worker", "responder"])
def test_harm_that_goes_on_is_rolled_back_after_an_outage_of_hours(deployment, part):
    deployment.faults[part] = "killed"
    deployment.candidate_fails, deployment.requests_per_step = True, 2
    deployment.run(HOUR + 15 * MINUTE)
    assert_recovery(deployment)


def silent_title(variation):
    return f"The exposures of {variation} in answer-route have stopped"


def deployment_with(folder, monkeypatch, share, **options):
    """Return a deployment whose candidate has had twelve requests per minute, for three minutes."""
    deployment = GuardedDeployment(folder, monkeypatch, share=share, **options)
    deployment.requests_per_step = round(1 / share)
    deployment.run(3 * MINUTE)
    return deployment


@pytest.mark.nightly
@pytest.mark.parametrize(
    "row",
    [
        (0.05, "silent", "candidate"),
        (0.5, "silent", "control"),
        (1, "silent", "candidate"),
        (0.5, "rejected", "candidate"),
    ],
    ids=str,
)
def test_a_person_is_told_of_a_silent_variation(tmp_path, monkeypatch, row):
    """A hung model server and crashed pods both publish nothing."""
    share, fault, variation = row
    deployment = deployment_with(tmp_path, monkeypatch, share)
    getattr(deployment, fault).add(variation)
    assert deployment.run(GUARANTEE, until=lambda: deployment.pages)

    problem = assert_that_nothing_looks_healthy(deployment)
    assert deployment.pages == [problem.title] == [headline(deployment.readout())] == [silent_title(variation)]
    assert deployment.late_links() == ["service"]
    assert ("dead letters" if fault == "rejected" else "model server hangs") in problem.fix

    deployment.repair()
    assert deployment.run(MINUTE, until=lambda: is_guarded(deployment))
    assert not deployment.status().problems
    assert_pages_are_resolved(deployment)


@pytest.mark.nightly
@pytest.mark.parametrize("share", [0.5, 1])
def test_restarts_of_the_responder_neither_delay_nor_repeat_the_alarm_of_a_silence(tmp_path, monkeypatch, share):
    deployment = deployment_with(tmp_path, monkeypatch, share)
    deployment.silent.add("candidate")
    deployment.run(2 * MINUTE)
    deployment.responder = deployment.new_responder()
    assert deployment.run(GUARANTEE - 2 * MINUTE, until=lambda: deployment.pages)

    deployment.responder = deployment.new_responder()
    assert not deployment.run(2 * MINUTE, until=lambda: deployment.status().fine)
    assert deployment.pages == [*deployment.inbox.alerts.values()] == [silent_title("candidate")]


@pytest.mark.nightly
def test_the_rule_for_missing_telemetry_may_roll_a_silent_canary_back(tmp_path, monkeypatch):
    deployment = deployment_with(tmp_path, monkeypatch, 0.2, telemetry_rule="{for: 4m, rollBack: true}")
    deployment.silent.add("candidate")
    assert not deployment.run(4 * MINUTE - STEP, until=deployment.is_rolled_back)
    assert deployment.run(MINUTE, until=deployment.is_rolled_back)

    deployment.run(2 * MINUTE)
    assert deployment.status().fine
    assert not deployment.status().harm


@pytest.mark.nightly
@pytest.mark.parametrize("share", [0.5, 1])
def test_a_silence_with_a_guessed_share_only_warns(tmp_path, monkeypatch, share):
    rule = "{for: 4m, rollBack: true}"
    deployment = deployment_with(tmp_path, monkeypatch, share, reads_split=False, telemetry_rule=rule)
    deployment.silent.add("candidate")
    assert deployment.run(GUARANTEE, until=lambda: deployment.inbox)
    deployment.responder = deployment.new_responder()
    assert not deployment.run(2 * MINUTE, until=lambda: deployment.pages or deployment.is_rolled_back())
    assert [notification.title for notification in deployment.inbox] == [silent_title("candidate")]

    console = Console(file=io.StringIO(), width=200)
    console.print(render_status(deployment.status()))
    assert silent_title("candidate") in console.file.getvalue()
    assert deployment.status().fine
    assert not deployment.late_links()

    deployment.repair()
    assert deployment.run(MINUTE, until=lambda: not deployment.inbox.alerts)


@pytest.mark.nightly
def test_a_canary_that_never_answers_warns_and_pages_once_no_cache_explains_it(tmp_path, monkeypatch):
    deployment = GuardedDeployment(tmp_path, monkeypatch, share=0)
    deployment.run(MINUTE)
    deployment.silent.add("candidate")
    deployment.set_share(0.2)
    run_unnoticed(deployment, GUARANTEE)
    assert [notification.title for notification in deployment.inbox] == [silent_title("candidate")]
    assert deployment.run(2 * MINUTE, until=lambda: deployment.pages)


def disable_flag(deployment):
    deployment.flag.file.write_text(deployment.flag.file.read_text().replace("ENABLED", "DISABLED"))
    deployment.requests_per_step = 0


def deploy(deployment):
    """Replace the candidate's pods, so that none answers for two minutes."""
    deployment.silent.add("candidate")
    run_unnoticed(deployment, 2 * MINUTE)
    deployment.repair()


ORDINARY_CHANGES = {
    "a rollback by hand": (0.5, lambda deployment: deployment.set_share(0)),
    "a disabled flag": (1, disable_flag),
    "a smaller share": (0.5, lambda deployment: deployment.set_share(0.01)),
    "all users for the candidate": (0.5, lambda deployment: deployment.set_share(1)),
    "a quiet night": (0.5, lambda deployment: setattr(deployment, "requests_per_step", 0)),
    "a rolling deploy": (1, deploy),
    "much slower answers": (0.5, lambda deployment: setattr(deployment, "delay", 150 * SECOND)),
    "one busy user": (0.5, lambda deployment: setattr(deployment, "only_user", "busy")),
}


@pytest.mark.nightly
@pytest.mark.parametrize("name", ORDINARY_CHANGES)
def test_an_ordinary_gap_in_the_exposures_alarms_nobody(tmp_path, monkeypatch, name):
    share, change = ORDINARY_CHANGES[name]
    deployment = deployment_with(tmp_path, monkeypatch, share)
    change(deployment)
    assert not deployment.run(4 * MINUTE, until=lambda: deployment.pages or not is_guarded(deployment))


@pytest.mark.nightly
def test_a_relay_that_is_behind_is_not_reported_as_a_silent_variation(tmp_path, monkeypatch):
    deployment = deployment_with(tmp_path, monkeypatch, 1)
    deployment.faults["relay"] = "killed"
    deployment.run(GUARANTEE + MINUTE)
    deployment.repair()
    deployment.run(2 * MINUTE)
    assert deployment.pages == [CAUSES["relay"]]


def test_after_a_batch_run_the_status_fails_only_if_a_responder_is_expected(deployment):
    deployment.requests_per_step = 0
    deployment.run(MINUTE)
    deployment.worker.stop_at_end()
    deployment.time += HOUR
    assert not deployment.status().fine

    retire_responders(deployment.storage)
    console = Console(file=io.StringIO(), width=200)
    console.print(render_status(deployment.status()))
    assert deployment.status().fine
    assert "nothing guards the flags" in console.file.getvalue()


@pytest.mark.nightly
def test_a_retired_responder_is_no_link(deployment):
    deployment.faults["responder"] = "killed"
    deployment.run(GUARANTEE)
    assert "evidence respond --retire" in deployment.status().problems[0].fix

    retire_responders(deployment.storage)
    assert deployment.status().fine
    assert deployment.readout().protection.rules


def test_a_responder_records_its_presence_as_soon_as_it_can_write(deployment, caplog):
    """Its first writes fail if it starts before the worker that creates the lake."""
    retire_responders(deployment.storage)
    deployment.deny_folder(Folder.RESPONDERS, reads=False)
    deployment.responder = deployment.new_responder()
    deployment.run(3 * STEP)
    assert (read_presences(deployment.storage), caplog.text.count("AccessDenied")) == ([], 1)

    deployment.repair()
    deployment.run(STEP)
    [presence] = read_presences(deployment.storage)
    assert presence.seen_at == to_datetime(deployment.time)


def run_unnoticed(deployment, duration):
    assert not deployment.run(duration, until=lambda: deployment.pages)


@pytest.mark.nightly
def test_a_quiet_night_pages_nobody(deployment):
    deployment.requests_per_step = 0
    assert not deployment.run(HOUR, until=lambda: not is_guarded(deployment))
    assert not [title for title in deployment.pages if title in CAUSES.values()]


@pytest.mark.nightly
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


@pytest.mark.nightly
def test_an_upgrade_from_workers_that_report_no_rules_pages_nobody(tmp_path, monkeypatch):
    deployment = GuardedDeployment(tmp_path, monkeypatch)
    deployment.worker = SimulatedWorker(deployment, reports_rules=False)
    run_unnoticed(deployment, 2 * GUARANTEE)
    assert deployment.status().fine
    assert deployment.readout().protection.rules == [], "nothing shows that they are evaluated"

    deployment.worker, deployment.responder = SimulatedWorker(deployment), deployment.new_responder()
    run_unnoticed(deployment, GUARANTEE)
    assert deployment.readout().protection.rules


@pytest.mark.nightly
@pytest.mark.parametrize("share", [0.05, 0.5, 1])
def test_ten_requests_per_minute_suffice_for_the_guarantee(share):
    """The README and docs/operating.md name this traffic. A minute is left for the checkpoint and the responder."""
    service = Service(per_second=10 / 60 / share, candidate_share=share)
    for seed in range(10):
        rollback = play(HARMS["all requests fail"], service, np.random.default_rng(seed), 600)
        assert rollback.seconds * SECOND < GUARANTEE - MINUTE
