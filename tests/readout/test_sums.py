"""A sum of no events is 0, but neither a lost cost nor a cost without a price makes a candidate cheaper."""

import pytest

from tests.support.readout.releases import MINUTE, SOLVED, Play, metric, row, said
from tests.support.readout.scenarios import better, guarded

pytestmark = pytest.mark.slow

REVENUE = metric("amount", "mean", "sum", "increase", event="purchase")
SPEND = metric("spend", "mean", "sum", "decrease", event="billed", margin="10%")


def sell(root, revenue, send):
    """In control, a tenth of the users buy for 50. The candidate wins another tenth, who buy for 15."""
    play = Play(root, metrics={"revenue": revenue}, primaryMetric="revenue", guardrailMetrics=[])
    for number in range(1_000):
        for variation in ("control", "candidate"):
            day, unit = number / 200, f"{variation} {number}"
            play.expose(day, unit, variation)
            amount = {0: 50, 5: 15 * (variation == "candidate")}.get(number % 10, 0)
            if amount or send == "always":
                fields = {"amount": amount} if amount else {}
                play.send(
                    "outcomes", day + MINUTE, unit, send != "without flag" and variation, event="purchase", **fields
                )
    return play


@pytest.mark.nightly
@pytest.mark.parametrize("send", ["on purchase", "without flag", "always"])
def test_more_buyers_with_smaller_orders_are_more_revenue(tmp_path, send):
    play = sell(tmp_path, REVENUE, send)
    revenue = row(play.read(), "revenue")
    assert (revenue.control_value, revenue.value) == pytest.approx((5, 6.5), rel=0.02)
    assert revenue.verdict not in {"worse", "unfit"}
    in_view = play.ask("SELECT avg(revenue) FROM comparison_route GROUP BY variation ORDER BY 1")
    assert [value for (value,) in in_view] == pytest.approx([5, 6.5], rel=0.02)


@pytest.mark.parametrize("sample", [{"missing": None}, {"where": {"amount": {"not": None}}}])
def test_a_sampled_event_compares_only_the_units_that_have_it(tmp_path, sample):
    revenue = row(sell(tmp_path, REVENUE | sample, "on purchase").read(), "revenue")
    assert (revenue.control_value, revenue.value) == pytest.approx((50, 32.5), rel=0.02)


def bill(root, definition, fields_of):
    """Play a better candidate. `fields_of` returns a unit's bill, given its variation and a random number."""
    play = guarded(root, spend=definition)
    for day, unit, variation, rate in better(play, count=1_200):
        play.call(day, unit, variation, rate)
        if (fields := fields_of(variation, play.rng.random())) is not None:
            play.send("outcomes", day + MINUTE, unit, variation, event=definition["event"], **fields)
    return play


@pytest.mark.nightly
@pytest.mark.parametrize("billed_share", [1, 0.8])
def test_lost_bills_make_no_candidate_cheaper_until_the_zeros_are_declared(tmp_path, billed_share):
    def fields_of(variation, draw):
        return {"spend": 2} if draw < billed_share * (1 if variation == "control" else 0.7) else None

    play = bill(tmp_path, SPEND, fields_of)
    result = play.read()
    assert (result.proposal, row(result, "spend").verdict) == ("pause", "unfit")
    assert "are events lost? If these zeros are real, add missing: 0" in said(result)

    play.edit(metrics=play.fields["metrics"] | {"spend": SPEND | {"missing": 0}})
    play.traffic(5, 5.01, 4)
    assert row(play.read(), "spend").verdict == "better"


def test_lost_bills_of_control_make_no_candidate_dearer(tmp_path):
    play = bill(tmp_path, SPEND, lambda variation, draw: {"spend": 2} if variation != "control" or draw < 0.6 else None)
    assert row(play.read(), "spend").verdict == "unfit"


def test_fewer_rare_expenses_are_as_good(tmp_path):
    def fields_of(variation, draw):
        return {"spend": 20} if draw < (0.4 if variation == "control" else 0.1) else None

    assert row(bill(tmp_path, SPEND, fields_of).read(), "spend").verdict == "as_good"


