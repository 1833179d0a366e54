"""A readout covers a whole release: ramps, rollbacks, restarts, corrected flag files and units that return."""

import pytest
from rich.console import Console

from contracts.errors import UnknownExperiment
from readout.decide.explain import explanation
from readout.observe.lake import observe
from readout.show.terminal import render_readout
from tests.support.readout.releases import COST, MODELS, SOLVED, Play, at, metric, row, said, split, status

BY_USER = {"solved": metric("solved", "mean", "mean", "increase", "3d"), "cost": COST | {"window": "3d"}}


@pytest.mark.slow
def test_a_ramp_during_a_rising_base_rate_does_not_create_a_false_winner(tmp_path):
    play = Play(tmp_path, allocation=None)
    for since, share, base in (0, 0.05, 0.4), (3, 0.3, 0.6), (6, 0.8, 0.8):
        play.traffic(since, since + 3, 1_500, split(share), base=base)
    result = play.read()
    assert (result.proposal, len(result.periods)) == ("continue", 3)
    assert row(result).effect == pytest.approx(0, abs=0.04)
    assert "unchecked" in result.proofs[0].text


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("share", "step"), [(0.8, "expand"), (1, "make_default")])
def test_the_result_is_unchanged_after_expanding_as_advised(tmp_path, share, step):
    play = Play(tmp_path)
    play.traffic(0, 4, 2_000, gain=0.15)
    assert play.read().next_step == "expand"
    play.edit(allocation=split(share))
    play.traffic(4, 6, 600, split(share), gain=0.15)
    result = play.read()
    assert (result.next_step, result.grade) == (step, "clean")
    assert [each.text for each in result.timeline.milestones] == [
        "Changed allocation (control 20%, candidate 80%)" if share < 1 else "Changed allocation (candidate 100%)"
    ]


@pytest.mark.slow
def test_the_period_of_a_short_rollback_is_left_out_of_the_comparison(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 3, 1_500)
    play.traffic(3, 3.2, 100, {"control": 1}, base=0)
    play.traffic(3.2, 6, 1_500)
    result = play.read()
    assert [bool(period.weight) for period in result.periods] == [True, False, True]
    assert (result.proposal, result.grade) == ("continue", "clean")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("days", "assignment"), [(0.3, "shown"), (1.5, "broken")])
def test_a_lasting_undeclared_split_breaks_the_assignment_proof(tmp_path, days, assignment):
    play = Play(tmp_path)
    play.traffic(0, 6, 3_000, gain=0.15)
    play.traffic(6, 6 + days, 300, split(0.85), gain=0.15)
    result = play.read()
    assert [period.is_declared for period in result.periods] == [True, False]
    assert status(result, "assignment") == assignment


@pytest.mark.slow
def test_changing_the_flag_service_hours_after_the_file_is_not_a_sample_ratio_mismatch(tmp_path):
    play = Play(tmp_path, states=[("canary", 0)], allocation=split(0.1))
    play.traffic(0, 1, 400, split(0.1))
    play.edit(states=[("canary", 0), ("ab", 1)], allocation=split(0.5))
    play.traffic(1, 1.5, 400, split(0.1))
    play.traffic(1.5, 2, 400)
    assert status(play.read(), "assignment") == "shown"


@pytest.mark.slow
def test_a_flag_file_that_is_edited_days_later_can_still_declare_the_split(tmp_path):
    play = Play(tmp_path, states=[("internal", 0)], allocation=split(1))
    play.traffic(0, 2, 1_000, split(0.2))
    play.edit(states=[("canary", 0)], allocation=split(0.05))
    play.traffic(2, 3, 500, split(0.2))
    play.edit(states=[("ab", 0)], allocation=split(0.2))
    play.traffic(3, 4, 500, split(0.2))
    assert status(play.read(), "assignment") == "shown"


@pytest.mark.slow
def test_a_split_can_be_declared_afterwards_even_if_a_rollback_came_in_between(tmp_path):
    play = Play(tmp_path, allocation=split(0.2))
    play.traffic(0, 2, 600, split(0.2))
    play.traffic(2, 3, 400)
    play.edit(allocation=split(0))
    play.traffic(3, 4, 300, split(0))
    play.edit(allocation=split(0.5))
    play.traffic(4, 5, 400)
    assert [period.is_declared for period in play.read().periods] == [True, True, None, True]


def test_a_candidate_without_any_exposure_is_a_sample_ratio_mismatch(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 1, 300, {"control": 1})
    assert "Sample ratio mismatch: candidate got 0%" in said(play.read())


