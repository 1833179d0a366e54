"""Traffic that is not alike in both variations, from unit to unit, or from day to day."""

from dataclasses import replace
from datetime import timedelta

import pytest

from contracts.metrics.intervals import SummaryStats
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.show import undecided_words
from sinks.imports import ImportFindings
from tests.support.readout.observations import BETTER, EQUAL, WORSE, in_state, observation, with_metric
from tests.support.readout.releases import COST, MINUTE, MODELS, SOLVED, Play, metric, row, said, status
from tests.support.readout.scenarios import UNSAFE, better, check, guarded


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_checked", "proposal", "text"),
    [
        pytest.param(lambda *_: True, "expand", "", id="always"),
        pytest.param(lambda name, *_: name == "control", "pause", "has come from candidate,", id="never"),
        pytest.param(lambda name, *_: name != "control", "continue", "has come from control,", id="never for control"),
        pytest.param(lambda name, _, odd: name == "control" or odd, "pause", "have a result for unsafe", id="half"),
        pytest.param(lambda name, day, _: name == "control" or day < 4.6, "pause", "candidate since", id="no more"),
    ],
)
def test_a_check_that_also_reports_false_is_required_in_both_variations(tmp_path, is_checked, proposal, text):
    play = guarded(tmp_path, unsafe=UNSAFE)
    for number, (day, unit, variation, rate) in enumerate(better(play)):
        play.call(day, unit, variation, rate)
        if is_checked(variation, day, number % 2):
            check(play, day, unit, variation, is_unsafe=play.rng.random() < 0.04)
    result = play.read()
    assert (result.proposal, row(result, "unsafe").verdict == "unfit") == (proposal, proposal != "expand")
    assert text in said(result)


@pytest.mark.slow
def test_a_guardrail_that_reports_only_harm_may_be_silent(tmp_path):
    play = guarded(tmp_path, unsafe=UNSAFE)
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate)
        if variation == "control" and play.rng.random() < 0.1:
            check(play, day, unit, variation, is_unsafe=True)
    assert row(play.read(), "unsafe").verdict == "better"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("silent", "verdict"), [((3, 5), "unfit"), ((1, 3), "as_good")], ids=["since", "for a while"])
def test_an_event_that_the_candidate_stops_sending_does_not_count_as_a_gain(tmp_path, silent, verdict):
    play = guarded(tmp_path, retried=metric(None, "proportion", "happened", "decrease", event="retry", margin=0.15))
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate)
        if play.rng.random() < 0.4 and (variation == "control" or not silent[0] < day < silent[1]):
            play.send("outcomes", day + MINUTE, unit, variation, event="retry")
    retried = row(play.read(), "retried")
    assert (retried.verdict, retried.value) == (verdict, pytest.approx(0.4, abs=0.05))


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("aggregate", "missing"), [("sum", {}), ("sum", {"missing": 0}), ("each", {})])
def test_calls_without_a_price_do_not_make_the_candidate_cheap(tmp_path, aggregate, missing):
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": COST | {"aggregate": aggregate} | missing})
    for day, unit, variation, rate in better(play, count=1_000):
        play.call(day, unit, variation, rate, cost=0.2)
        play.send(
            "outcomes", day + MINUTE, unit, variation, event="done", **{"cost": 1} if variation == "control" else {}
        )
    result = play.read()
    assert (result.proposal, row(result, "cost").cause) == ("pause", "shortfall")
    assert "50% of candidate's events for cost lack the field, against 0% of control's" in said(result)


@pytest.mark.slow
def test_a_candidate_that_fails_less_than_control_is_expanded(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play):
        if play.rng.random() < (0.15 if variation == "control" else 0.01):
            play.expose(day, unit, variation, failed=True)
        else:
            play.call(day, unit, variation, rate)
    assert play.read().proposal == "expand"


