"""Steps, retries, caches, feedback and hotfixes neither hold a better candidate nor hide a harmful one."""

from functools import partial

import numpy as np
import pytest

from tests.support.readout.releases import COST, MINUTE, MODELS, SOLVED, Play, metric, row, said, split, status

pytestmark = pytest.mark.slow

SECOND = MINUTE / 60
TOTAL = COST | {"aggregate": "sum", "margin": "30%"}
SILENT = {"modelRoute": None, "promptVersion": None, "retrievalProfile": None}


@pytest.fixture
def start(tmp_path):
    return partial(Play, tmp_path, minimumUnits=50)


def better(play, count=300):
    """Yield the time, ID and variation of units, whether that is the candidate, and the chance of a success."""
    for day, unit, variation in play.units(0, 3, count):
        is_candidate = variation == "candidate"
        yield day, unit, variation, is_candidate, 0.4 + 0.45 * is_candidate


def calls(result):
    return result.proofs[1].text


def test_retried_attempts_are_not_failures_and_need_no_price(start):
    rules = {"failures": {"failed": True, "above": 0.05, "window": "15m"}}
    play = start(metrics={"solved": SOLVED, "cost": TOTAL}, rollbackWhen=rules)
    units = [*better(play)]
    for day, unit, variation, _, rate in units:
        play.call(day + SECOND, unit, variation, rate, ran={"traceId": unit})
    play.work()
    for day, unit, variation, is_candidate, _ in units:  # they come late
        if is_candidate:
            play.expose(day, unit, variation, failed=True, traceId=unit)
            play.send("outcomes", day, unit, variation, event="done")
    result = play.read()
    assert result.next_step == "expand"
    assert "0.0% of its requests failed" in calls(result)
    assert "retried: 50.0% against 0.0%" in calls(result)


@pytest.mark.parametrize("others", [{"traceId": "t"}, SILENT], ids=["steps", "evaluations"])
def test_extra_exposures_do_not_dilute_the_failure_rate(start, others):
    play = start()
    for number, (day, unit, variation, is_candidate, rate) in enumerate(better(play, 400)):
        for step in range(5 * is_candidate):
            play.expose(day + step * SECOND, unit, variation, **others)
        failed = number % 20 < (6 if is_candidate else 1)
        play.call(day + MINUTE, unit, variation, rate, ran={"traceId": "t", "failed": failed})
    result = play.read()
    assert (result.next_step, status(result, "execution")) == ("pause", "broken")


def test_units_without_requests_do_not_dilute_the_fallback_rate(start):
    play = start()
    for number, (day, unit, variation, is_candidate, rate) in enumerate(better(play)):
        play.expose(day, unit, variation, **SILENT)
        if number % 4 == 0:
            play.call(day + SECOND, unit, variation, rate, ran={"fallbackUsed": is_candidate and number > 20})
    assert "used a fallback" in calls(play.read())


def test_an_agent_needs_no_rating_for_each_call(start):
    play = start(metrics={"solved": SOLVED | {"kind": "mean", "aggregate": "mean"}, "cost": COST})
    for day, unit, variation, is_candidate, rate in better(play):
        for turn in (day, day + 5 * MINUTE):
            play.call(turn, unit, variation, rate)
            for step in range(1, 4 * is_candidate):
                play.expose(turn + step * SECOND, unit, variation)
    assert play.read().next_step == "expand"


@pytest.mark.parametrize(("priced_in_control", "step"), [(1, "expand"), (3, "pause")])
def test_a_cost_per_step_is_required_only_if_control_reports_it(start, priced_in_control, step):
    play = start(metrics={"solved": SOLVED, "cost": TOTAL})
    for day, unit, variation, is_candidate, rate in better(play):
        for number in range(3):
            if number < (1 if is_candidate else priced_in_control):
                play.call(day + number * SECOND, unit, variation, rate, ran={"traceId": "t"})
            else:
                play.expose(day + number * SECOND, unit, variation, traceId="t")
    assert play.read().next_step == step


@pytest.mark.parametrize(("model", "step"), [("semantic_cache", "expand"), ("unpriced", "pause")])
def test_only_cache_hits_may_omit_the_cost(start, model, step):
    play = start(routes={"candidate": {"modelRoute": MODELS["candidate"], "models": [model]}})
    for number, (day, unit, variation, is_candidate, rate) in enumerate(better(play)):
        if is_candidate and number % 3 == 0:
            play.expose(day, unit, variation, modelRoute=model)
            play.send("outcomes", day, unit, variation, event="done", solved=True)
        else:
            play.call(day, unit, variation, rate)
    assert play.read().next_step == step


@pytest.mark.nightly
@pytest.mark.parametrize(("unexposed", "step"), [((8, 8), "expand"), ((1, 0), "expand"), ((0, 5), "pause")])
def test_missing_exposures_matter_only_if_their_share_differs_between_variations(start, unexposed, step):
    play = start(allocation=None)
    for number, (day, unit, variation, is_candidate, rate) in enumerate(better(play, 900)):
        if number % 25 < unexposed[is_candidate]:
            play.send("outcomes", day, unit, variation, event="done", solved=True)
        else:
            play.call(day, unit, variation, rate)
    result = play.read()
    assert result.next_step == step
    assert "outcomes before any exposure" in result.proofs[2].text


