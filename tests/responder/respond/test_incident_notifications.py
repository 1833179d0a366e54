"""An incident notifies when it begins, when the action changes, and when it is over."""

from concurrent.futures import Future

import pytest

from contracts.durations import MINUTE
from contracts.times import to_datetime
from responder.respond.metrics import ResponderHealth
from signals.signal import Action
from sinks.pipeline_health import FlagGuard, PipelineHealth
from tests.support.responder_scene import NO_HEALTHIER, burst


def test_repeats_are_silent_across_rules_and_restarts(scene):
    for number in range(18):
        burst(scene, rule=f"rule_{number % 2}", **NO_HEALTHIER)
        if number % 5 == 0:
            scene.start()
    scene.skip(51)
    assert scene.inbox.titles == ["Action needed"]

    scene.start()
    scene.skip(1)
    scene.start()
    scene.skip(1)
    assert (scene.inbox.titles, scene.inbox.alarms) == (["Action needed", "Incident over"], ["Action needed"])
    assert "18 signals in 2.9 hours" in scene.inbox[1].lines[1]
    assert scene.inbox[0].link == scene.inbox[1].link


def test_each_change_of_the_action_notifies_and_a_rollback_does_not_wait(scene):
    burst(scene, severity="warning")
    burst(scene, severity="warning", rule="other")
    burst(scene, **NO_HEALTHIER)
    burst(scene, severity="warning")
    burst(scene, **NO_HEALTHIER)
    assert scene.inbox.titles == ["Action needed"] * 2

    scene.signal(id="helps")
    assert scene.after(0.1) == ["changed"]
    scene.after(2)
    assert scene.inbox.titles[2:] == ["Rolled back"]


def test_harm_after_a_verified_rollback_is_news_again(scene):
    for number in range(2):
        burst(scene, **NO_HEALTHIER)
        scene.signal(id=f"helps {number}")
        scene.after(2)
        scene.start()
    assert (scene.inbox.titles, len(scene.hook.changes)) == (["Action needed", "Rolled back"] * 2, 2)


def test_each_signal_repeats_a_rollback_that_has_failed_but_not_its_notification(scene):
    for number in range(2):
        scene.signal(id=str(number))
        scene.after(3, "candidate")
    scene.after(2)
    assert (scene.inbox.titles, len(scene.hook.changes)) == (["Rollback failed, exposures continue", "Rolled back"], 2)


def test_a_refusing_flag_service_is_asked_for_each_signal_and_reported_once(scene):
    scene.hook.status = 403
    burst(scene)
    burst(scene)
    scene.hook.status = 200
    scene.signal()
    assert (scene.inbox.titles, scene.after(0.1)) == (["Action needed"], ["changed"])


def test_a_lasting_warning_does_not_hide_the_second_of_two_outages(scene):
    scene.signal(severity="warning")
    scene.skip(1)
    burst(scene, 62, **NO_HEALTHIER)
    burst(scene, **NO_HEALTHIER)
    assert scene.inbox.titles == ["Action needed"] * 3


@pytest.mark.parametrize(("hours", "count"), [(24, 1), (25, 2)])
def test_a_signal_whose_end_is_lost_silences_repeats_for_a_day(scene, hours, count):
    scene.signal(**NO_HEALTHIER)
    scene.skip(hours * 60)
    burst(scene, **NO_HEALTHIER)
    assert scene.inbox.titles == ["Action needed"] * count


def test_an_incident_is_not_over_while_its_rules_are_not_evaluated(scene, monkeypatch):
    def evaluated_through(time):
        health = PipelineHealth(flags={"route": FlagGuard(to_datetime(time))})
        monkeypatch.setattr(scene.process.health, "judge", lambda _: health)
        scene.skip(1)
        return scene.inbox.titles[1:]

    burst(scene, 2, **NO_HEALTHIER)
    ended = scene.now
    evaluated_through(ended)
    scene.skip(120)
    assert evaluated_through(ended + 59 * MINUTE) == []
    assert evaluated_through(ended + 60 * MINUTE) == ["Incident over"]