@pytest.mark.nightly
@pytest.mark.slow
def test_each_state_compares_its_own_units(tmp_path):
    play = Play(tmp_path, states=[("internal", 0), ("canary", 1), ("ab", 3), ("decision", 6), ("cleanup", 7)])
    seen = []
    for since, until, count, share in (
        (0, 1, 50, 1),
        (1, 3, 1_500, 0.1),
        (3, 6, 2_000, 0.5),
        (6, 7, 300, 0.5),
        (7, 9, 400, 1),
    ):
        play.traffic(since, until - 0.01, count, split(share), gain=0.15)
        result = play.read()
        seen.append((result.state, result.next_step, result.proposal, sum(result.units.values())))
    assert seen == [
        ("internal", "start_canary", None, 50),
        ("canary", "start_test", None, 1_500),
        ("ab", "expand", "expand", 2_000),
        ("decision", "make_default", "expand", 2_000),
        ("cleanup", "remove_route", None, 2_000),
    ]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("routes", "winner"),
    [({"control": None}, "candidate"), ({"control": {"modelRoute": MODELS["candidate"]}}, "control")],
    ids=["control is removed", "control gets the winner's route"],
)
def test_the_result_survives_a_cleanup_of_the_flag_file(tmp_path, routes, winner):
    play = Play(tmp_path, states=[("ab", 0), ("cleanup", 3)])
    play.traffic(0, 3, 1_500, gain=0.2)
    play.edit(routes=routes, allocation={winner: 1})
    play.traffic(3, 5, 300, {winner: 1}, ran={"modelRoute": MODELS["candidate"]})
    result = play.read()
    assert (row(result).verdict, sum(result.units.values())) == ("better", 1_500)
    assert result.next_step == "remove_route"


def test_a_harmful_canary_is_stopped_before_any_window_has_ended(tmp_path):
    play = Play(tmp_path, states=[("canary", 0)], metrics=BY_USER)
    play.traffic(0, 1, 2_000, split(0.1), cost=3)
    result = play.read()
    assert (result.proposal, row(result, "cost").verdict) == ("pause", "worse")


@pytest.mark.slow
@pytest.mark.parametrize("goal", ["increase", "decrease"])
def test_a_canary_shows_harm_in_events_with_a_long_window(tmp_path, goal):
    marked = metric(None, "proportion", "happened", goal, "7d", event="marked")
    play = Play(
        tmp_path, states=[("canary", 0)], metrics={"marked": marked}, primaryMetric="marked", guardrailMetrics=[]
    )
    for day, unit, variation in play.units(0, 3, 1_000, split(0.2)):
        play.call(day, unit, variation)
        if play.rng.random() < (0.6 if (variation == "control") == (goal == "increase") else 0.1):
            play.send("outcomes", day + 0.01, unit, variation, event="marked")
    assert play.read().proposal == "roll_back"


@pytest.mark.nightly
@pytest.mark.slow
def test_editing_past_states_applies_retroactively_and_the_readout_reports_the_edit(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 2, 800, gain=0.2)
    play.traffic(2, 2.5, 400, gain=-0.6, cost=20)
    play.traffic(2.5, 5, 800, gain=0.2)
    assert play.read().proposal == "pause"
    play.edit(states=[("ab", 0), ("offline", 2), ("ab", 2.5)])
    result = play.read()
    assert (result.proposal, sum(result.units.values())) == ("expand", 1_600)
    assert "offline from 10 June 00:00 to 10 June 12:00 UTC" in said(result)
    assert "was edited retroactively" in said(result)


@pytest.mark.slow
def test_a_newer_flag_file_is_used_before_a_worker_has_read_it(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 2, 1_500, gain=0.2, cost=1.3)
    assert play.read().proposal == "pause"
    newer = play.contract(metrics={"solved": SOLVED, "cost": COST | {"margin": "50%"}})
    assert play.read(newer=newer).proposal == "expand"


@pytest.mark.slow
def test_changing_a_route_restarts_only_the_comparison_of_that_variation(tmp_path):
    three = {"control": 0.34, "candidate": 0.33, "third": 0.33}
    play = Play(tmp_path, allocation=three)
    play.traffic(0, 3, 1_500, three, gain=-0.3)
    play.edit(prompt="p2")
    play.traffic(3, 6, 1_500, three, gain=0.2)
    result = play.read()
    assert row(result).verdict == "better"
    assert row(result, variation="third").units > 1.8 * row(result).units
    assert "The comparison of candidate restarted" in said(result)


@pytest.mark.slow
def test_a_route_that_the_file_announces_early_counts_from_its_first_call(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 1, 300, gain=-0.3)
    play.edit(prompt="p2")
    play.traffic(1, 2, 300, gain=-0.3, ran={"promptVersion": "p1"})
    play.traffic(2, 4, 600)
    assert play.read().units["candidate"] == pytest.approx(300, abs=30)


