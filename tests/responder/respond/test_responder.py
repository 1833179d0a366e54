"""From signals to verified rollbacks and notifications, on a simulated clock."""

import threading

import pytest

from contracts.durations import HOUR, MINUTE
from contracts.times import format_time
from evidence_client import Assignment, Evidence, MemoryPublisher
from responder.flag_services import flag_service
from responder.respond.metrics import RESPONDER_METRICS, ResponderHealth
from responder.rollbacks.state import STOP_RULE
from runtime.monitor import ProcessMonitor
from signals.responses import RollbackReader
from signals.signal import OffsetRange
from sinks.committing.lineage import open_lake
from sinks.storage import open_storage
from tests.support.flag_services.apis import growthbook, webhook
from tests.support.http_requests import get
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.ports import free_port
from tests.support.signals.example import SIGNAL
from tests.support.waiting import until


@pytest.mark.slow
def test_harm_leads_to_one_change_and_one_notification_without_markup(scene):
    chat = webhook()
    with chat.serving() as url:
        scene.start(url.replace("http", "json"))
        scene.signal(summary="<!channel> @everyone [click](https://evil.example) *now*\n# _x_ snake_case")
        scene.signal(id="second rule")
        scene.publish("rollback_signals", b"not a signal")
        assert scene.after(0.5, "candidate") == ["changed"]
        assert scene.after(1.5) == ["rolled_back"]
        scene.signal(id="slower rule")
        assert scene.after(2) == ["rolled_back"]
        until(lambda: chat.changes, what="the notification")

    assert len(scene.hook.changes) == 1
    [(_, _, sent)] = chat.changes
    assert sent["title"] == "Rolled back: candidate of route"
    hostile, _, done, link = sent["message"].splitlines()
    assert not [markup for markup in (*"<>@[]*#", "://", "_x_") if markup in hostile]
    assert "snake_case" in hostile
    assert done == "Posted the signal to the webhook. No exposures to the stopped route for 1 minute."
    assert link == f"https://evidence.example.com/signals/{SIGNAL.incident_id}"


@pytest.mark.parametrize("fields", [{}, {"failed": "perhaps"}], ids=["valid", "refused"])
def test_exposures_that_continue_are_escalated_once(scene, fields):
    scene.signal()
    assert scene.after(5, "candidate", **fields) == ["changed", "still_exposed"]
    assert scene.after(2) == ["rolled_back"]


def test_a_rollback_is_unverified_until_traffic_reaches_another_variation(scene):
    scene.after(0.5, "candidate")
    scene.signal()
    assert scene.after(0.1) == ["changed"]
    assert scene.after(10, serving=None) == ["unverified"]
    assert scene.after(0.1) == ["rolled_back"]


def test_no_rollback_happens_while_the_target_is_equally_harmed(scene):
    scene.signal(evidence=SIGNAL.evidence.model_copy(update={"numbers": {"target_is_healthier": 0}}))
    assert (scene.after(2, "candidate"), scene.hook.changes) == (["needs_action"], [])
    scene.signal(id="own", evidence=SIGNAL.evidence.model_copy(update={"numbers": {"target_is_healthier": 1}}))
    assert scene.after(2) == ["changed", "rolled_back"]


def test_a_normal_gap_in_sparse_traffic_does_not_verify_a_rollback(scene):
    for _ in range(3):
        scene.after(2)
        scene.after(0.1, "candidate")
    scene.signal()
    assert scene.after(10) == ["changed", "unverified"]
    assert scene.after(6) == ["rolled_back"]


def test_a_restarted_responder_repeats_nothing_and_acts_on_new_harm(scene):
    scene.signal()
    assert scene.after(0.5) == ["changed"]
    scene.start()
    assert scene.after(2) == ["rolled_back"]
    assert scene.after(1, "candidate") == []
    scene.signal(id="new harm")
    assert scene.after(2) == ["changed", "rolled_back"]
    for signal_id in (SIGNAL.id, "new harm"):
        scene.signal(id=signal_id, ended=scene.now)
    scene.start()
    assert scene.after(3, "candidate") == []
    assert len(scene.hook.changes) == 2


