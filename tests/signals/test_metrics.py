"""Ordinary tests of AI features, in which a rule must fire or must stay quiet."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.error_rates.comparison_alarms import Release, fires, hours_to_signal
from contracts.durations import DAY, HOUR, MINUTE
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from tests.support.signals.traffic import START, contract_with, events

SECOND = MINUTE // 60
UNITS = np.arange(2_400)
IS_CANDIDATE = UNITS % 2 == 1
ALL = UNITS >= 0
LUCK = np.random.default_rng(1).random((3, len(UNITS)))

THRESHOLD = "threshold: {{metric: m, {}, window: 15m}}".format
WORSE = "worse: {metric: m, worseBy: 10%}"
SEGMENT = "segment: {{metric: m, attribute: plan, segments: [team], worseBy: {}}}".format


def sent(kind, delay=0, by=ALL, value=None, **columns):
    """Return an event of each of some units, which enter within six hours."""
    columns = {
        "event": "done",
        "event_time": START + UNITS * 9 * SECOND + delay,
        "unit_id": UNITS.astype(str),
        "variation": np.where(IS_CANDIDATE, "candidate", "control"),
        "attributes": {"plan": "team"},
    } | columns
    if value is not None:
        columns["values"] = [{"v": number} for number in value + np.zeros(len(UNITS))]
    return events(kind=kind, **columns).filter(by)


def metric(definition, name="m", event="done"):
    return f"{name}: {{event: {event}, window: 1h, {definition}}}\n"


def fired(metrics, rules, *published, hour=6):
    """Return the rules that fire at an hour. None may fire for control."""
    table, look = pa.concat_tables(published), TimeRange(START + hour * HOUR - 5 * MINUTE, START + hour * HOUR)
    detectors = detectors_of(contract_with("\n".join(rules), metrics))
    signals = [signal for each in detectors for signal in find_signal_changes(each, each.observe(table), look, {})]
    assert {signal.variation for signal in signals} <= {"candidate"}
    return [signal.rule for signal in signals]


def test_a_slow_first_call_fires_all_rules_on_the_latency_of_calls():
    latency = metric("field: v, kind: quantile, quantile: 0.95, aggregate: each, goal: decrease")
    calls = [
        sent("outcome", call * MINUTE, value=900 + 200 * LUCK[call] + 8_000 * IS_CANDIDATE * (call == 0))
        for call in range(3)
    ]
    rules = [THRESHOLD("above: 4000"), WORSE, SEGMENT(4_000)]
    assert fired(latency, rules, sent("exposure"), *calls) == ["threshold", "worse", "segment"]


@pytest.mark.slow_variations
@pytest.mark.parametrize(("script", "users", "rules"), [(9_000, 1_000, []), (1_000, 9_000, ["threshold", "worse"])])
@pytest.mark.parametrize("aggregate", ["each", "each_weighted"])
def test_one_bot_neither_fakes_harm_nor_hides_it(aggregate, script, users, rules):
    latency = metric(f"field: v, kind: quantile, quantile: 0.95, aggregate: {aggregate}, goal: decrease")
    own = {"unit_id": "script", "variation": "candidate"}
    calls = [
        sent("outcome", value=np.where(IS_CANDIDATE, users, 1_000) + LUCK[0]),
        sent("outcome", value=script, **own),
    ]
    assert fired(latency, [THRESHOLD("above: 4000"), WORSE], sent("exposure"), sent("exposure", **own), *calls) == rules


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("aggregate", "queued", "rules"),
    [("each_weighted", 0.08, ["threshold", "worse", "segment"]), ("each_weighted", 0.03, []), ("mean", 0.08, [])],
)
def test_only_a_p95_of_requests_sees_the_slow_tail_of_a_faster_candidate(aggregate, queued, rules):
    latency = metric(f"field: v, kind: quantile, quantile: 0.95, aggregate: {aggregate}, goal: decrease")
    calls = [
        sent("outcome", call * SECOND, value=np.where(IS_CANDIDATE, 1_000 + 5_000 * (luck < queued), 2_500) + luck)
        for call, luck in enumerate(np.random.default_rng(2).random((15, len(UNITS))))
    ]
    assert fired(latency, [THRESHOLD("above: 4000"), WORSE, SEGMENT(500)], sent("exposure"), *calls) == rules


def test_simultaneous_events_with_different_ids_all_count():
    steps = [sent("outcome", step * SECOND * ~IS_CANDIDATE, event_id=str(step)) for step in range(3)]
    count = metric("kind: mean, aggregate: count, goal: increase")
    assert fired(count, [WORSE, THRESHOLD("below: 2.5")], sent("exposure"), *steps) == []


@pytest.mark.parametrize(("share", "hour", "rules"), [(0.02, 6, []), (0.02, 7, []), (0.4, 6, ["threshold"])])
def test_units_without_an_escalation_count_also_after_traffic_has_stopped(share, hour, rules):
    escalated = metric("field: v, kind: proportion, aggregate: last, missing: 0, goal: decrease")
    escalations = sent("outcome", 55 * MINUTE, LUCK[0] < np.where(IS_CANDIDATE, share, 0.02), 1)
    assert fired(escalated, [THRESHOLD("above: 0.1")], sent("exposure"), escalations, hour=hour) == rules


@pytest.mark.parametrize(("share", "rules"), [(0.7, []), (0.2, ["threshold"]), (0, ["threshold"])])
def test_a_lower_threshold_counts_a_unit_without_a_purchase_once_its_window_has_ended(share, rules):
    bought = metric("field: v, kind: proportion, aggregate: any, missing: 0, goal: increase")
    purchases = sent("outcome", 50 * MINUTE, LUCK[0] < np.where(IS_CANDIDATE, share, 0.7), 1)
    assert fired(bought, [THRESHOLD("below: 0.5")], sent("exposure"), purchases) == rules


@pytest.mark.parametrize(("rate", "up", "rules"), [(0.3, 0.3, ["worse"]), (0.3, 0.7, []), (0.05, 0.7, [])])
def test_ratings_are_compared_among_units_that_gave_a_rating(rate, up, rules):
    liked = metric("field: v, kind: proportion, aggregate: last, goal: increase")
    thumbs = sent(
        "outcome", MINUTE, LUCK[0] < np.where(IS_CANDIDATE, rate, 0.12), LUCK[1] < np.where(IS_CANDIDATE, up, 0.7)
    )
    assert fired(liked, [WORSE], sent("exposure"), thumbs) == rules


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("cost", "solved", "is_worse"), [(1, 0.3, True), (1, 0, True), (1.5, 0.9, False), (0.5, 0.3, False)]
)
def test_a_rule_can_compare_the_cost_per_solved_task(cost, solved, is_worse):
    metrics = metric("field: v, kind: mean, aggregate: sum, goal: decrease", "spent")
    metrics += metric("kind: proportion, aggregate: happened, goal: increase", "solved", "solved")
    metrics += "m: {kind: ratio, numerator: spent, denominator: solved, goal: decrease}"
    costs = sent("outcome", value=np.where(IS_CANDIDATE, cost, 1) * (0.5 + LUCK[0]))
    successes = sent("outcome", MINUTE, LUCK[1] < np.where(IS_CANDIDATE, solved, 0.6), event="solved")
    assert fired(metrics, [WORSE, SEGMENT(0.2)], sent("exposure"), costs, successes) == ["worse", "segment"] * is_worse


def test_a_ramp_on_a_bad_day_is_not_segment_harm():
    is_late = len(UNITS) / 2 <= UNITS
    variation = np.where(LUCK[0] < np.where(is_late, 0.8, 0.05), "candidate", "control")
    outcomes = sent("outcome", value=LUCK[1] < np.where(is_late, 0.3, 0.8), variation=variation)
    solved = metric("field: v, kind: proportion, aggregate: last, goal: increase")
    assert fired(solved, [SEGMENT(0.05)], sent("exposure", variation=variation), outcomes) == []


FAILURES = ["failures: {failed: true, above: 0.05, window: 15m}"]


@pytest.mark.parametrize(("trace", "rules"), [("same", []), ("another", ["failures"])])
def test_a_successful_retry_means_that_the_request_did_not_fail(trace, rules):
    attempts = sent("exposure", by=IS_CANDIDATE, failed=True, trace_id="same")
    assert fired("", FAILURES, attempts, sent("exposure", SECOND, trace_id=trace)) == rules


def test_flag_evaluations_do_not_dilute_failures():
    evaluations = [sent("exposure", -number, event="evaluated") for number in range(1, 6)]
    requests = sent("exposure", model_route="model", failed=IS_CANDIDATE & (LUCK[0] < 0.2))
    assert fired("", FAILURES, *evaluations, requests) == ["failures"]


def test_failures_of_twenty_large_accounts_raise_a_signal():
    requests = sent("exposure", unit_id=(UNITS % 40).astype(str), failed=IS_CANDIDATE & (LUCK[0] < 0.3))
    assert fired("", FAILURES, requests) == ["failures"]


USERS = Release("cost", returning=1, regulars=1_000, per_call=True, per_minute=4)


@pytest.mark.nightly
@pytest.mark.slow
def test_harm_to_returning_users_is_found_long_before_their_window_ends():
    assert hours_to_signal(replace(USERS, harm=10, onset=5 * DAY), np.random.default_rng(1)) < 12


@pytest.mark.slow
def test_returning_users_are_not_independent_evidence():
    users = replace(USERS, regulars=60, per_minute=0.5)
    assert not any(fires(users, np.random.default_rng(seed)) for seed in range(3))


@pytest.mark.parametrize(("hour", "rules"), [(2, []), (4, ["threshold"])])
def test_units_without_a_purchase_fire_a_rule_only_once_enough_purchases_are_overdue(hour, rules):
    """To reach the threshold, the candidate needs 8 purchases by hour 2, and 24 by hour 4."""
    revenue = metric("field: v, kind: mean, aggregate: sum, goal: increase")
    purchases = sent("outcome", MINUTE, ~IS_CANDIDATE & (LUCK[0] < 0.2), 50)
    assert fired(revenue, [THRESHOLD("below: 2")], sent("exposure"), purchases, hour=hour) == rules


@pytest.mark.parametrize(
    ("share", "amount", "rules"),
    [
        pytest.param(1, 3, [], id="the same bills"),
        pytest.param(1, 15, ["threshold"], id="dearer bills"),
        pytest.param(0.2, 15, [], id="rare refunds"),
    ],
)
def test_late_bills_hide_no_cost_from_a_threshold(share, amount, rules):
    cost = metric("field: v, kind: mean, aggregate: sum, goal: decrease")
    is_dearer = IS_CANDIDATE & (UNITS >= 1_900)
    bills = sent("outcome", 30 * MINUTE, LUCK[0] < share, np.where(is_dearer, amount, 3) + LUCK[1])
    assert fired(cost, [THRESHOLD("above: 6.5")], sent("exposure"), bills) == rules


@pytest.mark.parametrize(("tokens", "rules"), [(500, []), (0, ["threshold"])])
def test_zeros_fire_a_low_threshold_soon_if_healthy_units_have_none(tokens, rules):
    length = metric("field: v, kind: mean, aggregate: last, goal: increase")
    answers = sent("outcome", value=np.where(IS_CANDIDATE, tokens, 500) * (0.5 + LUCK[0]))
    assert fired(length, [THRESHOLD("below: 10")], sent("exposure"), answers, hour=1) == rules


@pytest.mark.parametrize(("amount", "rules"), [(3, []), (15, ["threshold"])])
def test_late_bills_hide_no_cost_if_control_is_free(amount, rules):
    cost = metric("field: v, kind: mean, aggregate: sum, goal: decrease")
    bills = sent("outcome", 30 * MINUTE, IS_CANDIDATE, np.where(UNITS >= 1_900, amount, 3) + LUCK[1])
    assert fired(cost, [THRESHOLD("above: 6.5")], sent("exposure"), bills) == rules


@pytest.mark.parametrize(
    ("window", "senders", "points", "rules"),
    [
        pytest.param("7d", ALL, 50, [], id="the same points"),
        pytest.param("7d", ALL, 0, ["threshold"], id="no points"),
        pytest.param("1h", ~IS_CANDIDATE | (UNITS < 1_700), 50, ["threshold"], id="events that have stopped"),
    ],
)
def test_a_sum_with_an_event_of_each_unit_need_not_wait_for_its_window(window, senders, points, rules):
    score = metric("field: v, kind: mean, aggregate: sum, goal: increase").replace("1h", window)
    scores = sent("outcome", MINUTE, senders, np.where(IS_CANDIDATE, points, 50) * (0.5 + LUCK[0]))
    assert fired(score, [THRESHOLD("below: 20")], sent("exposure"), scores) == rules


@pytest.mark.parametrize(("amount", "rules"), [(3, []), (15, ["threshold"])])
def test_late_bills_hide_no_cost_if_control_rarely_pays(amount, rules):
    """Control's bills are above the threshold, but its cost per unit is far below."""
    cost = metric("field: v, kind: mean, aggregate: sum, goal: decrease")
    amounts = np.where(IS_CANDIDATE, np.where(UNITS >= 1_900, amount, 3), 15) + LUCK[1]
    bills = sent("outcome", 30 * MINUTE, IS_CANDIDATE | (LUCK[0] < 0.25), amounts)
    assert fired(cost, [THRESHOLD("above: 6.5")], sent("exposure"), bills) == rules


@pytest.mark.parametrize(("points", "rules"), [(50, []), (5, ["threshold"])])
@pytest.mark.parametrize(("delay", "senders"), [(HOUR, ALL), (MINUTE, IS_CANDIDATE)], ids=["late", "not in control"])
def test_a_sum_does_not_wait_for_its_window_because_of_new_units_or_control(delay, senders, points, rules):
    score = metric("field: v, kind: mean, aggregate: sum, goal: increase").replace("1h", "7d")
    is_sent = senders & (UNITS * 9 * SECOND + delay < 6 * HOUR)
    scores = sent("outcome", delay, is_sent, np.where(IS_CANDIDATE, points, 50) * (0.5 + LUCK[0]))
    assert fired(score, [THRESHOLD("below: 20")], sent("exposure"), scores) == rules
