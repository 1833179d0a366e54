"""The units' history (CUPED), caps and sums so far, from events to the readout."""

import re

import numpy as np
import pytest

from contracts.flags import load_contract
from contracts.times import to_microseconds
from readout.decide.plan import plan
from readout.observe.comparison import select_population
from readout.observe.rehearsal import rehearse
from readout.show import metric_words, undecided_words
from sinks.committing.contract_store import ContractStore
from sinks.maintenance.forgetting import UnitRemover
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at, metric, row, said
from unit_metrics.cache.store_directory import STORE_VARIABLE
from unit_metrics.tasks.engine import LocalEngine
from unit_metrics.views import read_experiment
from unit_metrics.views.unit_tables import value_rows

pytestmark = pytest.mark.slow

REVENUE = metric("amount", "mean", "sum", "increase", "1d", event="order", missing=0)
USERS = 1_200


def shop(root, **fields):
    return Play(root, day=-30, metrics={"revenue": REVENUE | fields}, primaryMetric="revenue", guardrailMetrics=[])


def users(play, count=USERS):
    """Return each user's ID, variation and usual order."""
    variations = play.rng.choice(["control", "candidate"], count).tolist()
    return [*zip(map("u{}".format, range(count)), variations, play.rng.lognormal(3, 0.9, count).tolist(), strict=True)]


def order(play, day, unit, amount, variation=None, **fields):
    play.send(
        "outcomes", day, unit, variation, event="order", amount=round(amount * play.rng.uniform(0.9, 1.1), 2), **fields
    )


def run_test(play, people, lift=1.1):
    for number, (unit, variation, habit) in enumerate(people):
        day = 4 * number / len(people)
        play.expose(day, unit, variation)
        order(play, day + MINUTE, unit, habit * (lift if variation == "candidate" else 1))
    play.expose(6, "last", "control")
    play.expose(6, "other last", "candidate")


def width(result, name="revenue"):
    return row(result, name).high - row(result, name).low


def add_flag(play, key):
    """Let the lake accept the events of another flag with the same variations."""
    own = play.contract()
    text = own.text.replace('"route"', f'"{key}"').replace('"first"', f'"{key}_test"')
    play.lab.contracts = (own, load_contract(text, f"{key}.yaml"))
    ContractStore(play.storage).backdate(play.lab.contracts[1], to_microseconds(at(-30)), "here")


def exported(play):
    """Return the rows of `unit_metrics`."""

    def read(reader, history):
        population = select_population(reader, history, "ab", "control", with_ids=True)
        tables = value_rows(population, "candidate", dict.fromkeys(history.contract.all_metrics, ()))
        return [each for table in tables for each in table.to_pylist()]

    return read_experiment(play.root, "route", read)


def test_the_history_narrows_the_interval_and_an_analyst_can_reproduce_the_change(tmp_path):
    play = shop(tmp_path)
    people = users(play)
    for unit, _, habit in people[100:]:
        order(play, -3, unit, habit)
    run_test(play, people)
    adjusted = play.read()

    rows = exported(play)
    value, is_candidate = (np.array([each[name] for each in rows]) for name in ("value", "variation"))
    history = np.array([each["history"] for each in rows], float)
    design = np.c_[np.ones(len(rows)), is_candidate == "candidate", np.nan_to_num(history), np.isnan(history)]
    assert row(adjusted, "revenue").effect == pytest.approx(np.linalg.lstsq(design, value)[0][1], rel=1e-3)
    assert "narrows the interval of revenue" in " ".join(metric_words.method_notes(adjusted))
    [note] = metric_words.method_notes(adjusted)
    in_table = row(adjusted, "revenue").value / row(adjusted, "revenue").control_value - 1
    assert f"the values alone give {in_table:+.0%} for revenue" in note

    play.edit(metrics={"revenue": REVENUE | {"cuped": False}})
    plain = play.read()
    assert (row(adjusted, "revenue").verdict, row(plain, "revenue").verdict) == ("better", "open")
    assert row(adjusted, "revenue").value == row(plain, "revenue").value
    assert width(adjusted) / width(plain) == pytest.approx(row(adjusted, "revenue").cuped_width, abs=0.03)
    assert row(plain, "revenue").cuped_width is None