@pytest.mark.nightly
@pytest.mark.parametrize(("lost_in_control", "expands"), [(0.03, True), (0, False)])
def test_equal_event_loss_is_tolerated_when_a_single_call_replaces_an_agent(start, lost_in_control, expands):
    latency = metric("ms", "quantile", "each", "decrease", quantile=0.95, margin="20%")
    play, rng = (
        start(metrics={"solved": SOLVED, "latency": latency}, guardrailMetrics=["latency"]),
        np.random.default_rng(1),
    )
    for day, unit, variation, is_candidate, rate in better(play, 3_000):
        lost = 0.03 if is_candidate else lost_in_control
        for step in range(1 if is_candidate else 3):
            if rng.random() >= lost:
                play.expose(day + step * SECOND, unit, variation)
            if rng.random() >= lost:
                values = {"solved": rng.random() < rate, "ms": rng.lognormal(7, 0.35)}
                play.send("outcomes", day + step * SECOND, unit, variation, event="done", **values)
    assert (play.read().next_step == "expand") == expands


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("buying", "amount", "verdict"),
    [((0.2, 0.5), 50, "as_good"), ((0.2, 0.95), 30, "worse"), ((0.5, 0.2), 50, "unfit"), ((0.5, 0.2), 30, "worse")],
)
def test_an_optional_metric_has_the_same_verdict_as_a_mean_and_as_a_ratio(start, buying, amount, verdict):
    value = metric("amount", "mean", "each", "increase", event="order", margin="10%")
    metrics = {
        "solved": SOLVED,
        "mean": value,
        "revenue": value | {"aggregate": "sum", "missing": 0},
        "orders": metric(None, "mean", "count", "increase", event="order"),
        "ratio": {
            "kind": "ratio",
            "numerator": "revenue",
            "denominator": "orders",
            "goal": "increase",
            "margin": "10%",
        },
    }
    play = start(metrics=metrics, guardrailMetrics=["mean", "ratio"])
    for day, unit, variation, is_candidate, rate in better(play, 600):
        play.call(day, unit, variation, rate)
        if play.rng.random() < buying[is_candidate]:
            paid = play.rng.normal(amount if is_candidate else 50, 5)
            play.send("outcomes", day, unit, variation, event="order", amount=paid)
    result = play.read()
    assert row(result, "mean").verdict == row(result, "ratio").verdict == verdict
    assert row(result, "mean").low == pytest.approx(row(result, "ratio").low, rel=0.02)
    assert result.next_step == {"as_good": "expand", "worse": "pause", "unfit": "continue"}[verdict]
    assert "The figures for ratio cover only the units that have a value" in said(result)


@pytest.mark.parametrize("days", [3, 10])
def test_no_verdict_date_is_forecast_once_no_new_accounts_enter_the_test(start, days):
    play = start()
    for day, unit, variation in play.units(0, 1, 40):
        for later in range(days):
            play.call(day + later, unit, variation)
    result = play.read()
    assert (row(result).verdict, row(result).ready_at, result.needed.ready_at) == ("too_few", None, None)


@pytest.mark.nightly
@pytest.mark.parametrize(("gain", "step", "edited_after"), [(-0.4, "roll_back", 0), (0.4, "expand", 10)])
def test_the_same_route_change_in_both_variations_starts_a_new_period(start, gain, step, edited_after):
    play = start()
    play.traffic(0, 3, 300, base=0.5, gain=gain)
    play.traffic(3, 3.1, edited_after, base=0.5, gain=gain, ran={"promptVersion": "p2"})
    play.edit(routes={name: {"modelRoute": model, "promptVersion": "p2"} for name, model in MODELS.items()})
    play.traffic(3.1, 3.3, 20, base=0.5, gain=gain, ran={"promptVersion": "p2"})
    play.expose(3.3, "u1", "control")  # a server without the fix
    result = play.read()
    assert (result.next_step, len(result.periods), sum(result.units.values())) == (step, 2, 320 + edited_after)
    assert calls(result).startswith("100%")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("named", "stated", "step", "text"),
    [
        (False, None, "expand", "unchecked until candidate's settings name what differs"),
        (True, None, "expand", "unchecked in settings.effort/'s, which no exposure"),
        (True, 2, "expand", "100% of candidate's calls ran its route"),
        (True, "1", "pause", "100% ran control's route"),
    ],
)
def test_a_setting_is_verified_from_exposures_or_reported_as_unchecked(start, named, stated, step, text):
    efforts = {"control": 1, "candidate": 2}
    play = start(
        routes={
            name: {"modelRoute": "m", "settings": {"effort/'s": own} if named else {}} for name, own in efforts.items()
        }
    )
    for day, unit, variation, is_candidate, rate in better(play):
        settings = {"effort/'s": stated if is_candidate else 1, "seed": unit}
        play.call(day, unit, variation, rate, ran={"modelRoute": "m", "settings": settings})
    result = play.read()
    assert result.next_step == step
    assert text in calls(result)


