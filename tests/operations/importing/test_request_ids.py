"""Imported outcomes name their request."""

import pytest

from contracts.wire.column_names import call_columns
from tests.support.pipeline.lab import exposure, outcome, unit_event

pytestmark = pytest.mark.slow

IDS = "SELECT kind, user_request_id FROM events_once"


def test_a_column_names_the_request_of_exposures_and_outcomes(user):
    rows = [f"u{number},2026-06-07 10:0{number},{'ab'[number % 2]},r{number},2" for number in range(4)]
    user.imports("calls.csv", "user_id,created_at,variant,turn,cost", *rows, columns={"request": "turn"})
    assert user.query(IDS) == [(kind, f"r{number}") for kind in ("exposure", "outcome") for number in range(4)]


def test_without_that_column_each_row_is_a_request_and_its_cost_has_the_standard_name(user):
    rows = [f"u{number // 2},2026-06-07 10:00:0{number},{'ab'[number // 2]},{number},9" for number in range(4)]
    user.imports("calls.csv", "user_id,created_at,variant,cost_usd,cost_cents", *rows)
    costs = """
        SELECT second(attempt.event_time), outcome."values"['estimatedCost']
        FROM events_once AS attempt JOIN events_once AS outcome USING (user_request_id)
        WHERE attempt.kind = 'exposure' AND outcome."values"['estimatedCost'] IS NOT NULL"""
    assert user.query(costs) == [(number, number) for number in range(4)]


@pytest.mark.parametrize(("title", "field"), [("total_spend", None), ("spend", None), ("llm_spend", "estimatedCost")])
def test_a_customers_spending_is_no_cost_of_a_call(title, field):
    assert call_columns([title]) == ({field: title} if field else {})


def test_events_keep_their_request(user):
    events = [
        exposure("ada", 1, userRequestId="r1"),
        exposure("bob", 1, "candidate", userRequestId="r2"),
        outcome("ada", 2, userRequestId="r1"),
        unit_event("bob", 2, user_request_id="r2"),
    ]
    user.imports("events.jsonl", *(event.decode() for event in events))
    assert user.query(IDS) == [(kind, request) for kind in ("exposure", "outcome") for request in ("r1", "r2")]
