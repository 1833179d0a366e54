"""Inputs that make a candidate look better than it is get no expansion. Their healthy twins do."""

import re

import pytest

from readout.observe.lake import observe
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row, said
from tests.support.readout.scenarios import better

pytestmark = pytest.mark.slow

HOUR = 60 * MINUTE


def with_guardrail(root, definition):
    return Play(root, metrics={"solved": SOLVED, "extra": definition}, guardrailMetrics=["extra"])


def with_refund_rate(root, margin):
    metrics = {
        "solved": SOLVED,
        "revenue": metric("amount", "mean", "sum", "increase", event="bought"),
        "refunds": metric("amount", "mean", "sum", "decrease", event="refund"),
        "rate": {
            "kind": "ratio",
            "numerator": "refunds",
            "denominator": "revenue",
            "goal": "decrease",
            "margin": margin,
        },
    }
    return Play(root, metrics=metrics, guardrailMetrics=["rate"])


def serve_winner(play, count=2_000):
    """Yield each user's number within its variation, time, ID and variation."""
    seen = {"control": 0, "candidate": 0}
    for day, unit, variation, rate in better(play, count=count):
        play.call(day, unit, variation, rate)
        seen[variation] += 1
        yield seen[variation], day, unit, variation


@pytest.mark.nightly(except_for=["outage"])
@pytest.mark.parametrize(
    ("gain", "days", "failing_share", "proposal"),
    [(-0.03, (1, 2), 0.9, "continue"), (0.2, (1, 2), 0.9, "expand"), (0, (0, 4), 0.25, "expand")],
    ids=["outage", "better anyway", "always failing"],
)
def test_a_win_must_hold_without_an_outage_of_control(tmp_path, gain, days, failing_share, proposal):
    play = Play(tmp_path, metrics={"solved": SOLVED}, guardrailMetrics=[])
    for day, unit, variation in play.units(0, 4, 3_000):
        fails = variation == "control" and days[0] <= day < days[1] and play.rng.random() < failing_share
        rate = 0.7 + gain * (variation == "candidate")
        play.call(day, unit, variation, 0 if fails else rate, ran={"failed": fails})
    result = play.read()
    assert result.proposal == proposal, said(result)
    assert (f"had an outage from {at(1).day} " in said(result)) == (proposal == "continue")


@pytest.mark.nightly(except_for=["control-1-True"])
@pytest.mark.parametrize(
    ("failing", "price", "is_good"), [("control", 1, True), ("control", 1.5, False), ("candidate", 1.5, False)]
)
def test_the_cheap_requests_of_an_outage_decide_nothing(tmp_path, failing, price, is_good):
    play = with_guardrail(tmp_path, metric("cost", "mean", "mean", "decrease") | {"margin": "10%"})
    for day, unit, variation in play.units(0, 4, 3_000):
        fails = variation == failing and 1 <= day < 2.3
        cost = 0.01 if fails else price if variation == "candidate" else 1
        play.call(day, unit, variation, 0.7, cost, ran={"failed": fails})
    result = play.read()
    assert row(result, "extra").verdict not in {"as_good", "better"}
    assert ("Without the outages, the result is good: extra" in said(result)) == is_good

    play.edit(states=[("ab", 0), ("offline", 1), ("ab", 2.3)])
    assert (row(play.read(), "extra").verdict == "as_good") == is_good


@pytest.mark.parametrize("price", [3, 1])
def test_an_outage_of_control_excuses_no_harm_of_the_candidate(tmp_path, price):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 14, 3_000):
        is_candidate = variation == "candidate"
        fails = not is_candidate and 1 <= day < 4
        cost = 0.01 if fails else price if 1 <= day < 4 else 1
        play.call(day, unit, variation, 0.6 + 0.2 * is_candidate, cost, ran={"failed": fails})
    result = play.read()
    assert (row(result, "cost").verdict, result.proposal) == ("worse", "pause"), said(result)
    assert "{state: offline, from:" in said(result)


@pytest.mark.nightly
@pytest.mark.parametrize(("amount", "verdict", "proposal"), [(1, "worse", "pause"), (10, "as_good", "expand")])
def test_an_outage_of_control_excuses_no_lost_revenue_of_returning_users(tmp_path, amount, verdict, proposal):
    play = with_guardrail(tmp_path, metric("amount", "mean", "sum", "increase", "7d", event="bought", margin="10%"))
    for day, unit, bucket in play.visits(1_200, 0, 14, per_day=0.8):
        is_candidate = bucket < 0.5
        variation = "candidate" if is_candidate else "control"
        is_outage = 2 <= day < 5
        fails = is_outage and not is_candidate and play.rng.random() < 0.3
        play.call(day, unit, variation, 0 if fails else 0.6 + 0.2 * is_candidate, ran={"failed": fails})

        spent = amount if is_outage and is_candidate else 10
        play.send("outcomes", day + 2 * MINUTE, unit, variation, event="bought", amount=0 if fails else spent)
    result = play.read()
    assert (row(result, "extra").verdict, result.proposal) == (verdict, proposal), said(result)