@pytest.mark.slow
def test_a_candidate_that_runs_an_undeclared_route_is_not_expanded(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 4, 1_600, gain=0.2)
    for day, unit, variation in play.units(4, 5, 200):
        play.call(day, unit, variation, ran={"promptVersion": "p2"} if variation == "candidate" else {})
    result = play.read()
    assert (result.proposal, status(result, "execution")) == ("continue", "not_shown")


@pytest.mark.slow
def test_harm_is_still_reported_after_a_rollback_that_interrupts_every_window(tmp_path):
    play = Play(tmp_path, metrics=BY_USER)
    for day, user, bucket in play.visits(600, 0, 10, 0.5):
        is_candidate = bucket < 0.5 and day < 2
        play.call(day, user, "candidate" if is_candidate else "control", 0.1 if is_candidate else 0.7)
    result = play.read()
    assert (result.proposal, [harm.metric for harm in result.harms]) == ("pause", ["solved"])


@pytest.mark.slow
def test_correcting_the_name_of_a_route_restarts_nothing(tmp_path):
    play = Play(tmp_path, prompt="typo")
    play.traffic(0, 3, 1_500, gain=0.2, ran={"promptVersion": "p1"})
    assert status(play.read(), "execution") == "not_shown"
    play.edit(prompt="p1")
    assert play.read().proposal == "expand"


@pytest.mark.nightly
@pytest.mark.slow
def test_an_earlier_experiment_stays_readable(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 3, 1_500, gain=0.2)
    play.edit(key="second", states=[("ab", 3)])
    play.traffic(3, 6, 1_000, gain=-0.2)
    first, second = play.read(experiment="first"), play.read()
    assert (first.next_step, sum(first.units.values())) == ("make_default", 1_500)
    assert (second.next_step, sum(second.units.values())) == ("roll_back", 1_000)
    assert [each.key for each in second.experiments] == ["first", "second"]
    with pytest.raises(UnknownExperiment, match="route has no experiment third; it has: first, second"):
        play.read(experiment="third")


@pytest.mark.slow
def test_returning_users_enter_the_test_without_bias_after_a_canary(tmp_path):
    """Daily users solve more. Users who switch open a new window at once, while control's windows are still open."""
    play = Play(tmp_path, states=[("canary", 0), ("ab", 1)], metrics=BY_USER)
    for users, per_day, rate in (500, 1.5, 0.8), (3_000, 0.05, 0.3):
        for day, user, bucket in play.visits(users, 0, 5.5, per_day):
            play.call(day, user, "candidate" if bucket < (0.05 if day < 1 else 0.5) else "control", rate)
    result = play.read()
    assert (result.proposal, status(result, "assignment")) == ("continue", "shown")
    assert row(result).effect == pytest.approx(0, abs=0.06)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("later", [0.8, 0])
def test_a_ramp_or_a_rollback_does_not_cut_windows_short(tmp_path, later):
    calls = metric(None, "mean", "count", "increase", "3d")
    play = Play(tmp_path, allocation=None, metrics={"calls": calls}, primaryMetric="calls", guardrailMetrics=[])
    for day, user, bucket in play.visits(1_500, 0, 8, 0.4):
        variation = "candidate" if bucket < (0.3 if day < 4 else later) else "control"
        if later or day < 4 or bucket >= 0.3:  # after the rollback, the candidate's users get no answers at all
            play.call(day, user, variation)
    assert row(play.read(), "calls").relative == pytest.approx(0, abs=0.07)


@pytest.mark.slow
def test_recent_harm_to_returning_users_blocks_a_winner(tmp_path):
    play = Play(tmp_path, metrics=BY_USER)
    for day, user, bucket in play.visits(600, 0, 9, 1):
        is_candidate = bucket < 0.5
        play.call(
            day,
            user,
            "candidate" if is_candidate else "control",
            0.5 + 0.2 * is_candidate,
            1 + (is_candidate and day > 8),
        )
    result = play.read()
    assert (result.proposal, row(result).verdict, row(result, "cost").verdict) == ("pause", "better", "as_good")
    assert [(harm.kind, harm.metric, harm.value) for harm in result.harms] == [("recent", "cost", "last day")]


@pytest.mark.nightly
@pytest.mark.slow
def test_minimum_days_counts_days_with_evidence(tmp_path):
    play = Play(tmp_path, metrics=BY_USER, minimumDays=4)
    play.traffic(0, 5, 2_000, gain=0.3)
    assert [reason.rule for reason in play.read().reasons] == ["minimum_days"]
    play.traffic(5, 7, 800, gain=0.3)
    assert play.read().proposal == "expand"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("is_moved", "step"), [(False, "keep_control"), (True, "continue")])
