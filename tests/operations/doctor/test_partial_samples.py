"""The doctor concludes nothing from what its sample misses, and names the command that reads enough."""

import re

import pytest

from contracts.flags import load_contract
from contracts.times import format_time
from operations.doctor.findings import NotChecked, PassedCheck
from tests.support.doctor_faults import renamed, to, without_flag
from tests.support.doctor_traffic import (
    BEGIN,
    CONTRACT,
    HOUR,
    MINUTE,
    NOW,
    Sent,
    examined,
    examined_since,
    healthy,
    late,
    topics_of,
)

TRAFFIC = healthy(units=200, hours=10.0)
NO_COST = to("outcome", lambda sent: sent.with_body(estimatedCost=...))
NEWEST = 400


def nightly(event="invoiced", count=NEWEST, **fields):
    """Return the outcomes of a job that runs after all other traffic."""
    at = BEGIN + 90 * HOUR
    bodies = [{"event": event, "unitId": f"account{n}", "timestamp": format_time(at)} | fields for n in range(count)]
    return [Sent("outcome", body["unitId"], body, at, body["unitId"].encode()) for body in bodies]


def edited(old, new):
    assert old in CONTRACT.text
    return [load_contract(CONTRACT.text.replace(old, new), "route.yaml")]


def ids(report):
    return [finding.id for finding in report.findings]


def read_as_advised(topics, report, subject, contracts=(CONTRACT,)):
    """Run the command of the unknown result about a subject, and check that the result is known afterwards."""
    [unknown] = [text for text in report.texts_of(NotChecked) if subject in text]
    hours = int(re.search(r"run: evidence doctor --since (\d+)h$", unknown)[1])
    longer = examined_since(topics, NOW - hours * HOUR, contracts)
    assert not [text for text in longer.texts_of(NotChecked) if subject in text]
    return longer


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (lambda sent: sent, []),
        (NO_COST, ["metrics_without_values"]),
        (renamed("estimatedCost", "estimatedCosts"), ["metrics_without_values"]),
    ],
    ids=["healthy", "missing", "renamed"],
)
def test_values_that_a_job_has_pushed_out_of_the_sample_are_unknown_until_they_are_read(fault, expected):
    topics = topics_of([*map(fault, TRAFFIC), *nightly()], 1)
    report = examined(topics, newest=NEWEST)
    assert ids(report) == []
    assert ids(read_as_advised(topics, report, "whether cost can be read")) == expected


@pytest.mark.slow
def test_metrics_are_unknown_if_other_outcomes_with_a_flag_fill_the_sample():
    other = load_contract("flag: {key: other, type: string, variations: {control: a, candidate: b}}", "other.yaml")
    topics = topics_of([*TRAFFIC, *nightly(flagKey="other", variation="control")], 1)
    report = examined(topics, [CONTRACT, other], newest=NEWEST)
    read_as_advised(topics, report, "whether its metrics can be read", [CONTRACT, other])


@pytest.mark.parametrize(("outcomes", "expected"), [(299, []), (300, ["metrics_without_values"])])
def test_a_field_is_missing_if_300_units_have_its_event_without_it(outcomes, expected):
    sent = [*map(NO_COST, healthy(units=400, hours=10.0, answered=1)), *nightly(count=600 - outcomes)]
    assert ids(examined(topics_of(sent, 1), newest=600)) == expected


@pytest.mark.slow
def test_a_job_with_a_similar_event_name_is_no_misspelling():
    assert ids(examined(topics_of([*TRAFFIC, *nightly("support_conversation_outcomes")], 1), newest=NEWEST)) == []


def test_a_misspelt_event_without_a_flag_is_found_in_the_end_of_the_topics():
    misspelt = to("outcome", lambda sent: without_flag(sent).with_body(event="support_conversation_outcomes"))
    assert ids(examined(topics_of(map(misspelt, TRAFFIC), 1), newest=100)) == ["metrics_without_values"]


@pytest.mark.slow
def test_the_end_of_an_export_may_have_only_units_that_were_not_exposed():
    export = [sent.but(at=BEGIN + 89 * HOUR) for sent in map(without_flag, TRAFFIC) if sent.kind == "outcome"]
    exposures = [sent for sent in TRAFFIC if sent.kind == "exposure"]
    others = nightly("ticket_reopened")
    tickets = [sent.with_body(event="ticket_reopened") for sent in export]
    assert "unknown_units" not in ids(examined(topics_of([*exposures, *tickets, *others], 1), newest=NEWEST))
    assert "unknown_units" in ids(examined(topics_of([*exposures, *others], 1), newest=NEWEST))


