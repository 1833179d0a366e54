"""The effect by calendar time and by time since entry: its figures, its sentence, and harm in later visits."""

from dataclasses import replace
from datetime import timedelta

import duckdb
import pyarrow as pa
import pytest

from benchmarks.error_rates.over_time import SERVICES
from contracts.flags import load_contract
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.decide.effect_change import survivor_bias
from readout.decide.readout import readout
from readout.observed import MetricSample, SpanSamples
from readout.show.web.over_time import effect_charts
from readout.show.web.overview import summarize
from readout.show.web.page import page
from tests.support.importing_user import User, tickets
from tests.support.readout.observations import observation, with_metric
from tests.support.readout.releases import COST, MINUTE, Play, at, metric, row, said, split

GROWING = {"window": "28d", "minimumWindow": "1d"}
SOLVED = metric("solved", "mean", "mean", "increase") | GROWING
METRICS = {"solved": SOLVED, "cost": COST}


def effect(result, name="solved"):
    return next(each for each in result.over_time if each.name == name)


def points(result, basis, span="day", name="solved"):
    return [point for point in effect(result, name).points if (point.basis, point.span) == (basis, span)]


def days_of(result, name="solved"):
    return [(point.from_time - at(0)).days for point in points(result, "calendar", name=name)]


def sample(value, units):
    return MetricSample(SummaryStats(units, value, value * (1 - value)), units, units, 1.0)


def span(basis, kind, start, end, candidate, *, control=0.6, units=2_000, presence=(0.5, 0.5)):
    pair = ControlAndCandidate(sample(control, units), sample(candidate, units))
    return SpanSamples(basis, kind, start, end, pair, ControlAndCandidate(*presence))


def winner_with(*spans, **more):
    """Return the readout of a candidate that wins on its primary metric, which has these spans."""
    observed = observation({"candidate": {"solved": 0.68}}, units=100_000, **more)
    return readout(with_metric(observed, "solved", over_time=spans))


def visits(later, **more):
    return span("since_entry", "day", 0, 1, 0.8), span("since_entry", "latest", 1, 21, later, **more)


def weeks(*values, **more):
    starts = range(20_000, 20_000 + 7 * len(values), 7)
    spans = [
        span("calendar", "week", start, start + 7, value, **more) for start, value in zip(starts, values, strict=True)
    ]
    return *spans, replace(spans[0], kind="first"), replace(spans[-1], kind="latest")


@pytest.mark.parametrize(
    ("later", "more", "step"),
    [
        (0.48, {}, "pause"),
        (0.48, {"units": 300}, "continue"),
        (0.48, {"units": 30}, "expand"),
        (0.63, {}, "expand"),
        (0.6, {}, "continue"),
        (0.48, {"presence": (0.4, 0.5)}, "expand"),
        (0.48, {"presence": (0.5, 0.4)}, "expand"),
        (0.2, {"presence": (0.4, 0.5)}, "pause"),
    ],
    ids=["harm", "likely", "chance", "smaller gain", "no gain", "weaker users", "hard cases", "beyond survivors"],
)
def test_harm_in_later_visits_blocks_a_win_unless_survivors_explain_it(later, more, step):
    result = winner_with(*visits(later, **more))
    assert result.next_step == step
    assert [harm.kind for harm in result.harms] == ["later_visits"] * (step == "pause")


@pytest.mark.parametrize(("later", "is_worse"), [(0.53, False), (0.45, True)])
def test_later_visits_are_called_worse_only_if_their_interval_is_below_zero(later, is_worse):
    observed = observation({"candidate": {"solved": 0.82}}, units=100_000)
    result = readout(with_metric(observed, "solved", over_time=visits(later, units=150)))
    assert (points(result, "since_entry", "latest")[0].high < 0) == is_worse
    assert ("Worse on solved" in said(result)) == is_worse