def test_an_incident_that_nobody_was_told_of_ends_silently(scene):
    scene.signal(ended=scene.now)
    scene.skip(1)
    scene.skip(70)
    assert scene.inbox == []


def test_a_notification_that_a_crash_has_interrupted_is_sent_again(scene, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(type(scene.inbox), "send", lambda *_: None)
        scene.signal(**NO_HEALTHIER)
        scene.skip(1)
    scene.start()
    scene.after(2)
    assert scene.inbox.titles == ["Action needed"]


def test_the_metrics_show_which_signals_a_verified_rollback_covers(scene):
    def covered():
        samples = ResponderHealth(scene.process, scene.now).samples()
        return {(*labels,): value * 1e6 for name, labels, value in samples if "rolled_back" in name}

    raised_at = scene.now
    scene.signal()
    scene.after(0.5)
    assert covered() == {}
    scene.after(1)
    assert raised_at < covered()["route", "candidate"] <= scene.now


def test_the_page_of_a_refused_rollback_is_resolved_if_the_harm_ends_while_no_responder_runs(scene):
    scene.hook.status = 401
    began = scene.now
    scene.signal()
    scene.after(0.2)
    assert [*scene.inbox.alerts.values()] == ["Action needed: candidate of route"]

    scene.signal(time=began, ended=scene.now)
    scene.start()
    scene.skip(59)
    assert scene.inbox.alerts
    scene.skip(2)
    assert not scene.inbox.alerts


def test_a_late_end_of_an_incident_does_not_resolve_the_next_incident(scene):
    burst(scene, 2, **NO_HEALTHIER)
    scene.now += 120 * MINUTE
    scene.signal(**NO_HEALTHIER)
    scene.start()
    scene.skip(1)
    assert (scene.inbox.titles[-1], len(scene.inbox.alerts)) == ("Incident over", 2)


@pytest.mark.parametrize(
    ("fields", "is_urgent"),
    [({"kind": "telemetry_missing"}, False), ({"kind": "failures", "segment": "plan=enterprise"}, True)],
)
def test_a_warning_is_urgent_only_if_users_are_known_to_be_harmed(scene, fields, is_urgent):
    burst(scene, severity="warning", **fields)
    assert [notification.needs_action for notification in scene.inbox] == [is_urgent]


@pytest.mark.parametrize(
    ("kind", "segment", "advice"),
    [("severe_issue", "guardrail=faithfulness", "answer the question"), ("failures", "plan=pro", "exclude it")],
)
def test_a_warning_about_a_check_has_its_question_and_one_about_a_segment_its_advice(scene, kind, segment, advice):
    action = Action(immediate="answer the question", scoped="exclude it")
    burst(scene, severity="warning", kind=kind, segment=segment, action=action)
    assert f"Next: {advice}" in scene.inbox[0].lines


@pytest.mark.parametrize(("minutes_apart", "alerts"), [(5, 1), (6, 2)])
def test_variations_that_fail_together_share_an_alert_until_both_incidents_are_over(scene, minutes_apart, alerts):
    burst(scene, minutes_apart, **NO_HEALTHIER)
    scene.start()
    burst(scene, 60, variation="control")
    assert (scene.inbox.titles[-1], len(scene.inbox.alerts)) == ("Incident over", alerts)
    scene.skip(30)
    assert not scene.inbox.alerts


@pytest.mark.parametrize("variation", ["control", "candidate"])
@pytest.mark.parametrize("severity", ["warning", "severe"])
def test_a_total_outage_pages_while_the_page_of_a_segment_is_open(scene, variation, severity):
    scene.signal(kind="failures", segment="plan=enterprise", severity=severity)
    scene.skip(1)
    burst(scene, variation=variation, **NO_HEALTHIER)
    assert len(scene.inbox.alarms) == len(scene.inbox.alerts) == 2


def test_a_notification_does_not_wait_long_for_its_story(scene):
    scene.start(start_reading=lambda _: Future())
    scene.signal()
    assert (scene.after(1.25), scene.inbox) == (["changed", "rolled_back"], [])
    scene.after(0.25)
    assert scene.inbox.titles == ["Rolled back"]
