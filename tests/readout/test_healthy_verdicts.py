"""Healthy tests with a metric that looks suspicious get their verdict. Their unhealthy twins do not."""

from collections import Counter

import pytest

from tests.support.readout.releases import MINUTE, SOLVED, Play, metric, row, said

pytestmark = pytest.mark.slow


def serve_better_candidate(play, signups=(0, 0)):
    """Yield each visitor's time, ID, variation and account. Nine in ten finish their task, always with valid JSON."""
    for day, unit, variation in play.units(0, 2, 1_600):
        is_candidate = variation == "candidate"
        account = f"account of {unit}" if play.rng.random() < signups[is_candidate] else ""
        play.expose(day, unit, variation)
        play.expose(day + MINUTE, unit, variation, attributes={"account_id": account})
        if play.rng.random() < 0.9:
            solved = bool(play.rng.random() < 0.55 + 0.25 * is_candidate)
            play.send("outcomes", day + MINUTE, unit, variation, event="done", solved=solved, valid=True)
        yield day + 2 * MINUTE, unit, variation, account


def test_a_check_that_always_passes_and_a_filter_for_future_probes_hold_nothing_back(tmp_path):
    metrics = {
        "solved": SOLVED,
        "valid": metric("valid", "proportion", "all", "increase", margin=0.05),
        "purchased": metric("purchased", "proportion", "any", "increase", event="purchase"),
        "gift": metric("gift", "proportion", "last", "increase", event="purchase"),
    }
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=["valid"])
    for day, unit, variation, _ in [*serve_better_candidate(play)][::5]:
        play.send("outcomes", day, unit, variation, event="purchase", purchased=True, gift=day < 1)
    play.edit(metrics=metrics | {"solved": SOLVED | {"where": {"synthetic": {"not": True}}}})

    result = play.read()
    assert result.next_step == "expand", said(result)
    assert "not stored" not in said(result)
    assert row(result, "purchased").cause == "only_yes"


@pytest.mark.nightly
@pytest.mark.parametrize(("primary", "goal"), [("solved", "increase"), ("annual", "increase"), ("annual", "decrease")])
def test_a_rare_task_has_checks_but_a_purchase_is_a_yes(tmp_path, primary, goal):
    metrics = {
        "solved": metric("solved", "proportion", "last", goal, event="task"),
        "valid": metric("valid", "proportion", "all", "increase", event="task"),
        "annual": metric("annual", "proportion", "any", "increase", event="purchase"),
        "bought": metric("bought", "proportion", "any", "increase", event="purchase"),
    }
    play = Play(tmp_path, metrics=metrics, primaryMetric=primary, guardrailMetrics=sorted(metrics.keys() - {primary}))
    for number, (day, unit, variation, _) in enumerate(serve_better_candidate(play)):
        if number % 5 < 2:
            play.send("outcomes", day, unit, variation, event="task", solved=number % 3 > 0, valid=True)
        if number % 7 == 0:
            play.send("outcomes", day, unit, variation, event="purchase", annual=number % 3 > 0, bought=True)

    result = play.read()
    assert row(result, "valid").verdict == "as_good"
    assert row(result, "bought").cause == "only_yes"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("buyers", "options", "is_healthy"),
    [
        ((10, 8), {"aggregate": "all"}, False),
        ((10, 8), {"aggregate": "last"}, False),
        ((95, 80), {"aggregate": "any"}, False),
        ((95, 87), {"aggregate": "any"}, False),
        ((95, 87), {"aggregate": "all", "margin": "15%"}, True),
        ((95, 87), {"aggregate": "all", "margin": 5}, False),
        ((80, 95), {"aggregate": "all"}, True),
    ],
)
def test_a_second_field_hides_no_lost_purchases(tmp_path, buyers, options, is_healthy):
    metrics = {
        "annual": metric("annual", "proportion", "last", "increase", event="purchase"),
        "bought": metric("bought", "proportion", "any", "increase", event="purchase") | options,
    }
    play = Play(tmp_path, metrics=metrics, primaryMetric="annual", guardrailMetrics=["bought"])
    visitors = Counter()
    for day, unit, variation, _ in serve_better_candidate(play):
        visitors[variation] += 1
        if visitors[variation] * 37 % 100 < buyers[variation == "candidate"]:
            play.send("outcomes", day, unit, variation, event="purchase", annual=day % 0.1 < 0.05, bought=True)

    assert (row(play.read(), "bought").cause != "only_yes") == is_healthy


def test_a_text_can_show_that_an_event_is_sent_for_a_no(tmp_path):
    metrics = {
        "solved": metric(None, "proportion", "happened", "increase", event="task", where={"status": "solved"}),
        "valid": metric("valid", "proportion", "all", "increase", event="task"),
        "sold": metric("valid", "proportion", "any", "increase", event="task", where={"status": "sold"}),
    }
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=["valid"])
    for day, unit, variation, _ in serve_better_candidate(play):
        if play.rng.random() < 0.9:
            status = str(play.rng.choice(["solved", "failed", "sold"]))
            play.send("outcomes", day, unit, variation, event="task", status=status, valid=True)

    result = play.read()
    assert row(result, "valid").verdict == "as_good"
    assert row(result, "sold").cause == "only_yes"


@pytest.mark.nightly
@pytest.mark.parametrize(("signups", "is_healthy"), [((0.5, 0.7), True), ((0.7, 0.5), False)], ids=["more", "fewer"])
def test_signups_hold_only_the_verdicts_that_they_could_explain(tmp_path, signups, is_healthy):
    factors = {"revenue": 1.3, "saving": 0.4, "diluted": 0.5 / 0.7}
    per_account = {"event": "billed", "unit": "account_id", "missing": 0, "margin": "30%"}
    goals = dict.fromkeys(factors, "decrease") | {"revenue": "increase"}
    metrics = {name: metric(name, "mean", "sum", goal, **per_account) for name, goal in goals.items()}
    play = Play(tmp_path, metrics={"solved": SOLVED} | metrics, guardrailMetrics=["revenue"])
    for day, _, variation, account in serve_better_candidate(play, signups):
        amount = play.rng.uniform(8, 12)
        amounts = {name: amount * (factor if variation == "candidate" else 1) for name, factor in factors.items()}
        if account:
            play.send("outcomes", day, account, None, event="billed", **amounts)

    result = play.read()
    assert (result.next_step == "expand") == is_healthy, said(result)
    assert [name for name in factors if row(result, name).verdict == "unfit"] == (
        ["diluted"] if is_healthy else [*factors]
    )


def test_more_signups_hold_a_rating_only_if_the_additional_accounts_could_explain_it(tmp_path):
    metrics = {
        name: metric(name, "mean", "mean", "increase", event="rated", unit="account_id") for name in ("raised", "mixed")
    }
    play = Play(tmp_path, metrics={"solved": SOLVED} | metrics, guardrailMetrics=["raised"])
    for day, _, variation, account in serve_better_candidate(play, (0.75, 0.9)):
        is_candidate = variation == "candidate"
        is_additional = is_candidate and play.rng.random() < 1 / 6
        stars = play.rng.uniform(2, 3)
        ratings = {"raised": stars + 2 * is_candidate, "mixed": 5 if is_additional else stars}
        if account:
            play.send("outcomes", day, account, None, event="rated", **ratings)

    result = play.read()
    assert result.next_step == "expand", said(result)
    assert [row(result, name).verdict for name in metrics] == ["better", "unfit"]