@pytest.mark.parametrize("restarts", [False, True])
def test_each_time_that_a_rollback_is_undone_a_person_is_told(scene, restarts):
    scene.signal()
    scene.signal(id="second rule")
    assert scene.after(2) == ["changed", "rolled_back"]
    for _ in range(2):
        if restarts:
            scene.record_deliveries()
            scene.start()
        assert scene.after(3, "candidate") == ["still_exposed"]
        assert scene.process.rollbacks.stopped_through == {}
        assert scene.after(3, "candidate") == []
        assert scene.after(2) == ["rolled_back"]

    scene.record_deliveries()
    titles = [notification.title.partition(":")[0] for notification in scene.inbox]
    assert titles == ["Rolled back", *["Rollback failed, exposures continue", "Rolled back"] * 2]
    assert len(scene.hook.changes) == 1


def test_a_rollback_is_watched_for_as_long_as_its_signal_is_open(scene):
    scene.signal()
    scene.after(2)
    scene.skip(180)
    assert scene.after(3, "candidate") == ["still_exposed"]


def test_a_stray_request_does_not_undo_a_rollback(scene):
    scene.signal()
    scene.after(2)
    assert scene.after(0.1, "candidate") + scene.after(10, serving=None) + scene.after(5) == []
    assert RollbackReader(open_storage(scene.settings.lake)).read()[SIGNAL.id].status == "rolled_back"


def test_a_restart_is_no_failure_if_the_signal_ends_within_the_grace_period(scene):
    scene.signal()
    scene.after(2)
    restarted_at = scene.now
    scene.after(1.5, "candidate")
    scene.signal(ended=restarted_at)
    assert (scene.after(5, "candidate"), scene.process.rollbacks.followed) == ([], [])


def test_a_signal_is_still_acted_on_after_a_dry_run(scene):
    scene.signal()
    scene.start(apply=False)
    assert (scene.after(1), scene.hook.changes) == (["needs_action"], [])
    scene.start()
    assert scene.after(0.5) == ["changed"]


def test_signals_that_need_a_person_change_nothing(scene):
    scene.signal(id="1", severity="warning")
    scene.signal(id="2", segment="plan=pro")
    scene.signal(id="3", variation="control")
    scene.signal(id="4", time=scene.now - 2 * HOUR)
    scene.signal(id="over")
    scene.signal(id="over", ended=scene.now)
    assert (scene.after(2), scene.hook.changes) == (["needs_action"] * 4, [])


def test_a_redirect_to_a_login_page_does_not_count_as_a_rollback(scene):
    scene.hook.status = 302
    scene.signal()
    assert scene.after(2) == ["needs_action"]


@pytest.mark.parametrize("status", [400, 401])
def test_a_refusal_is_reported_at_once_and_retried_for_hours(scene, status):
    scene.hook.status = status
    scene.signal()
    assert scene.after(0.1, "candidate") == ["needs_action"]
    scene.skip(130)
    assert scene.after(1, "candidate") == []
    scene.hook.status = 200
    assert scene.after(0.6, "candidate") == ["changed"]


def test_a_variation_that_a_person_must_roll_back_is_not_expected_to_have_users(scene):
    scene.start(apply=False)
    scene.signal(id="warning", severity="warning")
    scene.after(1, "candidate")
    assert scene.process.rollbacks.withdrawn == set()
    scene.signal()
    scene.after(5, "candidate")
    assert scene.process.rollbacks.withdrawn == {("route", "candidate")}


def test_a_refused_rollback_is_not_retried_after_its_signal_has_ended(scene):
    scene.hook.status = 401
    scene.signal()
    scene.after(1, "candidate")
    scene.signal(ended=scene.now)
    scene.hook.status = 200
    scene.after(2, "candidate")
    assert scene.hook.changes == []


def test_a_rollback_is_retried_while_a_notification_hangs(scene):
    chat = webhook()
    released = threading.Event()
    chat.answer = lambda *_: (200, released.wait())
    with chat.serving() as url:
        scene.start(url.replace("http", "json") + "?rto=600")
        scene.hook.status = 503
        scene.signal()
        assert scene.after(2, "candidate") == ["retrying"]
        scene.hook.status = 200
        assert scene.after(0.5) == ["changed"]
        released.set()


