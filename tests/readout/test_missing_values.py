"""Data that one variation does not send never counts as a gain, for any kind of metric."""

import pytest

from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, metric, row, said
from tests.support.readout.scenarios import UNSAFE, better, check, guarded

pytestmark = pytest.mark.slow

RETRIES = metric(None, "mean", "count", "decrease", event="retry", missing=0)
USAGE = metric("usd", "mean", "sum", "decrease", event="usage")


def ratio(numerator, denominator, goal="decrease"):
    return {"kind": "ratio", "numerator": numerator, "denominator": denominator, "goal": goal, "margin": "30%"}


def assert_paused(result, name, text):
    assert (result.proposal, row(result, name).verdict) == ("pause", "unfit")
    assert text in said(result)


@pytest.mark.nightly
@pytest.mark.parametrize("sent_by_candidate", [0, 0.2])
def test_missing_numerator_events_count_as_missing_for_the_ratio(tmp_path, sent_by_candidate):
    metrics = {"solved": SOLVED, "retries": RETRIES, "rate": ratio("retries", "solved")}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=["rate"])
    for day, unit, variation, rate in better(play, count=1_000):
        play.call(day, unit, variation, rate)
        if play.rng.random() < (0.4 if variation == "control" else sent_by_candidate):
            play.send("outcomes", day + MINUTE, unit, variation, event="retry")
    if sent_by_candidate:
        assert row(play.read(), "rate").verdict == "better"
    else:
        assert_paused(play.read(), "rate", "No event for rate has come from candidate")


def test_a_rate_per_event_stays_comparable_if_the_candidate_has_fewer_events(tmp_path):
    errors = metric("error", "mean", "sum", "decrease", event="tool", missing=0)
    tools = metric(None, "mean", "count", "decrease", event="tool")
    metrics = {"solved": SOLVED, "errors": errors, "tools": tools, "rate": ratio("errors", "tools")}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=["rate"])
    for number, (day, unit, variation, rate) in enumerate(better(play, count=600)):
        play.call(day, unit, variation, rate)
        if variation == "control" or number % 2:
            play.send("outcomes", day, unit, variation, event="tool", error=bool(play.rng.random() < 0.1))
    assert row(play.read(), "rate").verdict != "unfit"


def test_missing_denominator_prices_count_as_missing_for_the_ratio(tmp_path):
    metrics = {"solved": SOLVED, "cost": COST | {"aggregate": "sum"}, "yield": ratio("solved", "cost", "increase")}
    play = Play(tmp_path, metrics=metrics, primaryMetric="yield", guardrailMetrics=[])
    for day, unit, variation, _ in better(play, count=600):
        play.call(day, unit, variation)
        price = {"cost": 1} if variation == "control" else {}
        play.send("outcomes", day + 2 * MINUTE, unit, variation, event="done", **price)
    assert_paused(play.read(), "yield", "50% of candidate's events for yield lack the field")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("reported", "is_lacking"),
    [((3, 1), True), ((3, 3), False), ((1, 1), False)],
    ids=["first call of the candidate", "every call", "once per unit"],
)
def test_an_event_per_call_is_required_if_control_sends_it_for_every_call(tmp_path, reported, is_lacking):
    play = guarded(tmp_path, usd=USAGE, unsafe=UNSAFE)
    for day, unit, variation, rate in better(play, count=400):
        is_candidate = variation == "candidate"
        for turn in range(3 if is_candidate or reported[0] > 1 else 2):
            play.call(day + turn * MINUTE, unit, variation, rate)
            if turn < reported[is_candidate]:
                play.send("outcomes", day + turn * MINUTE, unit, variation, event="usage", usd=1)
                check(play, day + turn * MINUTE, unit, variation, is_unsafe=play.rng.random() < 0.03)
    result = play.read()
    assert [row(result, name).verdict == "unfit" for name in ("usd", "unsafe")] == [is_lacking] * 2
    assert ("After a unit's first call, 0% of candidate's answered calls" in said(result)) == is_lacking


def test_a_cache_that_saves_calls_counts_as_a_gain(tmp_path):
    play = guarded(tmp_path, usd=USAGE | {"missing": 0})
    for number, (day, unit, variation, rate) in enumerate(better(play, count=600)):
        play.call(day, unit, variation, rate)
        if variation == "control" or number % 2:
            play.send("outcomes", day, unit, variation, event="usage", usd=1)
    assert row(play.read(), "usd").verdict == "better"


def test_slow_outcomes_after_the_end_of_the_window_are_not_missing_data(tmp_path):
    play = guarded(tmp_path, usd=USAGE | {"aggregate": "mean"})
    for day, unit, variation, rate in better(play, count=400):
        for time in (day + minute * MINUTE for minute in (0, 10, 20, 30, 40, 57)):
            play.call(time, unit, variation, rate)
            play.send("outcomes", time + 5 * MINUTE * (variation == "candidate"), unit, variation, event="usage", usd=1)
    assert row(play.read(), "usd").verdict != "unfit"