def test_the_history_has_each_event_once_under_any_flag_and_only_its_own_days(tmp_path):
    play = Play(
        tmp_path,
        day=-30,
        states=[("canary", -2), ("ab", 0)],
        metrics={"revenue": REVENUE, "cost": metric("estimatedCost", "mean", "sum", "decrease", event="ai_model_call")},
        primaryMetric="revenue",
    )
    add_flag(play, "search")

    def paid(day, amount, flag=None, **fields):
        named = {"flagKey": flag} if flag else {}
        play.send("outcomes", day, "ada", flag and "control", event="order", amount=amount, **named, **fields)

    paid(-17, 1_000)  # too old
    paid(-9, 1, "route", eventId="a")
    paid(-9, 1, "search", eventId="a under search")
    paid(-8, 2, "search", eventId="b")
    paid(-7, 4, eventId="c")
    paid(-7 + MINUTE, 4, eventId="c")
    paid(-6, 500, eventId="d")
    paid(-6, 8, eventId="d", **{"evidence.version": 1})
    play.date_last("outcomes", -5)
    for flag, name in ((None, "c"), ("search", "b")):  # refunds during the test
        paid(-7 if flag is None else -8, 0, flag, eventId=name, **{"evidence.version": 1})
        play.date_last("outcomes", 2)
    paid(-1, 2_000)  # in the canary
    play.send("outcomes", -5, "ada", None, event="ai_unassigned_request", eventId="r", estimatedCost=0.25)
    for unit, variation in (("ada", "control"), ("bob", "candidate")):
        play.expose(1, unit, variation)
        play.send("outcomes", 1 + MINUTE, unit, variation, event="ai_model_call", estimatedCost=1)
        order(play, 1 + MINUTE, unit, 5)
        play.expose(4, unit, variation)
    play.work()

    histories = {(each["unit_id"], each["metric"]): each["history"] for each in exported(play)}
    assert histories == {("ada", "revenue"): 15, ("ada", "cost"): 0.25, ("bob", "revenue"): None, ("bob", "cost"): None}


@pytest.mark.nightly
@pytest.mark.parametrize("is_alike", [True, False])
@pytest.mark.parametrize("day", [-3, 2])
def test_a_flag_with_the_same_split_is_named_and_its_history_is_not_used(tmp_path, monkeypatch, day, is_alike):
    monkeypatch.setattr("unit_metrics.history.assignments._SAMPLED_ROWS", 1_000)
    play = shop(tmp_path)
    add_flag(play, "search")
    people = users(play)
    for unit, variation, habit in people:
        other = variation if is_alike else str(play.rng.choice(["control", "candidate"]))
        play.expose(day, unit, other, flagKey="search")
        order(play, -3, unit, habit)
    run_test(play, people)

    result = play.read()
    assert ("under search before the release" in said(result)) == (is_alike and day < 0)
    assert ("splits its units like search" in said(result)) == (is_alike and day > 0)
    assert (row(result, "revenue").cuped_width is None) == (is_alike and day < 0)


def test_a_lead_that_the_candidates_users_had_before_is_no_win_until_the_question_is_answered(tmp_path):
    play = shop(tmp_path)
    people = [
        (unit, variation, habit * (1.7 if variation == "candidate" else 1)) for unit, variation, habit in users(play)
    ]
    for unit, _, habit in people:
        order(play, -3, unit, habit)
    run_test(play, people, lift=1)

    result = play.read()
    assert (row(result, "revenue").verdict, row(result, "revenue").cause) == ("open", "history")
    assert row(result, "revenue").relative > 0.4
    assert "add cuped: false to the metric revenue" in said(result)

    play.edit(metrics={"revenue": REVENUE | {"cuped": False}})
    assert row(play.read(), "revenue").verdict == "better"