def test_a_bill_without_an_amount_is_unknown(tmp_path):
    play = bill(tmp_path, SPEND, lambda _variation, draw: {"spend": 2} if draw < 0.7 else {})
    spend = row(play.read(), "spend")
    assert (spend.control_value, spend.value, spend.verdict) == (2, 2, "as_good")


def test_rare_bills_without_an_amount_make_no_candidate_cheaper(tmp_path):
    def fields_of(variation, draw):
        if draw > 0.5:
            return None
        return {"spend": 2} if variation == "control" or draw < 0.2 else {}

    assert row(bill(tmp_path, SPEND, fields_of).read(), "spend").verdict == "unfit"


@pytest.mark.slow_variations
@pytest.mark.parametrize("models", [["cache"], []])
def test_requests_that_a_cache_answers_need_no_bill(tmp_path, models):
    routes = {"candidate": {"modelRoute": "gpt-4.1", "models": models}}
    play = Play(tmp_path, routes=routes, metrics={"solved": SOLVED, "spend": SPEND}, guardrailMetrics=["spend"])
    for day, unit, variation, rate in better(play, count=1_200):
        is_cached = variation == "candidate" and play.rng.random() < 0.3
        play.call(day, unit, variation, rate, ran={"modelRoute": "cache"} if is_cached else {})
        if not is_cached:
            play.send("outcomes", day + MINUTE, unit, variation, event="billed", spend=2)
    spend = row(play.read(), "spend")
    assert (spend.value, spend.verdict) == (pytest.approx(1.4, abs=0.1), "better")


def priced(variation, draw, free):
    """Half of the candidate's calls cost 0, and the others half as much again as control's."""
    if variation == "control":
        return {"estimatedCost": 1 + draw / 10, "outputTokens": 200}
    return {"estimatedCost": 1.5, "outputTokens": 200} if draw < 0.5 else {"estimatedCost": 0} | free


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("aggregate", "fix"), [("mean", "missing"), ("sum", "missing"), ("last", "missing"), ("each", "default")]
)
def test_a_cost_of_zero_beside_output_tokens_is_doubted_until_the_model_is_declared_free(tmp_path, aggregate, fix):
    cost = metric("estimatedCost", "mean", aggregate, "decrease", event="ai_model_call")
    play = bill(tmp_path, cost, lambda variation, draw: priced(variation, draw, {"output_tokens": 200}))
    result = play.read()
    assert (result.proposal, row(result, "spend").verdict) == ("pause", "unfit")
    assert f"If the model is free, add {fix}: 0" in said(result)

    play.edit(metrics=play.fields["metrics"] | {"spend": cost | {fix: 0}})
    play.traffic(5, 5.01, 4)
    assert row(play.read(), "spend").verdict == "better"


def test_a_gateway_that_names_no_flag_is_doubted_too(tmp_path):
    play = guarded(tmp_path, spend=metric("estimatedCost", "mean", "mean", "decrease", event="gateway"))
    for day, unit, variation, rate in better(play, count=1_200):
        play.call(day, unit, variation, rate)
        fields = priced(variation, play.rng.random(), {"outputTokens": 200})
        play.send("outcomes", day + MINUTE, unit, None, event="gateway", **fields)
    result = play.read()
    assert row(result, "spend").verdict == "unfit"
    assert "If the model is free, add missing: 0" in said(result)


@pytest.mark.parametrize("free", [{"outputTokens": 0}, {"outputTokens": 200, "modelCalls": 0}])
def test_cache_hits_and_calls_without_output_are_free(tmp_path, free):
    cost = metric("estimatedCost", "mean", "mean", "decrease", event="ai_model_call")
    play = bill(tmp_path, cost, lambda variation, draw: priced(variation, draw, free))
    assert row(play.read(), "spend").verdict == "better"


def test_the_last_cost_is_not_doubted_for_earlier_events_without_one(tmp_path):
    play = guarded(tmp_path, spend=metric("estimatedCost", "mean", "last", "decrease", event="billed", margin="10%"))
    for day, unit, variation, rate in better(play, count=1_200):
        play.call(day, unit, variation, rate)
        if variation == "candidate":
            play.send("outcomes", day + MINUTE, unit, variation, event="billed", isPending=True)
        play.send("outcomes", day + 2 * MINUTE, unit, variation, event="billed", estimatedCost=2, outputTokens=200)
    assert play.read().proposal == "expand"