@pytest.mark.slow
def test_a_bot_in_control_neither_hides_failures_nor_causes_a_win(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"aggregate": "each", "window": "1d"}, "cost": COST})
    for day, unit, variation, _ in better(play, count=1_000):
        play.call(day, unit, variation, ran={"failed": bool(variation == "candidate" and play.rng.random() < 0.15)})
    for number in range(1_500):
        play.call(1 + number / 2_000, "script", "control", rate=0, ran={"failed": number % 2 == 0})
    result = play.read()
    assert (status(result, "execution"), row(result).verdict) == ("broken", "open")
    assert "The unit 'script' has" in " ".join([*(proof.text for proof in result.proofs), *result.notes])


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("attributes", [None, ["customer_id"]])
@pytest.mark.parametrize(("gain_of_others", "proposal"), [(0, "continue"), (0.15, "expand")])
def test_one_customer_cannot_cause_a_win(tmp_path, attributes, gain_of_others, proposal):
    play = Play(tmp_path, attributes=attributes)
    for number, (day, unit, variation) in enumerate(play.units(0, 5, 2_500)):
        customer = "acme" if number % 5 == 0 else f"c{number}"
        gain = 0.7 if customer == "acme" else gain_of_others
        play.call(
            day,
            unit,
            variation,
            0.25 + gain * (variation == "candidate"),
            ran={"attributes": {"customer_id": customer}},
        )
    result = play.read()
    assert result.proposal == proposal
    assert ("the result is different" in said(result) and "customer_id 'acme'" in said(result)) == (
        proposal == "continue"
    )


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("attribute", ["tenant", "org_uuid", "accountId"])
def test_two_customers_cannot_cause_a_win(tmp_path, attribute):
    play = Play(tmp_path)
    for number, (day, unit, variation) in enumerate(play.units(0, 5, 1_500)):
        customer = ("acme", "bigco")[number % 5] if number % 5 < 2 else f"c{number % 75}"
        rate = 0.25 + 0.7 * (variation == "candidate" and number % 5 < 2)
        play.call(day, unit, variation, rate, ran={"attributes": {attribute: customer}})
    result = play.read()
    assert (result.proposal, row(result).cause) == ("continue", "dominant")
    assert "' and 1 more have 4" in said(result)