def test_the_slowest_outcomes_alone_do_not_show_a_short_window():
    def delay(sent):
        return late(20 * HOUR)(sent).but(at=sent.at + 20 * HOUR)

    sent = sorted(map(to("outcome", delay, share=0.1), TRAFFIC), key=lambda sent: sent.at)
    assert ids(examined(topics_of([*sent, *nightly(count=NEWEST - 15)], 1), newest=NEWEST)) == []


def test_outcomes_of_earlier_visits_are_not_before_their_exposures():
    """Users return without an outcome, and push their first exposures out of the sample."""
    visits = [
        late(hours * HOUR)(sent).with_body(eventId=...).but(at=sent.at + hours * HOUR)
        for hours in (11, 22)
        for sent in TRAFFIC
        if sent.kind == "exposure"
    ]
    assert ids(examined(topics_of([*TRAFFIC, *visits], 1), newest=NEWEST)) == []


@pytest.mark.slow
def test_slow_steps_whose_latency_is_outside_the_sample_are_not_a_reused_request_id():
    def with_slow_step(sent):
        first = sent.with_body(userRequestId=sent.body["eventId"])
        fields = {name: sent.body[name] for name in ("flagKey", "unitId", "variation")}
        call = {"event": "ai_model_call", "eventId": f"{sent.body['eventId']}.call", "latencyMs": 598_000} | fields
        second = late(10 * MINUTE)(first).with_body(eventId=f"{sent.body['eventId']}2").but(at=sent.at + 10 * MINUTE)
        return first, sent.but(kind="outcome", body=call | {"timestamp": second.body["timestamp"]}), second

    exposures = {sent.unit: sent for sent in TRAFFIC if sent.kind == "exposure"}.values()
    topics = topics_of([*(each for sent in exposures for each in with_slow_step(sent)), *nightly()], 1)
    assert "reused_request_id" not in ids(examined(topics))
    assert "reused_request_id" not in ids(examined(topics, newest=NEWEST))


def test_a_topic_without_new_records_was_not_read_whole():
    outcomes = [sent.but(at=NOW - MINUTE) if sent.kind == "outcome" else sent for sent in TRAFFIC]
    topics = topics_of(outcomes, 1)
    report = examined_since(topics, NOW - HOUR)
    assert ids(report) == ["empty_topic"]
    read_as_advised(topics, report, "whether all outcomes have an exposure")


def test_since_does_not_bring_back_expired_exposures():
    topics = topics_of(TRAFFIC, 1)
    topics.first["exposures", 0] = 150
    assert ids(examined_since(topics, BEGIN - 100 * HOUR)) == []


@pytest.mark.slow
def test_the_command_for_outcomes_reaches_a_flag_whose_traffic_has_ended():
    topics = topics_of([*TRAFFIC, *nightly(), TRAFFIC[-1].but(at=NOW)], 1)
    longer = read_as_advised(topics, examined(topics, newest=NEWEST), "whether exposed units have outcomes")
    assert any("outcomes were sent for" in text for text in longer.texts_of(PassedCheck))


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("contracts", "subject"),
    [
        (edited("segments: [enterprise]", "segments: [vip]"), "whether segment_harm can fire"),
        (edited("{above: 0.05, window: 15m}", "{above: 0.05, window: 15m, minimumUnits: 900}"), "fallback_guardrail"),
    ],
)
def test_a_rule_is_not_judged_on_less_than_a_day(contracts, subject):
    topics = topics_of(healthy(units=2_000, hours=30.0), 1)
    report = examined(topics, contracts, newest=1_600)
    assert ids(report) == []
    assert ids(read_as_advised(topics, report, subject, contracts)) == ["unfit_rules"]


@pytest.mark.slow
def test_requests_without_a_user_and_their_feedback_change_no_finding():
    jobs = [sent.with_body(unitId=f"request:{number}") for number, sent in enumerate(nightly("ticket_reopened"))]
    jobs = [sent.but(key=sent.body["unitId"].encode()) for sent in jobs]
    requests = [sent.with_body(event="ai_unassigned_request") for sent in jobs]
    assert ids(examined(topics_of([*TRAFFIC, *jobs, *requests], 1))) == ids(examined(topics_of(TRAFFIC, 1)))