@pytest.mark.parametrize(("control_price", "proposal"), [(0.3, "pause"), (1, "continue")])
def test_a_cost_that_an_outage_of_control_has_lowered_waits_for_a_person(tmp_path, control_price, proposal):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 14, 3_000):
        is_candidate = variation == "candidate"
        is_in_outage = not is_candidate and 1 <= day < 5
        fails = is_in_outage and play.rng.random() < 0.4
        cost = 0.01 if fails else control_price if is_in_outage else 1
        play.call(day, unit, variation, 0.6 + 0.2 * is_candidate, cost, ran={"failed": fails})
    result = play.read()
    assert result.proposal == proposal, said(result)
    assert "Should that time be left out?" in said(result)


@pytest.mark.parametrize(("peak_days", "proposal"), [(range(8), "expand"), (range(3), "continue")])
def test_failures_that_begin_on_most_days_are_no_outage(tmp_path, peak_days, proposal):
    play = Play(tmp_path, metrics={"solved": SOLVED}, guardrailMetrics=[])
    for day, unit, variation in play.units(0, 8, 4_000):
        is_peak = int(day) in peak_days and 0.4 <= day % 1 < 0.9
        fails = variation == "control" and is_peak and play.rng.random() < 0.7
        play.call(day, unit, variation, 0 if fails else 0.75, ran={"failed": fails})
    result = play.read()
    assert result.proposal == proposal, said(result)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("length", "rate", "is_outage"),
    [(0.9, 0.4, True), (0.3, 1, True), (0.5, 0.4, False), (0.3, 0.65, False)],
    ids=["far longer", "far deeper", "longer", "deeper"],
)
def test_among_daily_failures_only_one_of_over_twice_the_size_is_an_outage(tmp_path, length, rate, is_outage):
    play = Play(tmp_path, metrics={"solved": SOLVED}, guardrailMetrics=[])
    for day, unit, variation in play.units(0, 5, 8_000):
        today_length, today_rate = (length, rate) if int(day) == 2 else (0.3, 0.4)
        fails = variation == "control" and day % 1 < today_length and play.rng.random() < today_rate
        play.call(day, unit, variation, 0 if fails else 0.75, ran={"failed": fails})
    play.work()
    stats = observe(tmp_path, "route", at(play.now)).candidates["candidate"]
    assert len(stats.outages) == is_outage


@pytest.mark.nightly(except_for=["minimum-True"])
@pytest.mark.parametrize("is_harmed", [True, False])
@pytest.mark.parametrize(
    ("aggregate", "options", "event_share"),
    [("min", {}, 1), ("first", {"missing": 60}, 0.3)],
    ids=["minimum", "penalty"],
)
def test_an_outage_of_control_excuses_no_metric_that_rises_with_fewer_events(
    tmp_path, aggregate, options, event_share, is_harmed
):
    wait = metric("minutes", "mean", aggregate, "decrease", "7d", event="resolved", margin="20%", **options)
    play = with_guardrail(tmp_path, wait)
    for day, unit, bucket in play.visits(2_000, 0, 14, per_day=1):
        is_candidate = bucket < 0.5
        variation = "candidate" if is_candidate else "control"
        is_outage = 2 <= day < 7
        fails = is_outage and not is_candidate and play.rng.random() < 0.3
        play.call(day, unit, variation, 0 if fails else 0.6 + 0.2 * is_candidate, ran={"failed": fails})

        minutes = play.rng.uniform(2, 20) * (2 if is_harmed and is_outage and is_candidate else 1)
        is_unresolved = fails or (options and is_harmed and is_outage and is_candidate)
        if play.rng.random() < event_share and not is_unresolved:
            play.send("outcomes", day + 2 * MINUTE, unit, variation, event="resolved", minutes=minutes)
    result = play.read()
    assert (result.proposal == "expand") is not is_harmed, said(result)