def test_a_rollback_does_not_wait_for_a_lake_that_hangs_and_is_recorded_later(scene, monkeypatch):
    storage, is_back = MemoryStorage(), threading.Event()
    scene.start(storage=storage)
    scene.after(0.1)
    storage.on_call = lambda *_: is_back.wait(60)
    with monkeypatch.context() as patch:
        patch.setattr("operations.lake_deadline.TIMEOUT_S", 0.05)
        scene.signal()
        assert scene.after(2) == ["changed", "rolled_back"]
    is_back.set()
    until(lambda: not scene.after(0.1) and len(storage.list("responses")) == 3)  # with the open subject
    scene.start(storage=storage)
    assert (scene.after(2), len(scene.hook.changes)) == ([], 1)


def test_metrics_report_a_failing_rollback_and_the_probe_reports_a_stuck_responder(scene):
    health = ResponderHealth(scene.process, scene.now)
    monitor, port = ProcessMonitor(RESPONDER_METRICS, health.samples, health.why_not_live), free_port()
    failure = 'evidence_responder_rollback_failure_timestamp_seconds{flag_key="route"}'
    with monitor.serving(scene.settings, port), monitor.serving(scene.settings, port):  # a port in use stops nothing
        scene.signal()
        for scene.hook.status, is_failing in ((503, True), (200, False)):
            scene.after(0.1)
            assert (failure in get(f"http://127.0.0.1:{port}/metrics").text) == is_failing
        assert get(f"http://127.0.0.1:{port}/livez").status == 200
        scene.now += 10 * MINUTE
        assert get(f"http://127.0.0.1:{port}/livez").status == 503
        assert "evidence_responder_lag_seconds 600.0" in get(f"http://127.0.0.1:{port}/metrics").text


def test_the_lake_shows_each_status_of_a_rollback_with_the_time_of_the_change(scene):
    rollbacks = RollbackReader(open_storage(scene.settings.lake))
    scene.signal()
    scene.after(0.5, "candidate")
    changed = rollbacks.read()[SIGNAL.id]
    scene.start()
    scene.after(2)
    verified = rollbacks.read()[SIGNAL.id]
    assert (changed.status, verified.status, verified.changed_at) == ("changed", "rolled_back", changed.changed_at)


def test_requests_that_began_before_a_rollback_do_not_count_as_continued_or_resumed_traffic(scene):
    began = format_time(scene.now)
    scene.signal()
    assert scene.after(6, "candidate", timestamp=began) == ["changed"]
    assert scene.after(2) == ["rolled_back"]
    scene.after(0.1, "candidate", timestamp=began)
    scene.signal(id="late failures")
    assert (scene.after(0.1), len(scene.hook.changes)) == (["rolled_back"], 1)


def test_slow_candidate_requests_that_began_after_a_rollback_show_that_it_failed(scene):
    scene.signal()
    statuses = []
    for _ in range(12):
        statuses += scene.after(0.5, "candidate", timestamp=format_time(scene.now - 3 * MINUTE))
    assert statuses == ["changed", "still_exposed"]


@pytest.mark.parametrize("ending", ["failed", "cancelled"])
def test_unanswered_requests_of_the_rollback_target_do_not_verify_the_rollback(scene, ending):
    scene.signal()
    assert scene.after(2, **{ending: True}) == ["changed", "unverified"]


@pytest.mark.parametrize(
    ("models", "status"),
    [
        ("a", "rolled_back"),
        ("titles a", "rolled_back"),
        ("a b", "still_exposed"),
        ("titles", "unverified"),
        ("none", "unverified"),
    ],
)
def test_a_heartbeat_counts_for_the_variation_whose_route_it_names(scene, models, status):
    published = MemoryPublisher()
    evidence = Evidence(published, clock=lambda: scene.now / 1e6)
    with evidence.run(Assignment("route", "u", "candidate", "user")) as run:
        run.executed(model_route="b")

    scene.signal()
    statuses = []
    for _ in range(12):
        published.messages.clear()
        for model in models.split():
            with evidence.run(None) as run:
                run.executed(model_route=model)
        for message in published.messages:
            scene.publish("outcomes", message.value, key=b"flag:route")
        scene.publish("outcomes", b"not a heartbeat", key=b"flag:route")
        statuses += scene.after(0.25, serving=None)
    assert statuses == ["changed", status]