@pytest.mark.slow
def test_a_uniform_gain_is_not_attributed_to_the_largest_customers(tmp_path):
    play = Play(tmp_path)
    for number, (day, unit, variation) in enumerate(play.units(0, 5, 1_800)):
        customer = f"big{number % 9}" if number % 9 < 4 else unit
        rate = float(number // 9 % 25 < (15 if variation == "candidate" else 12))
        play.call(day, unit, variation, rate, ran={"attributes": {"customer_id": customer}})
    assert row(play.read()).verdict == "better"


@pytest.mark.slow
def test_a_small_customer_with_much_of_the_total_cannot_cause_a_win(tmp_path):
    play = Play(tmp_path, primaryMetric="cost", guardrailMetrics=[], metrics={"cost": COST | {"margin": "1%"}})
    for number, (day, unit, variation) in enumerate(play.units(0, 5, 4_000)):
        customer = "acme" if number % 25 == 0 else unit
        cost = 1 if customer != "acme" else 50 if variation == "control" else 1
        play.call(day, unit, variation, cost=cost, ran={"attributes": {"customer_id": customer}})
    assert "The customer_id 'acme' has 66% of control's total" in said(play.read())


@pytest.mark.slow
def test_a_bot_in_the_denominator_of_a_ratio_does_not_hide_harm(tmp_path):
    counts = {name: metric(None, "mean", "count", "decrease", "1d", event=name) for name in ("error", "done")}
    errors = {"kind": "ratio", "numerator": "error", "denominator": "done", "goal": "decrease"}
    play = Play(tmp_path, metrics={"solved": SOLVED, **counts, "errors": errors}, guardrailMetrics=["errors"])
    for day, unit, variation, rate in better(play, count=1_000):
        play.call(day, unit, variation, rate)
        if play.rng.random() < 0.3:
            play.send("outcomes", day, unit, variation, event="error")
    for number in range(1_000):
        play.call(1 + number / 2_000, "script", "candidate")
    result = play.read()
    assert (row(result, "errors").verdict, row(result, "errors").cause) == ("open", "dominant")


@pytest.mark.slow
def test_events_whose_id_equals_their_unit_id_are_not_mistaken_for_duplicates(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 0.02, 50):
        play.call(day, unit, variation, ran={"eventId": unit}, eventId=unit)
    play.expose(1, "later", "control")
    play.work()
    assert play.ask("SELECT count(*), count(solved) FROM comparison_route") == [(51, 50)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("goal", "factor", "is_good"),
    [("decrease", 1, True), ("decrease", 1.3, False), ("increase", 1, True), ("increase", 0.75, False)],
)
def test_routes_that_fall_back_to_each_other_get_a_verdict_on_a_quantile(tmp_path, goal, factor, is_good):
    quantile = 0.95 if goal == "decrease" else 0.05
    play = guarded(tmp_path, speed=metric("ms", "quantile", "max", goal, quantile=quantile, margin="20%"))
    for day, unit, variation, rate in better(play, count=4_000):
        fell_back = bool(play.rng.random() < 0.15)
        route = "candidate" if (variation == "candidate") != fell_back else "control"
        ran = {"fallbackUsed": fell_back, "modelRoute": MODELS[route]}
        play.call(
            day, unit, variation, rate, ran=ran, ms=play.rng.lognormal(7, 0.3) * (factor if route == "candidate" else 1)
        )
    assert (row(play.read(), "speed").verdict == "as_good") == is_good


@pytest.mark.slow
def test_no_verdict_date_is_forecast_if_fallbacks_may_hide_a_loss_beyond_the_margin(tmp_path):
    play = guarded(tmp_path, latency=metric("ms", "quantile", "max", "decrease", quantile=0.95, margin="5%"))
    for day, unit, variation, rate in better(play, count=1_500):
        ran = {"fallbackUsed": True, "modelRoute": "backup"} if play.rng.random() < 0.4 else {}
        play.call(day, unit, variation, rate, ran=ran, ms=play.rng.lognormal(7, 1))
    result = play.read()
    assert (row(result, "latency").cause, row(result, "latency").ready_at) == ("diluted", None)
    assert "the values of other routes may hide a loss" in said(result)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("slower", "verdict"), [(1, "as_good"), (1.4, "open")])
def test_a_quantile_is_judged_by_its_worst_case_if_fallbacks_dilute_it(tmp_path, slower, verdict):
    play = guarded(tmp_path, latency=metric("ms", "quantile", "max", "decrease", quantile=0.95, margin="35%"))
    for day, unit, variation, rate in better(play, count=3_000):
        fell_back = bool(play.rng.random() < 0.3)
        factor = 0.1 if fell_back else slower if variation == "candidate" else 1
        ran = {"fallbackUsed": True, "modelRoute": "backup"} if fell_back else {}
        play.call(day, unit, variation, rate, ran=ran, ms=factor * play.rng.lognormal(7, 0.3))
    assert row(play.read(), "latency").verdict == verdict


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("routes", "answers", "contrast"),
    [
        pytest.param(("openai/gpt-4o", "azure/gpt-4o"), ("gpt-4o", "gpt-4o"), 1, id="two providers"),
        pytest.param(("gpt-4o-2024-08-06", "gpt-4o"), ("gpt-4o-2024-08-06", "gpt-4o-2024-11-20"), 1, id="alias"),
        pytest.param(("gpt-4o", "gpt-4o-2024-11-20"), ("gpt-4o-2024-08-06", "gpt-4o-2024-11-20"), 1, id="snapshot"),
        pytest.param(("gpt-4o", "gpt-4o-2024-11-20"), ("gpt-4o-2024-11-20",) * 2, 0, id="the same snapshot"),
        pytest.param(("gpt-4o", "azure/gpt-4o-2024-11-20"), ("gpt-4o-2024-11-20",) * 2, 1, id="pinned elsewhere"),
        pytest.param(("claude-4", "claude-4@20250514"), ("claude-4-20250514", "claude-4@20250514"), 1, id="Vertex"),
        pytest.param(
            ("us.anthropic.claude-4-20250514-v1:0", "claude-4"), ("claude-4-20250514",) * 2, 1, id="from Bedrock"
        ),
    ],
)
def test_routes_are_told_apart_even_if_the_reported_model_matches_both(tmp_path, routes, answers, contrast):
    names = ("control", "candidate")
    play = Play(tmp_path, routes={name: {"modelRoute": model} for name, model in zip(names, routes, strict=True)})
    for day, unit, variation, rate in better(play, count=100):
        play.call(day, unit, variation, rate, ran={"modelRoute": answers[names.index(variation)]})
    assert row(play.read()).contrast == contrast