def test_only_a_date_that_was_fixed_in_advance_gets_a_final_analysis(tmp_path, is_moved, step):
    play = Play(tmp_path, decisionDate=str(at(5 if is_moved else 2).date()))
    play.traffic(0, 1, 400)
    play.edit(decisionDate=str(at(2).date()), minimumUnits=10)
    play.traffic(1, 3, 800)
    result = play.read()
    assert (result.next_step, row(result).is_final) == (step, not is_moved)
    assert (row(result).units + row(result).control_units == 800) == (not is_moved)
    if not is_moved:
        final = play.ask(f"""SELECT "solved, final analysis" FROM ({result.sql}) ORDER BY variation""")  # noqa: S608
        assert [value for (value,) in final] == pytest.approx([row(result).value, row(result).control_value])


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("planned", "actual", "is_final"), [(2, 2, True), (5, 2, False), (2, 5, False), (2.5, 2, True)]
)
def test_a_test_that_ends_before_its_decision_date_gets_a_final_analysis_if_that_was_planned(
    tmp_path, planned, actual, is_final
):
    play = Play(tmp_path, decisionDate=str(at(5).date()), states=[("ab", 0), ("decision", planned)])
    play.traffic(0, 1, 400)
    play.edit(states=[("ab", 0), ("decision", actual)])
    for since, until in (1, 3), (3, 6):
        play.traffic(since, until, 600)
        assert row(play.read()).is_final == is_final


@pytest.mark.slow
@pytest.mark.parametrize(("date", "planned_end"), [(-3, None), (3, at(3))])
def test_a_decision_date_before_the_first_unit_gives_no_final_analysis(tmp_path, date, planned_end):
    play = Play(tmp_path, decisionDate=str(at(date).date()))
    play.traffic(0, 1, 50)
    play.work()
    assert observe(tmp_path, "route", at(1)).planned_end == planned_end


@pytest.mark.slow
def test_the_final_analysis_does_not_wait_for_windows_that_a_full_rollout_has_cut_short(tmp_path):
    play = Play(tmp_path, metrics=BY_USER, decisionDate=str(at(6).date()))
    for day, user, bucket in play.visits(600, 0, 7.5, per_day=0.7):
        play.call(day, user, "candidate" if bucket < 0.5 or day >= 6 else "control")
    play.traffic(6, 7.5, 100, split(1))
    assert row(play.read(close=False)).is_final


@pytest.mark.nightly
@pytest.mark.slow
def test_a_test_that_is_rolled_back_for_a_day_resumes_with_its_evidence(tmp_path):
    play = Play(tmp_path, minimumUnits=500)
    play.traffic(0, 2, 700, gain=0.2)
    play.traffic(2, 3, 350, split(0))
    result = play.read()
    assert (result.next_step, result.proposal) == ("resume", None)
    assert explanation.headline(result) == "Resume or end the rollout of candidate"

    play.traffic(3, 5, 700, gain=0.2)
    assert play.read().next_step == "expand"


@pytest.mark.slow
def test_the_timeline_has_each_days_own_values_and_new_model_versions(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 6, 600):
        snapshot = "-2025-04-14" if day < 3 else "-2026-06-01"
        ran = {"modelRoute": MODELS[variation] + snapshot * (variation == "candidate")}
        play.call(day, unit, variation, rate=day >= 3, ran=ran)
    result = play.read()
    console = Console(width=120)
    with console.capture() as terminal:
        console.print(render_readout(result, console.width))
    assert "candidate: gpt-4.1-2026-06-01, was gpt-4.1-2025-04-14 until 11 June" in terminal.get()

    timeline = result.timeline
    assert [day.means["solved"]["control"] for day in timeline.days] == [0, 0, 0, 1, 1, 1]
    assert [sum(day.calls.values()) for day in timeline.days] == [100] * 6
    [milestone] = timeline.milestones
    assert (milestone.at.date(), milestone.text) == (
        at(3).date(),
        "New model version in candidate: gpt-4.1-2026-06-01, was gpt-4.1-2025-04-14",
    )


@pytest.mark.slow
def test_when_nothing_counts_the_readout_says_where_the_records_went(tmp_path):
    play = Play(tmp_path, states=[("ab", 2)])
    play.traffic(0, 1, 30)
    play.traffic(2, 3, 20, ran={"fallbackUsed": "maybe"})
    notes = " ".join(play.read().notes)
    assert "30 exposures before the first state" in notes
    assert "20 schema violation" in notes
