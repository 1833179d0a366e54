"""The doctor finds a canary without units, and topics whose settings lose events."""

from dataclasses import replace

import pytest

from contracts.durations import DAY, HOUR
from operations.doctor.diagnosis import run_checks
from operations.doctor.findings import NotChecked
from runtime.kafka.topic_checks import TopicProblem
from tests.support.doctor_traffic import BEGIN, CONTRACT, examined, healthy, topics_of

CANARY = replace(CONTRACT, states=(("canary", BEGIN),))


def stalls(sent, now, **options):
    report = examined(topics_of(sent, 1), [CANARY], now=now, **options)
    return [finding.seen.partition(": ")[2] for finding in report.findings if finding.id == "stalled_canary"], report


def test_a_canary_has_stalled_after_a_day_without_units():
    sent = [each for each in healthy(units=50, hours=1) if each.body["variation"] == "candidate"]
    assert stalls(sent, BEGIN + DAY)[0] == []
    assert stalls(sent, BEGIN + DAY + 2 * HOUR)[0] == [
        "the canary has had no unit for 1 day; nor has any other variation."
    ]


@pytest.mark.parametrize(("age", "has_stalled"), [(DAY - 1, False), (DAY, True)])
def test_a_canary_that_never_had_a_unit_has_stalled_a_day_after_its_start(age, has_stalled):
    assert bool(stalls([], BEGIN + age)[0]) == has_stalled


def test_a_stalled_canary_is_found_although_control_has_units():
    sent = [each for each in healthy(units=200, hours=48) if each.body["variation"] == "control"]
    [seen], _ = stalls(sent, BEGIN + 2 * DAY)
    assert seen.startswith("the canary has had no unit for 2 days; the other variations had ")

    found, report = stalls(sent, BEGIN + 2 * DAY, newest=10)
    assert found == []
    assert any("evidence doctor --since 25h" in seen for seen in report.texts_of(NotChecked))


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("severity", "findings"), [("error", ["topic_loses_events"]), ("warning", ["topic_may_lose_events"]), ("note", [])]
)
def test_a_setting_that_loses_events_is_reported_with_its_fix(severity, findings):
    problem = TopicProblem(severity, "outcomes", "is odd", "set it right", "setting")
    report = run_checks(replace(examined(topics_of(healthy(units=50))).sample, lossy_settings=[problem]))
    assert [finding.id for finding in report.findings if finding.id.startswith("topic")] == findings
    assert "is odd; set it right" in str(report.as_json())