@pytest.mark.slow
def test_a_fallback_model_does_not_dilute_a_test_of_prompts(tmp_path):
    play = Play(tmp_path, prompt="p2", routes={"candidate": {"modelRoute": "gpt-4o", "promptVersion": "p2"}})
    for day, unit, variation, rate in better(play):
        fell_back = bool(play.rng.random() < 0.6)
        play.call(
            day,
            unit,
            variation,
            rate,
            ran={"fallbackUsed": fell_back, "modelRoute": "other" if fell_back else "gpt-4o"},
        )
    result = play.read()
    assert (row(result).contrast, result.proposal) == (1, "expand")


@pytest.mark.slow
def test_exposures_that_do_not_say_what_ran_leave_the_route_unchecked(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 5, 2_000, gain=0.2, ran=dict.fromkeys(["modelRoute", "promptVersion", "retrievalProfile"]))
    result = play.read()
    assert (result.proposal, result.proofs[1].status) == ("expand", "not_shown")
    assert result.proofs[1].text == "The route is unchecked, since candidate's exposures do not say what ran."


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("idle", "step"), [((5, 6, 12, 13), "make_default"), (range(3, 9), "keep_control")])
def test_minimum_days_includes_nights_and_weekends_but_not_long_breaks(tmp_path, idle, step):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 14)], minimumDays=14)
    for day in (day for day in range(16) if day not in idle):
        play.traffic(day + 0.35, day + 0.75, 150, gain=0.2)
    assert play.read().next_step == step


def office_hours(play, days):
    for day in (day for day in range(days) if day % 7 < 5):
        play.traffic(day + 0.35, day + 0.75, 100, gain=0.25)


@pytest.mark.slow
def test_weekends_still_count_when_an_uptime_probe_sends_traffic(tmp_path):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 14)], minimumDays=14)
    office_hours(play, 16)
    for hour in range(15 * 24):
        play.call(hour / 24, "probe", "control")
    assert play.read().next_step == "make_default"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("is_reassigned", [False, True])
def test_a_ramp_and_a_rollback_after_a_pause_are_no_new_assignment(tmp_path, is_reassigned):
    """The ramp moves users to the candidate, and the rollback moves others to control."""
    play = Play(tmp_path, states=[("ab", 0), ("offline", 2), ("ab", 3)], allocation=None)
    for day, user, bucket in play.visits(4_000, 0, 5, per_day=0.4):
        share = 0.2 if day < 3 else 0.5 if day < 4 else 0
        position = 1 - bucket if is_reassigned and day >= 3 else bucket
        play.call(day, user, "candidate" if position < share else "control")
    assert ("assigned units anew" in said(play.read())) == is_reassigned


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("offline", "step"), [([], "make_default"), ([("offline", 8), ("ab", 11)], "keep_control")])
def test_days_with_only_returning_users_count_but_outages_do_not(tmp_path, offline, step):
    play = Play(tmp_path, states=[("ab", 0), *offline, ("decision", 14)], minimumDays=14)
    for number, (day, unit, variation, rate) in enumerate(better(play, days=2, count=800)):
        for time in (day, *(range(2, 15) if number < 10 else ())):
            play.call(time + 0.4, unit, variation, rate)
    assert play.read().next_step == step