def test_open_and_closed_windows_agree_on_drift_in_settings(start):
    play = start(routes={"candidate": {"modelRoute": "gpt-4.1", "settings": {"tools": "v4"}}})
    planned = [None, {"tools": "v4", "seed": "1"}, {"helperModels": "o3"}, {"stepModels": "openai/gpt-4.1, "}]
    for number, settings in enumerate([*planned, {"tools": "v3"}, {"stepModels": "gpt-4.1,o3"}]):
        play.expose(0, str(number), "candidate", settings=settings)
    for day, view in enumerate(["open_units", "facts"]):
        play.call(day, "clock", "control")
        play.work(close=view == "facts")
        assert play.ask(f"FROM {view} SELECT unit_id WHERE 'route_drift' IN flags ORDER BY 1") == [("4",), ("5",)]


@pytest.mark.parametrize("router", [MODELS["control"], "nano"])
def test_a_candidate_fails_if_only_its_router_ran_and_never_its_new_model(start, router):
    play = start(states=[("canary", 0)], routes={"candidate": {"modelRoute": "o3", "models": ["o3", router]}})
    for day, unit, variation, is_candidate, _ in better(play):
        play.call(day, unit, variation, ran={"modelRoute": router} if is_candidate else {})
    result = play.read()
    assert result.next_step == "continue"
    assert "No exposure of candidate shows that o3 ran" in calls(result)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("variations", "seconds", "expands"),
    [
        pytest.param({"control"}, 25, True, id="control's quick failures on a slow clock"),
        pytest.param({"control", "candidate"}, 25, True, id="both"),
        pytest.param({"candidate"}, 25, False, id="the candidate's"),
        pytest.param({"control"}, 600, False, id="an earlier request without an exposure"),
    ],
)
def test_outcomes_just_before_the_first_exposure_hold_only_a_candidate_that_has_more(
    start, variations, seconds, expands
):
    play = start()
    for number, (day, unit, variation, _, rate) in enumerate(better(play, 600)):
        if variation in variations and number % 3 == 0:
            play.send("outcomes", day - seconds * SECOND, unit, variation, event="done", solved=False)
        play.call(day, unit, variation, rate)
    assert (play.read().next_step == "expand") == expands


def test_successes_of_control_just_before_its_exposures_make_no_winner(start):
    play = start(metrics={"solved": SOLVED | {"aggregate": "any"}, "cost": COST})
    for number, (day, unit, variation) in enumerate(play.units(0, 3, 1_000)):
        is_early = variation == "control" and number % 4 == 0
        play.send(
            "outcomes", day + (-25 if is_early else 25) * SECOND, unit, variation, event="done", solved=number % 2 == 0
        )
        play.call(day, unit, variation, 0.1)
    result = play.read()
    assert (result.next_step, row(result).cause) == ("continue", "early_events")


@pytest.mark.nightly
@pytest.mark.parametrize("variations", [{"candidate"}, {"control", "candidate"}], ids=["the candidate's", "both"])
@pytest.mark.parametrize(
    ("topic", "fields"),
    [
        ("guardrails", {"event": "check", "guardrail": "unsafe", "value": True, "severity": "severe"}),
        ("outcomes", {"event": "ai_model_call", "refused": True}),
    ],
    ids=["findings", "refusals"],
)
def test_harm_that_no_metric_reads_is_not_excused_just_before_the_exposure(start, topic, fields, variations):
    play = start()
    for number, (day, unit, variation, _, rate) in enumerate(better(play, 600)):
        if variation in variations and number % 3 == 0:
            play.send(topic, day - 25 * SECOND, unit, variation, **fields)
        play.call(day, unit, variation, rate)
    assert play.read().next_step == ("expand" if "control" in variations else "pause")


def test_a_ramp_gives_the_candidate_no_excess_of_earlier_purchases(start):
    revenue = metric("amount", "mean", "sum", "increase", event="bought", margin="30%")
    play = start(allocation=split(0.1), metrics={"solved": SOLVED, "revenue": revenue}, guardrailMetrics=["revenue"])
    for since, share, earlier_buyers in ((0, 0.1, 0.1), (3, 0.5, 0.5)):
        play.edit(day=since, allocation=split(share))
        for number, (day, unit, variation) in enumerate(play.units(since, since + 3, 1_500, split(share))):
            if play.rng.random() < earlier_buyers:
                play.send("outcomes", day - 120 * MINUTE, unit, None, event="bought", amount=10)
            play.call(day, unit, variation, 0.4 + 0.3 * (variation == "candidate"))
            if number % 2:
                play.send("outcomes", day + 5 * MINUTE, unit, None, event="bought", amount=10)
    assert play.read().next_step == "expand"