@pytest.mark.parametrize("answer", [{"margins": {"solved": "30%"}}, {"more": "  fewerVisits: intended\n"}])
def test_a_hold_for_later_visits_has_a_way_out(answer):
    assert "wider margin" in said(winner_with(*visits(0.48)))
    assert winner_with(*visits(0.48), **answer).next_step == "expand"


def test_better_later_visits_cause_no_win():
    tie = observation({"candidate": {}})
    result = readout(with_metric(tie, "solved", over_time=visits(0.9)))
    assert result.next_step == readout(tie).next_step != "expand"


def test_the_bias_of_survivors_is_the_example_of_the_manual():
    later = span("since_entry", "latest", 1, 21, 0.6, presence=(0.4, 0.5))
    solved = load_contract(observation({"candidate": {}}).contract, "x")
    assert 0.6 + survivor_bias(later, solved.all_metrics[0]) == pytest.approx(0.75)


@pytest.mark.parametrize(
    ("latest", "step", "figure"),
    [(0.61, "expand", "+1.0 points (−2.0 to +4.0)"), (0.56, "continue", "−4.0 points (−7.1 to −0.9)")],
)
def test_a_faded_effect_is_named_with_its_latest_figure_and_wins_only_if_that_is_a_gain(latest, step, figure):
    result = winner_with(*weeks(0.82, 0.65, latest))
    assert (result.next_step, row(result).verdict) == (step, "better" if step == "expand" else "open")
    assert ("The gain on solved has not lasted" in said(result)) == (step == "continue")
    for text in said(result), summarize(result).reason:
        assert text.count(f"from +22.0 points in the first 7 days to {figure}") == 1


@pytest.mark.parametrize(
    ("margin", "goal", "verdict", "step"),
    [("10%", True, "as_good", "expand"), ("10%", False, "as_good", "continue"), ("5%", True, "open", "continue")],
)
def test_a_faded_gain_is_as_good_within_a_margin_that_covers_its_latest_figure(margin, goal, verdict, step):
    result = winner_with(*weeks(0.82, 0.65, 0.56), margins={"solved": margin}, more="  goal: as_good\n" * goal)
    assert (row(result).verdict, result.next_step) == (verdict, step)
    assert ("set experiment.goal: as_good" in said(result)) == (step == "continue")
    assert ("give solved a margin" in said(result)) == (verdict == "open")


@pytest.mark.parametrize(
    ("spans", "text"),
    [
        (weeks(0.69, 0.65, 0.67), "is steady"),
        (weeks(0.69, 0.65, 0.67, units=10), "was not checked"),
        ((), "was not checked"),
    ],
    ids=["steady", "few units", "no days"],
)
def test_a_winner_says_that_its_effect_is_steady_or_was_not_checked(spans, text):
    result = winner_with(*spans)
    assert f"The effect on solved {text}" in said(result)
    assert effect(result).is_checked == (text == "is steady")


@pytest.mark.parametrize("latest", [0.65, 0.82], ids=["faded", "steady"])
def test_another_candidates_change_does_not_hide_that_of_the_winner(latest):
    observed = observation({"candidate": {"solved": 0.5}, "third": {"solved": 0.7}}, units=100_000)
    for name, spans in ("candidate", weeks(0.6, 0.4)), ("third", weeks(0.82, latest)):
        metrics = observed.candidates[name].metrics
        metrics["solved"] = replace(metrics["solved"], over_time=spans)
    text = said(readout(observed))
    assert "The effect of candidate on solved has changed" in text
    assert ("The effect of third on solved has changed" in text) == (latest == 0.65)


@pytest.mark.parametrize("latest", [0.4, 0.5], ids=["in percent", "in points"])
def test_an_effect_is_steady_if_only_its_base_has_changed(latest):
    first = span("calendar", "first", 20_000, 20_007, 0.8, units=10**6)
    result = winner_with(first, span("calendar", "latest", 20_014, 20_021, latest, control=0.3, units=10**6))
    assert result.over_time[0].change is None