@pytest.mark.nightly
@pytest.mark.slow
def test_a_test_that_ends_after_a_weekend_waits_until_workers_have_read_that_far(tmp_path):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 14)], minimumDays=14)
    office_hours(play, 14)
    play.now = 14.3
    assert play.read().next_step == "continue"
    play.traffic(14.35, 14.5, 10)
    assert play.read().next_step == "make_default"


@pytest.mark.slow
def test_winners_are_ranked_by_the_time_in_which_both_ran(tmp_path):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 8)])
    play.traffic(0, 4, 1_500, base=0.1, gain=0.85)
    shares = {"control": 0.34, "candidate": 0.33, "third": 0.33}
    play.edit(allocation=shares)
    for day, unit, variation in play.units(4, 8.2, 1_500, shares):
        play.call(day, unit, variation, {"control": 0.1, "candidate": 0.3, "third": 0.55}[variation])
    assert play.read().next_steps == {"candidate": "keep_control", "third": "make_default"}


@pytest.mark.parametrize(("solved", "lead"), [(0.8, "that lead is significant"), (0.701, "that lead may be chance")])
def test_of_two_winners_the_better_one_becomes_the_default(solved, lead):
    states = "  states: [{state: ab, from: 2026-06-08T00:00:00Z}, {state: decision, from: 2026-06-17T00:00:00Z}]\n"
    result = readout(observation({"small": BETTER, "large": {"solved": solved}}, units=100_000, more=states))
    assert result.next_steps == {"small": "keep_control", "large": "make_default"}
    assert explanation.headline(result) == "Make large the default"
    assert lead in explanation.summary(result)


def test_two_candidates_may_both_pass_without_a_gain():
    observed = observation(
        {"small": {}, "large": {}}, units=1_000_000, more="  goal: as_good\n", margins={"solved": 0.03}
    )
    assert readout(observed).next_steps == {"small": "expand", "large": "expand"}


def test_the_forecast_uses_the_variance_of_a_noisy_candidate():
    observed = in_state("ab", BETTER, units=20_000)
    control, candidate = pair = observed.candidates["candidate"].metrics["refunds"].overall
    noisy = replace(
        candidate, summary=SummaryStats(candidate.summary.count, candidate.summary.value, 10 * control.summary.variance)
    )
    refunds = row(readout(with_metric(observed, "refunds", overall=pair._replace(candidate=noisy))), "refunds")
    assert refunds.verdict == "open"
    assert refunds.ready_at > observed.as_of + timedelta(days=14)


def test_the_forecast_is_later_for_an_observed_loss_and_assumes_that_a_significant_loss_lasts():
    def due(refunds, units):
        observed = in_state("ab", BETTER | {"refunds": refunds}, margins={"refunds": 0.01}, units=units)
        return row(readout(observed), "refunds").ready_at - observed.as_of

    assert due(0.109, 10_000) > due(0.103, 10_000) > timedelta(0)
    assert due(0.109, 100_000) > timedelta(days=100)


@pytest.mark.parametrize(
    ("candidate", "findings", "step", "headline"),
    [
        (BETTER, {}, "expand", "Expand candidate"),
        (EQUAL, {}, "keep_control", "The imported test shows no winner"),
        (BETTER, {"unused_columns": ["The column x differs."]}, None, "No recommendation yet"),
        (WORSE, {"unused_columns": ["The column x differs."]}, "roll_back", "Roll back candidate"),
        (WORSE, {"open_questions": ["Is more solved better?"]}, None, "No recommendation yet"),
    ],
)
def test_an_imported_test_counts_as_ended_and_gets_no_verdict_from_guesses(candidate, findings, step, headline):
    result = readout(replace(in_state("ab", candidate), imported=ImportFindings(**findings)))
    assert (result.next_step, explanation.headline(result)) == (step, headline)
    assert (row(result).cause == "guessed") == ("open_questions" in findings)


def test_an_imported_test_says_how_many_units_it_would_have_needed():
    result = readout(replace(in_state("ab", BETTER, units=1_000), imported=ImportFindings()))
    assert {unknown.known for unknown in undecided_words.undecided_metrics(result)} == {"with about 35,000 units"}