@pytest.mark.nightly
@pytest.mark.parametrize("price", [1, 1.2])
def test_a_history_that_explains_harm_is_doubted_until_the_start_of_the_test_is_declared(tmp_path, price):
    spend = REVENUE | {"goal": "decrease", "margin": "10%"}
    play = Play(tmp_path, day=-30, states=None, metrics={"solved": SOLVED, "spend": spend}, guardrailMetrics=["spend"])
    for number, habit in enumerate(play.rng.lognormal(3, 0.9, USERS // 2).tolist()):
        for variation, rate, amount in (("control", 0.6, habit), ("candidate", 0.8, habit * price)):
            unit, day = f"{variation} {number}", 8 * number / USERS
            order(play, -3, unit, amount)
            play.call(day, unit, variation, rate)
            order(play, day + MINUTE, unit, amount)
    play.call(6, "last", "control")
    play.call(6, "other last", "candidate")

    result = play.read()
    is_asked = "If not, set states: [{state: ab, from: 2026-06-08T00:00:00Z}] in the experiment." in said(result)
    assert (result.proposal, is_asked) == (("expand", False) if price == 1 else ("continue", True))

    play.edit(states=[("ab", 0)])
    assert play.read().proposal == "expand"


def test_a_ratio_gains_from_the_histories_of_its_parts(tmp_path):
    orders = metric(None, "mean", "count", "increase", "1d", event="order")
    basket = {"kind": "ratio", "numerator": "revenue", "denominator": "orders", "goal": "increase"}
    metrics = {"revenue": REVENUE, "orders": orders, "basket": basket}
    play = Play(tmp_path, day=-30, metrics=metrics, primaryMetric="basket", guardrailMetrics=[])
    people = users(play)
    for unit, _, habit in people:
        order(play, -3, unit, habit)
    run_test(play, people)
    basket = row(play.read(), "basket")
    assert (basket.verdict, basket.relative) == ("better", pytest.approx(0.1, abs=0.02))


def test_one_order_is_named_with_its_time_and_a_cap_limits_it(tmp_path):
    play = shop(tmp_path)
    people = [(unit, variation, 20) for unit, variation, _ in users(play)]
    buyer = next(unit for unit, variation, _ in people if variation == "candidate")
    play.send("outcomes", 0.5, buyer, None, event="order", amount=20_000)
    run_test(play, people, lift=0.92)

    result = play.read()
    assert row(result, "revenue").verdict == "open"
    assert f"The unit '{buyer}' has 6" in said(result)
    assert f"most of it at {at(0.5).day} {at(0.5):%B %H:%M} UTC" in said(result)
    assert "revenue (−8%)" in said(result)

    play.edit(metrics={"revenue": REVENUE | {"cap": 30}})
    capped = row(play.read(), "revenue")
    assert (capped.verdict, capped.cap, capped.control_capped_units, capped.capped_units) == ("worse", 30, 0, 1)
    assert capped.uncapped_relative == pytest.approx(row(result, "revenue").relative)
    assert capped.chosen_later


@pytest.mark.parametrize(("loses_large_orders", "verdict"), [(True, "worse"), (False, "as_good")])
def test_harm_above_the_cap_is_still_worse(tmp_path, loses_large_orders, verdict):
    play = shop(tmp_path, cap=25, margin="10%")
    largest = {"control": 200, "candidate": 30 if loses_large_orders else 200}
    people = [
        (unit, name, largest[name] if number % 4 == 0 else 20) for number, (unit, name, _) in enumerate(users(play))
    ]
    run_test(play, people, lift=1)
    assert row(play.read(), "revenue").verdict == verdict


def test_a_percentile_leaves_out_zeros(tmp_path):
    play = shop(tmp_path, cap="p50")
    for number, (unit, variation, _) in enumerate(users(play)):
        play.expose(number / USERS, unit, variation)
        if number % 100 == 0:
            play.send("outcomes", number / USERS + MINUTE, unit, None, event="order", amount=1 + number // 100)
    run_test(play, [])
    assert row(play.read(), "revenue").cap == 6.5


@pytest.mark.parametrize("paused_days", [0, 2])
def test_a_sum_so_far_has_a_verdict_and_allows_for_pauses(tmp_path, paused_days):
    play = shop(tmp_path, window="28d", minimumWindow="1d")
    if paused_days:
        play.edit(day=-29, states=[("ab", 0), ("offline", 2), ("ab", 2 + paused_days)])
    people = users(play, 400)
    for day in range(7):
        for number, (unit, variation, _) in enumerate(people):
            variation = "control" if 2 <= day < 2 + paused_days else variation  # noqa: PLW2901
            play.expose(day + number / 2_000, unit, variation)
            order(play, day + number / 2_000 + MINUTE, unit, 12 if variation == "candidate" else 10)

    result = play.read()
    revenue = row(result, "revenue")
    assert (revenue.verdict, revenue.control_value) == ("better", pytest.approx(10 * (7 - paused_days), rel=0.02))
    assert revenue.contrast == pytest.approx(1 - paused_days / 6.1, abs=0.07)
    assert "so far, 22% of 28 days" in metric_words.notes(result, revenue)


def test_each_undecided_metric_has_a_forecast_and_a_wider_margin_is_never_later(tmp_path):
    margins = range(6, 30, 2)
    costs = {f"cost_{margin}": COST | {"margin": f"{margin}%"} for margin in margins}
    solved = metric("solved", "mean", "mean", "increase", "28d", minimumWindow="1h")
    play = Play(tmp_path, metrics={"solved": solved, **costs}, guardrailMetrics=[*costs])
    for day, unit, variation in play.units(0, 10, 1_000):
        is_candidate = variation == "candidate"
        play.call(day, unit, variation, 0.6 + 0.03 * is_candidate, play.rng.lognormal(0.05 * is_candidate, 0.7))

    result = play.read()
    dates = [each.ready_at for each in result.metrics if each.name in costs and each.verdict == "open"]
    assert 2 < len(dates) < len(margins)
    assert dates == sorted(dates, reverse=True)
    first, *others = undecided_words.forecasts(result)
    assert re.match(r"Solved needs about [\d,]+ more users, or \d+ days, to confirm a change of", first)
    assert len(others) == len(dates)


@pytest.mark.parametrize(("written", "is_told"), [(-1, False), (1, True)])
def test_a_back_dated_test_is_told_once_that_it_has_no_final_analysis(tmp_path, written, is_told):
    play = Play(tmp_path, day=written, decisionDate=at(9).date().isoformat())
    play.traffic(0, 2, 200)
    assert said(play.read()).count("has no final analysis") == is_told


def test_a_test_is_planned_from_controls_traffic_with_its_history_and_an_even_split(tmp_path):
    def planned(name, **fields):
        play = shop(tmp_path / name, **fields)
        play.edit(day=-29, states=[("canary", 1)], allocation={"control": 0.95, "candidate": 0.05})
        people = users(play, 700)
        for week in (-14, -7):
            for number, (unit, _, habit) in enumerate(people):
                play.expose(week + number / 100, unit, "control")
                order(play, week + number / 100 + MINUTE, unit, habit)
        play.work()
        return plan(play.contract(), rehearse(play.root, play.contract(), LocalEngine))

    with_history, plain = planned("history"), planned("plain", cuped=False)
    assert plain.shares == {"control": 0.5, "candidate": 0.5}
    assert plain.units_a_day == pytest.approx(100, rel=0.05)
    assert plain.metrics[0].control == pytest.approx(30, rel=0.15)
    assert with_history.metrics[0].units < plain.metrics[0].units / 3


def test_a_repeated_readout_reads_the_history_once_until_a_record_comes_or_goes(tmp_path, monkeypatch):
    monkeypatch.setenv(STORE_VARIABLE, str(tmp_path / "store"))
    play = shop(tmp_path)
    play.send("outcomes", -3, "ada", None, event="order", amount=3)

    def history_after(day):
        play.expose(day, "ada", "control")
        play.work()

        def read(reader, history):
            return (
                select_population(reader, history, "ab", "control", with_ids=False)
                .context.histories["revenue"]
                .values.sum()
            )

        return read_experiment(play.root, "route", read, is_repeated=True)

    assert history_after(1) == 3
    with monkeypatch.context() as patched:
        patched.setattr("unit_metrics.history.period._reader_of", lambda *_: pytest.fail("it is read again"))
        assert history_after(2) == 3
    play.send("outcomes", -2, "ada", None, event="order", amount=4)
    assert history_after(3) == 7
    play.send("outcomes", -1, "bob", None, event="order", amount=5)
    assert history_after(4) == 12
    UnitRemover(play.storage, ["bob"], clock=play.lab.clock, new_id=play.lab.new_id).forget(0)
    assert history_after(5) == 7


@pytest.mark.parametrize("has_flag_file", [True, False])
def test_an_earlier_feature_that_only_the_candidates_users_had_keeps_the_comparison_plain(tmp_path, has_flag_file):
    play = shop(tmp_path)
    if has_flag_file:
        add_flag(play, "search")
    people = users(play, 400)
    for unit, variation, habit in people:
        if variation == "candidate":
            play.expose(-3, unit, variation, flagKey="search")
        order(play, -3, unit, habit)
    run_test(play, people)
    result = play.read()
    assert row(result, "revenue").cuped_width is None
    assert "under search before the release" in said(result)


def test_a_lost_file_of_another_flag_stops_no_readout(tmp_path):
    play = shop(tmp_path)
    add_flag(play, "search")
    play.expose(-3, "ada", "control", flagKey="search")
    play.traffic(0, 4, 100)
    play.work()
    [file] = tmp_path.glob(f"tables/events/dt={at(-3).date()}/*")
    file.unlink()
    assert "history and other flags are not used" in said(play.read())


@pytest.mark.nightly(except_for=["None-None"])
@pytest.mark.parametrize("variation", [None, "control"])
@pytest.mark.parametrize("refund_day", [None, -3, 2])
def test_the_history_follows_an_operators_correction_unless_the_service_has_versions(tmp_path, variation, refund_day):
    """The orders of a day were in cents. During the test, the service may have refunded one, dated then or now."""
    play = shop(tmp_path)
    people = users(play, 400)
    for number, (unit, _, habit) in enumerate(people):
        is_in_cents, is_refunded = number % 2, refund_day is not None and number == 1
        order(play, -3, unit, habit * (100 if is_in_cents else 1), variation, eventId=unit)
        if is_refunded:
            order(play, refund_day, unit, 0, variation, eventId=unit, **{"evidence.version": 1})
            play.date_last("outcomes", 2)
        if is_in_cents:
            marks = {"evidence.version": is_refunded + 0.001, "evidence.corrected": 1}
            order(play, -3, unit, habit, variation, eventId=unit, **marks)
            play.date_last("outcomes", 3)
    run_test(play, people)
    assert ((row(play.read(), "revenue").cuped_width or 1) < 0.3) == (refund_day is None)