def test_a_chart_draws_each_value_where_its_axis_says():
    result = winner_with(*weeks(0.82, 0.65, 0.56))
    [charts] = effect_charts(result)
    [chart] = charts.charts
    points_at = {round(tick.place): float(tick.text.replace("−", "-")) for tick in charts.ticks}

    def read(place):
        return points_at[0] + place / 100 * (points_at[100] - points_at[0])

    assert [read(bar.estimate) for bar in chart.bars] == pytest.approx([22, 5, -4])
    assert [read(bar.low) for bar in chart.bars] == pytest.approx([100 * p.low for p in result.over_time[0].points[:3]])
    assert all(0 <= bar.high < bar.low <= 100 for bar in chart.bars)
    assert [bar.label for bar in chart.bars] == ["+22.0", "+5.0", "−4.0"]
    assert "82.0% against 60.0%" in chart.bars[0].title
    assert "By calendar week" in page(result)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("title", [title for title in SERVICES if title.startswith("steady")])
def test_a_steady_effect_is_rarely_called_changed_or_held(title):
    rates = SERVICES[title].play(40)
    assert rates.changed <= 0.05
    assert rates.held == 0


SHAPES = {
    "mean": (SOLVED, "avg(solved)", "1"),
    "last": (metric("solved", "proportion", "last", "increase"), "arg_max(solved, time)", "1"),
    "highest": (metric("cost", "mean", "max", "decrease"), "max(cost)", "1"),
    "each": (metric("cost", "mean", "each", "decrease"), "sum(cost)", "count(*)"),
    "capped": (metric("cost", "mean", "sum", "increase", "3d", missing=0, cap=2), "least(sum(cost), 2)", None),
    "per_customer": (metric("cost", "mean", "mean", "decrease", event="billed", unit="customer_id"), "avg(cost)", "1"),
    "ratio": (
        {"kind": "ratio", "numerator": "spent", "denominator": "tasks", "goal": "decrease"},
        "sum(cost)",
        "count(*)",
    ),
    "median": (metric("cost", "quantile", "each", "decrease", quantile=0.5), None, None),
    "refunds": (
        {"table": "refunds.csv", "columns": {"unit": "unit", "time": "time", "value": "cost"}, "kind": "mean"}
        | {"aggregate": "sum", "missing": 0, "window": "3d", "goal": "decrease"},
        "sum(cost)",
        None,
    ),
}
PARTS = {"spent": metric("cost", "mean", "sum", "decrease"), "tasks": metric(None, "mean", "count", "increase")}


@pytest.fixture(scope="module")
def ramped(tmp_path_factory):
    """Give a readout and a database of its events. On day 3, new users' split goes from 25% to 50%; nobody moves."""
    metrics = {name: shape for name, (shape, _, _) in SHAPES.items()}
    play = Play(
        tmp_path_factory.mktemp("lake"),
        metrics=metrics | PARTS,
        primaryMetric="mean",
        guardrailMetrics=[*metrics][1:],
        allocation=None,
    )
    users = [*play.units(0, 3, 900, split(0.25)), *play.units(3, 6.5, 900)]
    calls = sorted(
        (day, unit, variation, entry)
        for entry, unit, variation in users
        for day in [entry, *play.rng.uniform(entry, entry + 5, play.rng.poisson(2)).tolist()]
        if day < 6.5
    )
    events = []
    for day, unit, variation, entry in calls:
        values = {"solved": int(play.rng.random() < 0.3 + day / 15), "cost": round(play.rng.uniform(0.5, 2), 3)}
        play.expose(day, unit, variation, attributes={"customer_id": f"of_{unit}"})
        play.send("outcomes", day + MINUTE, unit, variation, event="done", **values)
        play.send("outcomes", day + MINUTE, f"of_{unit}", None, event="billed", **values)
        events.append({"unit": unit, "variation": variation, "entry": at(entry), "time": at(day + MINUTE), **values})

    with duckdb.connect() as database:
        database.execute("SET TimeZone = 'UTC'")
        database.register("events", pa.Table.from_pylist(events))
        database.sql("SELECT unit, time, cost FROM events").write_csv(str(play.root / "refunds.csv"))
        result = play.read(close=False)
        database.execute("CREATE TABLE weights (variation TEXT, since TIMESTAMPTZ, weight DOUBLE)")
        for period in result.periods:
            for name, units in ("control", period.control_units), ("candidate", period.units):
                database.execute("INSERT INTO weights VALUES (?, ?, ?)", [name, period.from_, period.weight / units])
        yield result, database