@pytest.mark.nightly(except_for=["account_id-60-True"])
@pytest.mark.parametrize(
    ("attribute", "values", "follows_variation"),
    [
        ("account_id", 60, True),
        ("account_id", 300, True),
        ("account_id", 60, False),
        ("prompt_id", 4, True),
        ("pod_id", 60, True),
    ],
)
def test_accounts_that_are_assigned_whole_pause_a_test(tmp_path, attribute, values, follows_variation):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play, count=3_000):
        number = int(play.rng.integers(values))
        number = number // 2 * 2 + (variation == "candidate") if follows_variation else number
        play.call(day, unit, variation, rate, ran={"attributes": {attribute: f"id {number}"}})
    result = play.read()
    is_by_account = follows_variation and attribute == "account_id"
    assert result.proposal == ("pause" if is_by_account else "expand"), said(result)
    assert ("units have account_id id " in said(result)) == is_by_account


@pytest.mark.nightly(except_for=["local times"])
@pytest.mark.parametrize(
    ("early", "later", "options", "is_held"),
    [
        ((3, 15), 0, {}, True),
        ((3, 15), 5, {}, True),
        ((5, 5), 0, {}, True),
        ((30, 30), 10, {}, False),
        ((100, 100), 5, {}, False),
        ((3, 15), 5, {"after": "1s"}, False),
    ],
    ids=["local times", "some are early", "all are early", "really before the test", "always before", "declared"],
)
def test_events_before_the_first_exposure_hold_a_verdict_if_they_may_hide_harm(
    tmp_path, early, later, options, is_held
):
    definition = metric(None, "proportion", "happened", "decrease", event="escalated", margin=0.05, **options)
    play = with_guardrail(tmp_path, definition)
    for number, day, unit, variation in serve_winner(play):
        if number % 100 < early[variation == "candidate"]:
            play.send("outcomes", day - 8 * HOUR, unit, None, event="escalated")
        if number % 100 >= 100 - later:
            play.send("outcomes", day + MINUTE, unit, None, event="escalated")
    result = play.read()
    assert result.proposal == ("continue" if is_held else "expand"), said(result)
    assert ("are their times wrong?" in said(result)) == is_held


@pytest.mark.nightly(except_for=["stars"])
@pytest.mark.parametrize(
    ("aggregate", "goal", "values", "is_scale"),
    [
        ("last", "increase", (1, 2, 4, 5), True),
        ("any", "increase", (1, 2, 4, 5), True),
        ("last", "increase", (False, True, 4, 5), True),
        ("last", "increase", (-1, 1, 1, 1), False),
        ("last", "increase", (0, 0.5, 1, 1), False),
        ("all", "increase", (0, 1, 2, 3), False),
        ("last", "decrease", (0, 0, 1, 3), False),
        ("each", "increase", (0, 1, 2, 3), False),
    ],
    ids=[
        "stars",
        "any star",
        "thumbs and stars",
        "thumb down",
        "half",
        "citations",
        "errors",
        "answers with a citation",
    ],
)
def test_a_yes_or_no_metric_waits_if_the_mean_of_its_ratings_is_worse(tmp_path, aggregate, goal, values, is_scale):
    play = with_guardrail(tmp_path, metric("up", "proportion", aggregate, goal, event="feedback", margin=0.1))
    for number, day, unit, variation in serve_winner(play):
        value = values[number % 4]
        is_lowered = is_scale and variation == "candidate" and value > 2
        play.send("outcomes", day + MINUTE, unit, variation, event="feedback", up=value - 2 if is_lowered else value)
    result = play.read()
    assert (result.proposal, row(result, "extra").cause) == (
        ("continue", "scale") if is_scale else ("expand", "interval")
    )


@pytest.mark.nightly
@pytest.mark.parametrize(("of_control", "proposal"), [((1, 1, 1, 2, 3), "expand"), ((3, 4, 4, 5, 5), "continue")])
def test_quantities_that_are_mostly_one_are_no_scale(tmp_path, of_control, proposal):
    play = with_guardrail(tmp_path, metric("n", "proportion", "any", "increase", event="paid", margin=0.1, missing=0))
    for number, day, unit, variation in serve_winner(play):
        values = of_control if variation == "control" else (1, 1, 1, 2, 3)
        if number % 3 == 0:
            play.send("outcomes", day + MINUTE, unit, variation, event="paid", n=values[number % 5])
    assert play.read().proposal == proposal


@pytest.mark.nightly(except_for=["presumed"])
@pytest.mark.parametrize(
    ("options", "amount", "verdict"),
    [({}, 20, "as_good"), ({"missing": 0}, 20, "better"), ({}, 30, "unfit"), ({}, 5, "better")],
    ids=["presumed", "declared", "larger amounts", "smaller amounts"],
)
def test_presumed_zeros_never_make_a_candidate_better(tmp_path, options, amount, verdict):
    play = with_guardrail(
        tmp_path, metric("amount", "mean", "sum", "decrease", event="refund", margin="30%", **options)
    )
    for number, day, unit, variation in serve_winner(play):
        if number % 10 < (3 if variation == "candidate" else 6):
            refund = amount if variation == "candidate" else 20
            play.send("outcomes", day + MINUTE, unit, variation, event="refund", amount=refund + number % 3)
    result = play.read()
    assert row(result, "extra").verdict == verdict
    assert result.proposal == ("continue" if verdict == "unfit" else "expand")