def test_failures_of_control_do_not_make_ratings_mandatory(tmp_path):
    play = guarded(tmp_path, stars=metric("stars", "mean", "mean", "increase", event="rating"))
    for number, (day, unit, variation, rate) in enumerate(better(play, count=800)):
        play.expose(day, unit, variation, failed=variation == "control")
        play.call(day + MINUTE, unit, variation, rate)
        if number % 5 < 2:
            play.send("outcomes", day + 2 * MINUTE, unit, variation, event="rating", stars=4)
    assert row(play.read(), "stars").verdict == "as_good"


def test_the_release_pauses_if_a_sampled_guardrail_with_a_where_filter_reports_only_for_control(tmp_path):
    play = guarded(tmp_path, unsafe=UNSAFE | {"where": {"severity": "info"}})
    for number, (day, unit, variation, rate) in enumerate(better(play, count=600)):
        play.call(day, unit, variation, rate)
        if variation == "control" and number % 2:
            check(play, day, unit, variation, is_unsafe=play.rng.random() < 0.1)
    assert_paused(play.read(), "unsafe", "has come from candidate")


def test_a_cost_that_is_always_zero_is_a_missing_price_until_the_flag_file_says_otherwise(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 5, 600, gain=0.2, cost=0)
    assert_paused(play.read(), "cost", "is a price missing? If 0 is right, add missing: 0")
    play.edit(metrics={"solved": SOLVED, "cost": COST | {"missing": 0}})
    play.traffic(5, 5.1, 10, cost=0)
    assert row(play.read(), "cost").verdict == "better"


def test_an_event_that_stops_for_returning_users_does_not_count_as_a_gain(tmp_path):
    play = guarded(tmp_path, retries=RETRIES | {"window": "5d"})
    for day, unit, variation, rate in better(play, days=1, count=400):
        for later in range(7):
            play.call(day + later, unit, variation, rate)
            if play.rng.random() < 0.3 and (variation == "control" or later < 2):
                play.send("outcomes", day + later + MINUTE, unit, variation, event="retry")
    assert_paused(play.read(), "retries", "has come from candidate in the last 3 days")


@pytest.mark.nightly
@pytest.mark.parametrize("rate_elsewhere", [0.4, 0.03])
def test_an_event_that_one_platform_does_not_send_does_not_count_as_a_gain(tmp_path, rate_elsewhere):
    play = guarded(tmp_path, retries=RETRIES)
    for number, (day, unit, variation, rate) in enumerate(better(play, count=1_000)):
        platform = ("web", "ios")[number % 2]
        play.call(day, unit, variation, rate, ran={"attributes": {"platform": platform}})
        if play.rng.random() < (0.4 if variation == "control" else rate_elsewhere * (platform == "web")):
            play.send("outcomes", day + MINUTE, unit, variation, event="retry")
    if rate_elsewhere > 0.1:
        assert_paused(play.read(), "retries", "has come from candidate for platform ios")
    else:  # the events are so rare that their absence is normal
        assert row(play.read(), "retries").verdict == "better"


@pytest.mark.nightly
@pytest.mark.parametrize("named", [0, 0.6])
def test_customers_must_be_named_in_both_variations(tmp_path, named):
    play = guarded(tmp_path, refunded=metric(None, "proportion", "happened", "decrease", event="refund", unit="org"))
    for day, unit, variation, rate in better(play, count=600):
        is_named = variation == "control" or play.rng.random() < named
        play.call(day, unit, variation, rate, ran={"attributes": {"org": f"of {unit}"} if is_named else {}})
        if play.rng.random() < 0.2:
            play.send("outcomes", day + MINUTE, f"of {unit}", None, event="refund")
    assert_paused(play.read(), "refunded", "have the attribute org, and 100% of control's")


def test_failures_in_control_do_not_hide_outcomes_that_the_candidate_loses(tmp_path):
    play = Play(tmp_path, guardrailMetrics=[])
    for number, (day, unit, variation, _) in enumerate(better(play, count=1_500)):
        if number % 5:
            play.call(day, unit, variation, 0.6 if variation == "control" else 0.75)
        else:
            play.expose(day, unit, variation, failed=variation == "control")
    assert_paused(play.read(), "solved", "In control, only failed calls lack a value")


def test_failed_calls_in_control_need_no_price(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play, count=800):
        for time in (day, day + 2 * MINUTE, day + 4 * MINUTE):
            if variation == "control" and play.rng.random() < 0.1:
                play.expose(time, unit, variation, failed=True)
                play.send("outcomes", time + MINUTE, unit, variation, event="done", solved=False)
            else:
                play.call(time, unit, variation, rate)
    assert play.read().proposal == "expand"