WEIGHTED = "events e ASOF JOIN weights w ON e.variation = w.variation AND entry >= w.since"
MEANS = """
    SELECT sum(weight * total) / sum(weight * size), count(*)
    FROM (SELECT e.variation, unit, weight, {total} AS total, {size} AS size FROM {source} WHERE {units} GROUP BY ALL)
    GROUP BY variation ORDER BY variation DESC
"""
MEDIANS = """
    SELECT min(cost) FILTER (share >= 0.5), count(DISTINCT unit)
    FROM (
        SELECT e.variation, unit, cost,
            sum(weight) OVER (PARTITION BY e.variation ORDER BY cost)
                / sum(weight) OVER (PARTITION BY e.variation) AS share
        FROM {source} WHERE {units}
    ) GROUP BY variation ORDER BY variation DESC
"""


def plain_figures(database, name, point):
    """Return each variation's value and units in a span, by a query."""
    _, total, size = SHAPES[name]
    is_total = total and not size
    if point.basis == "calendar":
        since, until = f"'{point.from_time}'::TIMESTAMPTZ", f"'{point.until_time}'::TIMESTAMPTZ"
    else:
        since, until = (f"entry + INTERVAL {days} DAY" for days in (point.from_day, point.until_day))
    until = f"least({until}, '{at(6)}'::TIMESTAMPTZ, entry + INTERVAL {3 if is_total else 90} DAY)"
    units = f"time >= {since} AND time < {until}"
    if is_total:  # units without an event count as 0
        total = total.replace("sum(cost)", f"sum(if({units}, cost, 0))")
        units = f"greatest(entry, {since}) < {until}"
    query = (MEANS if total else MEDIANS).format(total=total, size=size or 1, source=WEIGHTED, units=units)
    return database.sql(query).fetchall()


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("name", SHAPES)
def test_each_figure_equals_a_plain_query(ramped, name):
    result, database = ramped
    assert len(result.periods) == 2
    spans = [point for point in effect(result, name).points if point.basis != "cumulative"]
    assert {point.span for point in spans} == {"day", "first", "latest"}
    assert days_of(result, name)[-1] == 5, "the last day is not complete"

    for point in spans:
        (control, control_units), (candidate, units) = plain_figures(database, name, point)
        assert (point.control_units, point.units) == (control_units, units), point
        tolerance = 0.01 if name == "median" else 1e-6  # the periods' weights are rounded
        assert (point.control_value, point.value) == pytest.approx((control, candidate), abs=tolerance), point
        assert point.effect == pytest.approx(point.value - point.control_value, abs=1e-7)
    assert effect(result, name).change is None
    assert points(result, "cumulative", "all", name)[-1].effect == row(result, name).effect