@pytest.mark.nightly
@pytest.mark.parametrize(("factor", "proposal"), [(1, "expand"), (2, "continue")])
def test_fewer_refunds_of_varying_amounts_hold_no_winner_unless_they_are_larger(tmp_path, factor, proposal):
    play = with_guardrail(tmp_path, metric("amount", "mean", "sum", "decrease", event="refund", margin="10%"))
    for number, day, unit, variation in serve_winner(play):
        if number % 10 < (1 if variation == "candidate" else 3):
            amount = play.rng.lognormal(3, 0.7) * (factor if variation == "candidate" else 1)
            play.send("outcomes", day + MINUTE, unit, variation, event="refund", amount=amount)
    assert play.read().proposal == proposal


@pytest.mark.nightly(except_for=["1-expand"])
@pytest.mark.parametrize(("refunds", "proposal"), [(1, "expand"), (0, "pause")])
def test_a_single_refund_holds_no_winner(tmp_path, refunds, proposal):
    play = with_guardrail(tmp_path, metric("amount", "mean", "sum", "decrease", event="refund", margin="10%"))
    for number, day, unit, variation in serve_winner(play):
        if number % 20 == 0 and (variation == "control" or (refunds and number == 960)):
            play.send("outcomes", day + MINUTE, unit, variation, event="refund", amount=play.rng.lognormal(3, 0.7))
    result = play.read()
    assert result.proposal == proposal, said(result)


@pytest.mark.nightly(except_for=["1-expand"])
@pytest.mark.parametrize(("factor", "proposal"), [(1, "expand"), (2, "continue")])
def test_fewer_refunds_per_revenue_hold_no_winner_unless_they_are_larger(tmp_path, factor, proposal):
    play = with_refund_rate(tmp_path, "10%")
    for number, day, unit, variation in serve_winner(play):
        play.send("outcomes", day + MINUTE, unit, variation, event="bought", amount=play.rng.uniform(20, 60))
        if number % 10 < (1 if variation == "candidate" else 3):
            amount = play.rng.lognormal(3, 0.7) * (factor if variation == "candidate" else 1)
            play.send("outcomes", day + MINUTE, unit, variation, event="refund", amount=amount)
    result = play.read()
    assert result.proposal == proposal, said(result)


@pytest.mark.nightly(except_for=["30%-expand"])
@pytest.mark.parametrize(("margin", "proposal"), [("30%", "expand"), (0.04, "expand"), ("10%", "continue")])
def test_fewer_refunds_per_revenue_may_be_larger_by_the_margin_of_the_ratio(tmp_path, margin, proposal):
    play = with_refund_rate(tmp_path, margin)
    for number, day, unit, variation in serve_winner(play):
        play.send("outcomes", day + MINUTE, unit, variation, event="bought", amount=play.rng.uniform(20, 60))
        if number % 10 < (1 if variation == "candidate" else 3):
            amount = play.rng.uniform(15, 25) * (1.2 if variation == "candidate" else 1)
            play.send("outcomes", day + MINUTE, unit, variation, event="refund", amount=amount)
    result = play.read()
    assert result.proposal == proposal, said(result)


def test_the_median_of_a_rare_sum_has_no_zeros(tmp_path):
    play = with_guardrail(tmp_path, metric("amount", "quantile", "sum", "decrease", event="refund", quantile=0.5))
    for number, day, unit, variation in serve_winner(play, count=1_000):
        if number % 10 < 3:
            play.send(
                "outcomes", day + MINUTE, unit, variation, event="refund", amount=20 + 20 * (variation == "candidate")
            )
    extra = row(play.read(), "extra")
    assert (extra.control_value, extra.value, extra.verdict) == (20, 40, "worse")


@pytest.mark.parametrize("control_cost", [0, 0.5])
def test_the_suggested_margin_accepts_the_price_of_a_trade_off(tmp_path, control_cost):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play, count=1_000):
        play.call(day, unit, variation, rate, cost=1 if variation == "candidate" else control_cost)
    [margin] = re.findall(r"margin: (\S+) for cost", said(play.read()))

    cost = metric("cost", "mean", "mean", "decrease", margin=margin if "%" in margin else float(margin))
    play.edit(metrics={"solved": SOLVED, "cost": cost})
    assert row(play.read(), "cost").verdict == "as_good"
