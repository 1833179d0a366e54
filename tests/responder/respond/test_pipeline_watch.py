"""Without workers, the responder notifies once, and takes no automatic step."""

import threading

import pytest

from contracts.durations import HOUR, MINUTE, SECOND
from contracts.errors import LoginRefused
from responder.notifications.outbox import Outbox
from responder.respond.pipeline_watch import PipelineWatch, forget_refusal, tell_of_refusal
from sinks.health_reader import HealthReader
from sinks.worker_reports import RelayReport, RulesReport, write_report
from tests.support.flag_services.splits import FlagdFlag
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import NOON
from tests.support.pipeline.reports import worker_report
from tests.support.rehearsal import Inbox, Rehearsal


def test_each_outage_is_announced_once_even_if_the_responder_restarts():
    storage, inbox = MemoryStorage(), Inbox()
    states = [{}, {"delay": HOUR, "status": "stopped"}, {"delay": HOUR}, {}, {"delay": HOUR}]
    for hour, state in enumerate(states):
        now = NOON + hour * HOUR
        write_report(storage, worker_report(now + MINUTE, **state))
        health = HealthReader(storage)
        watch = PipelineWatch(storage, health, inbox, "http://pages", now)
        for minute in range(3):
            health.refresh(now + minute * MINUTE)
            watch.step(now + minute * MINUTE)

    titles = [notification.title for notification in inbox]
    assert titles == ["No worker is running", "Resolved: No worker is running", "The workers are behind"]
    assert inbox[0].link == "http://pages/pipeline/"


def follow(storage, inbox, relays):
    """Run a new responder for one minute per report of the relay, beside a healthy worker."""
    health = HealthReader(storage)
    watch = PipelineWatch(storage, health, inbox, "http://pages", NOON)
    for minute, relay in enumerate(relays, 1):
        now = NOON + minute * MINUTE
        write_report(storage, worker_report(now, relay=relay(now)))
        health.refresh(now)
        watch.step(now)


def test_an_invalid_source_file_is_announced_and_hides_no_later_outage_of_the_relay():
    inbox = Inbox()
    invalid = {"invalid_files": ["safety.yaml"], "invalid_since": NOON}
    relays = [
        lambda now: RelayReport("tickets", now, **invalid),
        lambda now: RelayReport("tickets", now - HOUR, **invalid),
        lambda now: RelayReport("tickets", now),
    ]
    follow(MemoryStorage(), inbox, relays)
    assert inbox[0].title == "The relay cannot use safety.yaml"
    assert inbox[1].title == "The relay is behind in tickets"
    assert not inbox.alerts


def relay_with(*invalid_files):
    return lambda now: RelayReport("tickets", now, invalid_files=invalid_files, invalid_since=NOON)


def test_each_invalid_source_file_has_its_own_alert():
    inbox = Inbox()
    follow(MemoryStorage(), inbox, [relay_with("a.yaml"), *[relay_with("a.yaml", "b.yaml")] * 2, relay_with("b.yaml")])
    first, second = "The relay cannot use a.yaml", "The relay cannot use b.yaml"
    assert [sent.title for sent in inbox] == [first, second, f"Resolved: {first}"]
    assert [*inbox.alerts.values()] == [second]


def test_source_files_that_become_invalid_together_share_an_alert_until_all_are_valid():
    inbox = Inbox()
    follow(MemoryStorage(), inbox, [*[relay_with("a.yaml", "b.yaml")] * 2, relay_with("b.yaml")])
    [sent] = inbox
    assert (sent.title, sent.lines[-1]) == ("The relay cannot use a.yaml", "The relay cannot use b.yaml either.")


def test_a_refused_login_is_announced_once_despite_a_failed_delivery_and_resolved_by_the_next_responder():
    storage, failing, inbox = MemoryStorage(), Inbox(), Inbox()
    error = LoginRefused("Kafka refuses the login")
    tell_of_refusal(error, Outbox(storage, failing), "http://pages", NOON)
    storage.delete("responses/pipeline/refusal")  # only its claim is left, as after a failed delivery
    for _ in range(2):
        tell_of_refusal(error, Outbox(storage, inbox), "http://pages", NOON)
    assert [*inbox.alerts.values()] == [sent.title for sent in inbox] == ["The responder cannot log in to Kafka"]

    follow(storage, inbox, [lambda _: None])
    assert not inbox.alerts


def test_a_working_responder_tells_of_its_refusal_although_another_was_refused_before():
    storage, inbox = MemoryStorage(), Inbox()
    error = LoginRefused("Kafka refuses the login")
    tell_of_refusal(error, Outbox(storage, Inbox()), "http://pages", NOON)  # it is never started again
    forget_refusal(storage)
    for _ in range(2):
        tell_of_refusal(error, Outbox(storage, inbox), "http://pages", NOON + HOUR)
    assert [sent.title for sent in inbox] == ["The responder cannot log in to Kafka"]


