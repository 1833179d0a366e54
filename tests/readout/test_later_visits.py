"""With `minimumWindow`, the later visits of returning users count."""

import pytest

from benchmarks.error_rates.decisions import Visits
from contracts.errors import EvidenceError
from readout.show import undecided_words
from tests.support.readout.releases import COST, MINUTE, Play, at, metric, row, said

pytestmark = pytest.mark.nightly

FIRST_DAY = metric("solved", "proportion", "each", "increase", "1d")
GROWING = {"window": "28d", "minimumWindow": "1d"}
METRICS = {"solved": FIRST_DAY | GROWING, "cost": COST | GROWING}
USERS = 200


def visit_daily(play, days, *, gain=0.13, only=None):
    for day in days:
        for user in range(USERS):
            variation = only or ("control", "candidate")[user % 2]
            play.call(
                day + user / USERS + day * MINUTE / 10, f"u{user}", variation, 0.3 + gain * (variation != "control")
            )


@pytest.mark.slow
def test_counting_later_visits_finds_a_winner_that_still_wins_after_its_rollout(tmp_path):
    play = Play(tmp_path, metrics={"solved": FIRST_DAY, "cost": COST}, minimumDays=7, minimumUnits=100)
    visit_daily(play, range(10))
    before = play.read(close=False)
    assert before.next_step == "continue"
    assert (
        "10% of the requests. To count later visits, write window: 28d, minimumWindow: 1d"
        in undecided_words.remedies(before)[0]
    )

    play.edit(metrics=METRICS)
    visit_daily(play, [10])
    won = play.read(close=False)
    assert (won.next_step, row(won).chosen_later) == ("expand", True)
    [(mean,)] = play.ask("SELECT avg(cost) FROM comparison_route WHERE variation = 'candidate'")
    assert mean == pytest.approx(row(won, "cost").value, abs=1e-4)

    visit_daily(play, range(11, 16), only="candidate")
    after = play.read(close=False)
    assert (after.next_step, row(after).contrast) == ("make_default", 1)
    assert row(after).effect == pytest.approx(row(won).effect, abs=0.002)


@pytest.mark.slow
def test_later_visits_do_not_change_the_final_analysis(tmp_path):
    play = Play(tmp_path, metrics=METRICS, decisionDate=at(4).date().isoformat())
    visit_daily(play, range(3), gain=0)
    running = play.read(close=False)
    assert [unknown.known for unknown in undecided_words.undecided_metrics(running)] == ["as more visits count"]

    visit_daily(play, range(3, 5), gain=0)
    final = row(play.read(close=False))
    visit_daily(play, range(5, 7), gain=0.6)
    assert final.is_final
    assert row(play.read(close=False)).effect == final.effect


@pytest.mark.slow
@pytest.mark.parametrize("deserted", ["candidate", "control"])
def test_a_candidate_does_not_win_by_driving_unhappy_users_away(tmp_path, deserted):
    play = Play(tmp_path, metrics=METRICS)
    for day in range(8):
        for user in range(USERS):
            variation = ("control", "candidate")[user % 2]
            is_happy = user % 4 < 2
            if is_happy or variation != deserted or not day:
                play.call(day + user / USERS, f"u{user}", variation, 0.9 if is_happy else 0.1)
    result = play.read(close=False)
    assert (row(result).verdict, row(result).cause) == ("open", "attrition")
    if deserted == "candidate":
        assert "come back on 50% fewer days" in said(result)
        play.edit(fewerVisits="intended")
        assert "units leave sooner" in said(play.read(close=False))


@pytest.mark.slow
def test_slower_outcomes_are_not_treated_as_missing(tmp_path):
    play = Play(tmp_path, metrics=METRICS)
    for day, unit, bucket in play.visits(600, 0, 5, per_day=0.8):
        is_candidate = bucket < 0.5
        variation = "candidate" if is_candidate else "control"
        play.expose(day, unit, variation)
        if (known := day + (0.5 if is_candidate else MINUTE)) < 5:
            solved = bool(play.rng.random() < 0.3 + 0.2 * is_candidate)
            play.send("outcomes", known, unit, variation, event="done", solved=solved, cost=1 + play.rng.random())
    result = play.read(close=False)
    assert result.next_step == "expand", said(result)


def test_the_simulation_shows_the_bias_that_the_check_of_attrition_removes():
    tests = Visits(leaving=(0, 0.1)).play(20)
    assert tests["each"][:, -1].mean() < 0.5
    assert tests["unchecked"][:, -1].mean() > 1.5


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"aggregate": "max"}, "needs aggregate: mean, each, sum or count"),
        ({"kind": "quantile", "quantile": 0.95}, "cannot be used with quantiles"),
        ({"window": "1d"}, "must be shorter than window"),
        ({"after": "2d"}, "must be longer than after"),
    ],
)
def test_a_minimum_window_is_refused_where_values_so_far_would_mislead(tmp_path, changes, problem):
    with pytest.raises(EvidenceError, match=problem):
        Play(tmp_path, metrics=METRICS | {"cost": METRICS["cost"] | changes})


def test_a_ratio_cannot_have_a_part_with_a_minimum_window(tmp_path):
    ratio = {"kind": "ratio", "numerator": "cost", "denominator": "first_cost", "goal": "decrease"}
    with pytest.raises(EvidenceError, match="has a minimumWindow"):
        Play(tmp_path, metrics=METRICS | {"first_cost": COST, "ratio": ratio})


@pytest.mark.slow
def test_a_fact_window_closes_facts_early_and_leaves_the_readout_alone(tmp_path):
    plays = [Play(tmp_path / "whole", metrics=METRICS), Play(tmp_path / "daily", metrics=METRICS, factWindow="1d")]
    for play in plays:
        visit_daily(play, range(5))
    whole, daily = (play.read(close=False) for play in plays)
    assert (daily.metrics, daily.next_step) == (whole.metrics, whole.next_step)
    assert plays[1].read().metrics == plays[0].read().metrics
    assert [play.ask("SELECT count(*) FROM facts") for play in plays] == [[(0,)], [(4 * USERS,)]]
