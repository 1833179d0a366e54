"""A metric of accounts is compared only if both variations' users get an account equally often."""

import pytest

from tests.support.readout.releases import MINUTE, Play, metric, row, said, split

pytestmark = pytest.mark.slow

PER_USER = metric("amount", "mean", "sum", "increase", "1d", event="purchase", missing=0)


def shop(root, **fields):
    metrics = {"revenue": PER_USER | {"unit": "account"}}
    return Play(root, metrics=metrics, primaryMetric="revenue", guardrailMetrics=[], **fields)


def visit(play, units, *, control, candidate, delay=MINUTE, spent=30, **guest):
    """Let these shares of the users sign up after a delay. An account of control spends about 20."""
    for day, unit, variation in units:
        share, amount = (candidate, spent) if variation == "candidate" else (control, 20)
        play.expose(day, unit, variation, **guest)
        if play.rng.random() < share:
            play.expose(day + delay, unit, variation, attributes={"account": f"of {unit}"})
            for buyer in (unit, f"of {unit}"):
                play.send("outcomes", day + 0.1, buyer, None, event="purchase", amount=amount + play.rng.normal())


@pytest.mark.nightly
@pytest.mark.parametrize(("delay", "candidate"), [(-MINUTE, 0.2), (MINUTE, 0.2), (3, 0.2)])
def test_no_gain_per_account_wins_if_the_candidate_loses_sign_ups(tmp_path, delay, candidate):
    play = shop(tmp_path)
    visit(play, play.units(1, 9, 1_000), control=0.6, candidate=candidate, delay=delay, spent=100)
    result = play.read()
    assert result.next_step != "expand"
    assert row(result, "revenue").verdict == "unfit"


@pytest.mark.nightly
@pytest.mark.parametrize(("candidate", "verdict"), [(0.6, "better"), (0.2, "unfit")])
def test_an_empty_id_is_no_account(tmp_path, candidate, verdict):
    play = shop(tmp_path)
    visit(play, play.units(0, 8, 600), control=0.6, candidate=candidate, attributes={"account": ""})
    revenue = row(play.read(), "revenue")
    assert (revenue.control_value, revenue.value) == pytest.approx((20, 30), abs=0.5)
    assert revenue.verdict == verdict
    assert play.ask("SELECT avg(revenue) FROM units_route WHERE variation = 'control'") == [
        (pytest.approx(20, abs=0.5),)
    ]


@pytest.mark.nightly
def test_the_named_metric_answers_the_question(tmp_path):
    play = shop(tmp_path)
    visit(play, play.units(0, 8, 1_000), control=0.6, candidate=0.2)
    assert "Compare revenue per user instead: remove unit: account" in said(play.read())

    play.edit(metrics={"revenue": PER_USER})
    assert row(play.read(), "revenue").verdict == "worse"


def test_equal_sign_ups_hold_nothing_back_although_control_has_most_early_users(tmp_path):
    play = shop(tmp_path, allocation=split(0.1))
    visit(play, play.units(0, 4, 1_000, split(0.1)), control=0.8, candidate=0.8)
    play.edit(allocation=split(0.5), close=False)
    visit(play, play.units(4.2, 9, 1_000), control=0.2, candidate=0.2)
    assert play.read().next_step == "expand"