def test_a_person_is_told_if_the_first_worker_never_starts():
    storage, inbox = MemoryStorage(), Inbox()
    health = HealthReader(storage)
    watch = PipelineWatch(storage, health, inbox, "http://pages", NOON)
    told = []
    for now in (NOON + 3 * MINUTE, NOON + 3 * MINUTE + 1, NOON + HOUR):
        health.refresh(now)
        watch.step(now)
        told.append([notification.title for notification in inbox])
    assert told == [[], ["No worker has reported"], ["No worker has reported"]]


@pytest.mark.parametrize(("last_report", "alarms"), [(NOON + HOUR, []), (NOON, ["No worker is running"])])
def test_a_responder_that_was_suspended_reads_again_before_it_pages(last_report, alarms):
    storage, inbox = MemoryStorage(), Inbox()
    write_report(storage, worker_report(NOON))
    health = HealthReader(storage)
    watch = PipelineWatch(storage, health, inbox, "http://pages", NOON)
    health.refresh(NOON)

    write_report(storage, worker_report(last_report))
    watch.step(NOON + HOUR)  # its thread wakes first
    storage.on_call = lambda _operation, name: name == "workers" and watch.step(NOON + HOUR)
    health.refresh(NOON + HOUR)
    assert inbox == []

    watch.step(NOON + HOUR)
    assert [notification.title for notification in inbox] == alarms


def test_the_rules_of_many_flags_cause_one_notification():
    storage, inbox = MemoryStorage(), Inbox()
    rules = [RulesReport(flag, "window", None, since=NOON - HOUR) for flag in "abc"]
    write_report(storage, worker_report(NOON, rules=rules))
    health = HealthReader(storage)
    watch = PipelineWatch(storage, health, inbox, "http://pages", NOON - MINUTE)
    for now in (NOON, NOON + MINUTE):
        health.refresh(now)
        watch.step(now)

    [notification] = inbox
    assert notification.lines[-1].startswith("The same applies to 2 other flags: b and c.")


def test_the_page_about_many_flags_stays_open_until_the_last_has_recovered():
    storage, inbox = MemoryStorage(), Inbox()
    health = HealthReader(storage)
    watch = PipelineWatch(storage, health, inbox, "http://pages", NOON - MINUTE)
    open_alerts = []
    for minute, flags in enumerate(["ab", "b", ""]):
        now = NOON + minute * MINUTE
        rules = [RulesReport(flag, "window", None if flag in flags else now, since=NOON - HOUR) for flag in "ab"]
        write_report(storage, worker_report(now, rules=rules))
        health.refresh(now)
        watch.step(now)
        open_alerts.append(len(inbox.alerts))
    assert (open_alerts, len(inbox)) == ([1, 1, 0], 2)


def test_a_dead_worker_is_found_on_time_with_few_requests():
    calls = []
    storage, report = MemoryStorage(lambda *call: calls.append(call)), worker_report(NOON)
    write_report(storage, report)
    health, limit = HealthReader(storage), min(report.complete_through.values()) + report.max_delay

    assert not any(health.read(now).problem for now in range(NOON, limit + 1, SECOND))
    assert (calls.count(("list", "workers")), calls.count(("list", "responders"))) == (6, 3)
    assert health.read(limit + 1).status == "missing"


def test_a_lake_that_hangs_does_not_delay_the_judgement():
    storage, is_hanging, may_answer = MemoryStorage(), threading.Event(), threading.Event()
    write_report(storage, worker_report(NOON))
    health = HealthReader(storage)
    assert health.read(NOON).status == "healthy"

    storage.on_call = lambda *_: (is_hanging.set(), may_answer.wait(60))
    reader = threading.Thread(target=health.refresh, args=(NOON + MINUTE,))
    reader.start()
    assert is_hanging.wait(60)
    assert health.read(NOON + 3 * MINUTE).problem.title == "The lake cannot be read"
    may_answer.set()
    reader.join()


def test_an_automatic_step_waits_for_the_workers(tmp_path):
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, plan="canary: 5%, test: 14d, automatic: [canary]")
        write_report(release.storage, worker_report(release.now - HOUR))
        release.respond()
        assert release.steps == []
        assert "No worker is running" in release.readout().release.next.waits_for
        assert release.readout().protection.rules == []

        write_report(release.storage, worker_report(release.now + HOUR))
        release.work()
        release.respond()
        assert release.steps == [("canary", "applied")]