def test_only_edits_by_others_count_as_a_restart_of_the_flag(scene):
    double = growthbook("2026-01-01T00:00:00Z")
    [feature] = (answer["feature"] for answer in double.answers.values())
    double.reply = lambda _: feature.update(dateUpdated=format_time(scene.now))
    harmed_at = scene.now
    with double.serving() as url:
        scene.service = flag_service("growthbook", url=url, token="token", project="", environment="production")
        scene.start()
        for variation in ("first", "second"):
            scene.signal(id=variation, flag_key="a/b", variation=variation, time=harmed_at)
            assert scene.after(0.25) == ["changed"]
        feature["dateUpdated"] = format_time(scene.now)
        scene.signal(id="third", flag_key="a/b", variation="third", time=harmed_at)
        assert scene.after(0.2) == ["needs_action"]


OF_OTHER_TOPICS = SIGNAL.with_evidence(offsets=(OffsetRange(topic="staging", partition=0, first=1, last=1),)).evidence
WITHOUT_EVENTS = SIGNAL.with_evidence(offsets=()).evidence


def test_the_signals_of_another_lake_are_ignored_and_logged_once(scene, caplog):
    for number in range(2):
        scene.signal(id=f"drill {number}", lake_id="staging")
        assert scene.after(0.5) == []
    assert caplog.text.count("ignoring the signals of another lake (staging)") == 1

    scene.signal(lake_id="lake")
    assert scene.after(0.5, "candidate") == ["changed"]


@pytest.mark.parametrize(
    ("has_lake", "fields", "statuses"),
    [
        (True, {}, ["changed"]),  # of an earlier version
        (True, {"evidence": OF_OTHER_TOPICS}, []),
        (True, {"lake_id": "lake", "evidence": OF_OTHER_TOPICS}, []),  # of a copy of the lake
        (True, {"lake_id": "lake", "exposures_topic": "staging", "evidence": WITHOUT_EVENTS}, []),
        (False, {"lake_id": "lake"}, ["changed"]),
        (False, {"lake_id": "lake", "evidence": WITHOUT_EVENTS}, ["changed"]),
        (False, {"lake_id": "staging", "evidence": OF_OTHER_TOPICS}, []),
        (False, {"exposures_topic": "exposures", "evidence": WITHOUT_EVENTS}, ["changed"]),
        (False, {"exposures_topic": "staging", "evidence": WITHOUT_EVENTS}, []),
    ],
)
def test_a_signal_of_other_topics_is_ignored(scene, has_lake, fields, statuses):
    scene.start(storage=None if has_lake else MemoryStorage())
    scene.signal(**fields)
    assert scene.after(0.5, "candidate") == statuses


def test_a_responder_remembers_its_lake_during_an_outage_and_follows_a_new_lake(scene):
    storage = open_storage(scene.settings.lake)
    scene.after(0.1)
    storage.delete("lake.json")
    scene.signal(id="drill", lake_id="staging")
    assert scene.after(0.5) == []

    open_lake(storage, lambda: "new")
    scene.signal(lake_id="new")
    assert scene.after(0.5, "candidate") == ["changed"]


@pytest.mark.parametrize(
    ("lake_id", "topic", "flags"),
    [
        ("staging", "staging", []),
        ("lake", "exposures", ["route"]),
        ("lake", "of a copy of the lake", []),
        ("before a restore into a new lake", "exposures", ["route"]),
    ],
)
def test_a_stop_is_missed_only_if_it_is_of_our_topics(scene, lake_id, topic, flags):
    scene.signal(lake_id=lake_id, exposures_topic=topic, evidence=WITHOUT_EVENTS, rule=STOP_RULE, ended=scene.now)
    scene.after(0.1)
    assert [*scene.process.signals.stopped_at] == flags