@pytest.mark.slow
@pytest.mark.nightly
def test_repeating_each_visit_does_not_narrow_an_interval(tmp_path):
    def widths(copies):
        each = metric("cost", "mean", "each", "decrease", "1d")
        play = Play(
            tmp_path / str(copies), metrics={"solved": each, "cost": each | {"kind": "quantile", "quantile": 0.5}}
        )
        for day, unit, variation in play.units(0, 2.2, 700):
            play.expose(day, unit, variation)
            cost = play.rng.uniform(1, 2)
            for copy in range(copies):
                play.send("outcomes", day + copy * MINUTE / 60, unit, variation, event="done", cost=cost)
        result = play.read(close=False)
        return [point.high - point.low for name in METRICS for point in points(result, "calendar", name=name)]

    once = widths(1)
    assert len(once) == 4
    assert widths(5) == pytest.approx(once, rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("aggregate", ["each", "last"])
def test_a_unit_may_have_very_many_events_on_one_day(tmp_path, aggregate):
    play = Play(tmp_path, metrics={"solved": metric("cost", "mean", aggregate, "decrease", "1d")}, guardrailMetrics=[])
    for number in range(80):
        unit, variation = f"u{number}", ("control", "candidate")[number % 2]
        play.expose(0.1, unit, variation)
        for count in range(1 if number else 601):
            play.send("outcomes", 0.1 + count * MINUTE, unit, variation, event="done", cost=1 + count)
    play.expose(1.5, "next day", "control")
    [day] = points(play.read(), "calendar")
    assert day.control_value == pytest.approx({"each": (39 + 601 * 301) / 640, "last": (39 + 601) / 40}[aggregate])


def play_returning(tmp_path, serve, rate, days=8.2, users=500, **fields):
    play = Play(tmp_path, metrics=METRICS, **fields)
    for day, unit, bucket in play.visits(users, 0, days, per_day=1):
        variation = serve(play, day, bucket)
        play.call(day, unit, variation, rate(day) if variation == "candidate" else 0.5)
    return play.read(close=False)


def by_halves(_play, _day, bucket):
    return "candidate" if bucket < 0.5 else "control"


@pytest.mark.slow
def test_returning_users_show_a_reversal_on_the_days_on_which_it_happened(tmp_path):
    result = play_returning(tmp_path, by_halves, lambda day: 0.8 if day < 4 else 0.3)
    assert [point.low > 0 for point in points(result, "calendar")] == [True] * 4 + [False] * 4
    assert points(result, "calendar")[-1].high < 0
    assert effect(result).change.latest.effect == pytest.approx(-0.2, abs=0.06)
    assert "by the time of their first exposure" in (text := page(result))
    assert ("By calendar day" in text, "<figcaption>Solved" in text) == (True, False)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("is_declared", [True, False])
def test_users_whom_a_ramp_moves_do_not_look_like_a_fading_effect(tmp_path, is_declared):
    def serve(play, day, bucket):
        if day > 4.5 and is_declared and play.fields["allocation"] == split(0.3):
            play.edit(allocation=split(0.8), close=False)
        return "candidate" if bucket < (0.8 if day > 4.5 else 0.3) else "control"

    result = play_returning(tmp_path, serve, lambda _: 0.9, allocation=split(0.3))
    assert effect(result).change is None
    assert all(point.effect > 0.25 for point in effect(result).points if point.basis != "cumulative")
    assert days_of(result) == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("later", [0.55, 0.9], ids=["faded", "steady"])
def test_a_ramp_that_moves_users_does_not_hide_an_earlier_change(tmp_path, later):
    def serve(_play, day, bucket):
        return "candidate" if bucket < (0.8 if day > 4.5 else 0.3) else "control"

    result = play_returning(tmp_path, serve, lambda day: 0.9 if day < 2 else later, allocation=split(0.3))
    assert [point.until_time for point in points(result, "calendar", "latest")] == [at(4)]
    assert (effect(result).change is None) == (later == 0.9)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("states", [[("ab", 0)], [("ab", 0), ("offline", 3.5), ("ab", 4.5)]], ids=["stop", "pause"])
def test_the_time_of_a_rollback_does_not_look_like_a_smaller_effect(tmp_path, states):
    def serve(play, day, bucket):
        return "control" if 3.5 <= day < 4.5 else by_halves(play, day, bucket)

    result = play_returning(tmp_path, serve, lambda _: 0.9, states=states)
    assert {0, 1, 2, 5, 6, 7} <= set(days_of(result))
    assert all(point.effect > 0.28 for point in points(result, "calendar"))
    assert effect(result).change is None


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize(("later", "kept", "step"), [(-0.2, 1, "pause"), (0.05, 1, "expand"), (0, 0.5, "expand")])
def test_new_users_do_not_hide_worse_later_visits(tmp_path, later, kept, step):
    """With `kept`, control loses its weaker users, so the same rates look worse in the candidate's later visits."""
    play = Play(tmp_path, metrics=METRICS)
    calls = []
    for entry, unit, variation in play.units(0, 10, 2_000):
        strength = play.rng.random()
        rate, is_candidate = 0.25 + strength / 2, variation == "candidate"
        calls.append((entry, unit, variation, rate + 0.25 * is_candidate))
        if entry < 8 and play.rng.random() < 0.8 and (is_candidate or strength > 1 - kept):
            calls.append((entry + 2, unit, variation, rate + later * is_candidate))
    for call in sorted(calls):
        play.call(*call)
    result = play.read(close=False)
    assert result.next_step == step, said(result)
    assert ("Worse on solved after each user's first day" in said(result)) == (step == "pause")
    assert (points(result, "since_entry", "latest")[0].high < 0) == (later <= 0)


@pytest.mark.slow
@pytest.mark.parametrize(("returns", "risk", "step"), [(4, 0.3, "expand"), (1, 0.7, "pause")], ids=["loyal", "worse"])
def test_more_visits_are_no_harm_although_more_users_complain_at_least_once(tmp_path, returns, risk, step):
    complained = metric("complained", "proportion", "any", "decrease", margin="40%")
    play = Play(tmp_path, metrics={"solved": SOLVED, "complained": complained}, guardrailMetrics=["complained"])
    calls = []
    for entry, unit, variation in play.units(0, 8, 1_600):
        calls.append((entry, unit, variation, 0.3))
        count, later_risk = (returns, risk) if variation == "candidate" else (1, 0.3)
        if entry < 3:
            calls += [(entry + 1.01 + visit / 4, unit, variation, later_risk) for visit in range(count)]
    for day, unit, variation, chance in sorted(calls):
        play.call(day, unit, variation, 0.8 if variation == "candidate" else 0.6, complained=play.rng.random() < chance)
    result = play.read(close=False)
    assert points(result, "since_entry", "latest", "complained")[0].low > 0.3
    assert (result.next_step, "after each user's first day" in said(result)) == (step, step == "pause")


@pytest.mark.slow
@pytest.mark.nightly
def test_a_candidate_whose_users_buy_sooner_and_more_wins_without_a_remark(tmp_path):
    play = Play(
        tmp_path,
        metrics={"solved": metric(None, "proportion", "happened", "increase", "4d", event="bought")},
        guardrailMetrics=[],
    )
    for day, unit, variation in play.units(0, 12, 2_000):
        play.expose(day, unit, variation)
        chance, delay = (0.6, 0.2) if variation == "candidate" else (0.45, 3)
        if play.rng.random() < chance and (bought_at := day + play.rng.uniform(0, delay)) < 12:
            play.send("outcomes", bought_at, unit, variation, event="bought")
    result = play.read(close=False)
    assert (result.next_step, effect(result).change) == ("expand", None)
    assert points(result, "since_entry")[1].high < 0


@pytest.mark.slow
def test_an_imported_test_has_its_last_day(tmp_path):
    user = User(tmp_path)
    rows = tickets(800, solved=lambda n, _: int(n % 10 < 3 or (n % 2 and n < 288)))
    user.imports("x.csv", *rows, metrics=["solved"])
    result = user.readout("x")
    days = points(result, "calendar")
    assert [point.control_units + point.units for point in days] == [288, 288, 224]
    assert days[0].value == 1
    assert "the last day may be incomplete" in page(result)
    assert days[-1].until_time - days[0].from_time == timedelta(days=3)
    assert effect(result).change.latest.effect == days[-1].effect
