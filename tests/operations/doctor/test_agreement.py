"""The doctor reads records as the pipeline does: duplicates, customers, events without a flag, and snake_case."""

import pytest
from pydantic.alias_generators import to_snake

from contracts.flags import load_contract
from contracts.times import format_time
from tests.support.doctor_traffic import CONTRACT, HOUR, Sent, examined, found, healthy, late, topics_of

TRAFFIC = healthy(units=200)
EXPOSURES = [*{sent.unit: sent for sent in TRAFFIC if sent.kind == "exposure"}.values()][:40]
REFUNDS = "refunds: {event: refund, field: amount, kind: mean, aggregate: sum, window: 1h, goal: decrease, unit: plan}"
BY_PLAN = [load_contract(CONTRACT.text.replace("  metrics:\n", f"  metrics:\n    {REFUNDS}\n", 1), "route.yaml")]


def without_flag(event: str, **fields) -> list[Sent]:
    """Return an event for some of the exposed units."""
    bodies = [{"event": event, "unitId": sent.unit, "timestamp": format_time(sent.at)} | fields for sent in EXPOSURES]
    return [sent.but(kind="outcome", body=body) for sent, body in zip(EXPOSURES, bodies, strict=True)]


def test_duplicates_are_not_reported_as_a_shared_unit_id() -> None:
    assert found([*TRAFFIC, *[EXPOSURES[0]] * 200]) == []


@pytest.mark.slow
def test_another_value_under_the_same_event_id_is_a_finding() -> None:
    outcomes = [sent.with_body(eventId="1") for sent in TRAFFIC if sent.kind == "outcome"]
    for events in (outcomes, without_flag("vote", eventId="1")):
        assert found([*TRAFFIC, *events, *events]) == []
        assert found([*TRAFFIC, *events, *(sent.with_body(up=False) for sent in events)]) == ["reused_event_id"]


@pytest.mark.slow
def test_events_without_a_flag_may_share_an_id_if_their_names_differ() -> None:
    assert found([*TRAFFIC, *without_flag("vote", eventId="1"), *without_flag("click", eventId="1")]) == []


@pytest.mark.slow
def test_events_without_a_flag_are_accepted_and_their_clock_is_checked() -> None:
    tickets = without_flag("ticket_reopened")
    report = examined(topics_of([*TRAFFIC, *tickets])).as_json()
    assert f"all {len(TRAFFIC) + len(tickets)} records are accepted by workers" in report["ok"]
    assert found([*TRAFFIC, *map(late(2 * HOUR), tickets)]) == ["local_time_as_utc"]


@pytest.mark.slow
def test_a_metric_whose_events_match_no_exposure_is_reported_even_if_other_events_match() -> None:
    sent = [*TRAFFIC, *without_flag("ticket_reopened"), *without_flag("refund", amount=5)]
    [finding] = examined(topics_of(sent), BY_PLAN).findings
    assert "refund without a flag, and none of them is the plan of an exposure" in finding.seen


@pytest.mark.slow
def test_the_field_of_a_metric_by_customer_is_checked() -> None:
    assert found([*TRAFFIC, *without_flag("refund", unitId="team", amount=5)], contracts=BY_PLAN) == []
    for wrong in ({"amount": "5 EUR"}, {"Amount": 5}):
        sent = [*TRAFFIC, *without_flag("refund", unitId="team", **wrong)]
        assert found(sent, contracts=BY_PLAN) == ["metrics_without_values"]


@pytest.mark.slow
def test_refused_records_in_snake_case_get_the_same_findings() -> None:
    sent = [one.with_body(variation="candidat") if one.body["variation"] == "candidate" else one for one in TRAFFIC]
    snake_case = [
        one.but(body={to_snake(name): value for name, value in one.body.items()}) if one.kind == "exposure" else one
        for one in sent
    ]
    assert examined(topics_of(snake_case)).findings == examined(topics_of(sent)).findings != []


@pytest.mark.slow
def test_a_rollback_is_not_reported_as_a_sample_ratio_mismatch() -> None:
    traffic = healthy(units=600)
    earlier_units = {sent.unit for sent in sorted(traffic, key=lambda sent: sent.at)[: len(traffic) // 3]}
    assert found(sent for sent in traffic if sent.unit in earlier_units or sent.body["variation"] == "control") == []
