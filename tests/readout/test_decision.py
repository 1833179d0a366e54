"""The next step that follows from the figures, in each state."""

from dataclasses import replace
from datetime import timedelta

import pytest

from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.decide.checks import grade_evidence, refused_unequally
from readout.decide.readout import readout
from readout.observed import (
    EMPTY_SAMPLE,
    MetricSample,
    ObservedSignal,
    RecordLosses,
    RequestStats,
    SegmentSamples,
    SourceCoverage,
)
from readout.show import metric_words
from tests.support.readout.lakes import BEGIN
from tests.support.readout.observations import BETTER, EQUAL, WORSE, in_state, observation, with_candidate, with_metric
from tests.support.readout.releases import row

SIGNAL = ObservedSignal("abcdef0123", BEGIN, "candidate", "severe", "Fallbacks", holds=True)


def steps(observed):
    result = readout(observed)
    return result.next_step, result.proposal


def rules(observed):
    return [(reason.rule, reason.metric) for reason in readout(observed).reasons]


ROLLED_BACK = RequestStats(
    is_running=ControlAndCandidate(control=True, candidate=False), quiet_days=ControlAndCandidate(0, 2)
)
ABANDONED = replace(ROLLED_BACK, quiet_days=ControlAndCandidate(0, 7))
ROLLED_OUT = RequestStats(
    is_running=ControlAndCandidate(control=False, candidate=True), quiet_days=ControlAndCandidate(2, 0)
)


@pytest.mark.parametrize(
    ("state", "candidate", "calls", "step", "proposal"),
    [
        ("internal", WORSE, None, "start_canary", None),
        ("canary", EQUAL, None, "start_test", None),
        ("canary", BETTER, None, "start_test", None),
        ("canary", WORSE, None, "roll_back", "roll_back"),
        ("canary", {"refunds": 0.2}, None, "pause", "pause"),
        ("canary", EQUAL, ROLLED_BACK, "resume", None),
        ("canary", EQUAL, ABANDONED, "keep_control", None),
        ("ab", BETTER, None, "expand", "expand"),
        ("ab", EQUAL, None, "continue", "continue"),
        ("ab", WORSE, ROLLED_BACK, "roll_back", "roll_back"),
        ("ab", EQUAL, ROLLED_BACK, "resume", None),
        ("ab", EQUAL, ROLLED_OUT, "resume", None),
        ("ab", EQUAL, ABANDONED, "keep_control", None),
        ("decision", EQUAL, ROLLED_BACK, "keep_control", None),
        ("ab", BETTER, ROLLED_OUT, "make_default", "expand"),
        ("offline", BETTER, None, None, None),
        ("offline", WORSE, None, "roll_back", "roll_back"),
        ("decision", BETTER, None, "make_default", "expand"),
        ("decision", EQUAL, None, "keep_control", None),
        ("decision", WORSE, None, "roll_back", "roll_back"),
        ("decision", WORSE, ROLLED_BACK, "keep_control", None),
        ("cleanup", BETTER, None, "make_default", "expand"),
        ("cleanup", BETTER, ROLLED_OUT, "remove_route", None),
        ("cleanup", BETTER, ROLLED_BACK, "make_default", "expand"),
        ("ab", EQUAL, RequestStats(quiet_days=ControlAndCandidate(8, 8)), "keep_control", None),
        ("cleanup", WORSE, ROLLED_BACK, "remove_route", None),
        ("cleanup", WORSE, ROLLED_OUT, "roll_back", "roll_back"),
    ],
)
def test_each_state_has_its_own_next_step(state, candidate, calls, step, proposal):
    assert steps(in_state(state, candidate, calls=calls)) == (step, proposal)


def test_a_canary_does_not_advance_while_it_looks_harmful():
    assert steps(in_state("canary", {"solved": 0.38}, units=110)) == ("continue", "continue")
    assert steps(in_state("canary", EQUAL, units=110)) == ("start_test", None)
    small = in_state("canary", EQUAL, units=90)
    assert steps(replace(small, first_entry=small.last_entry - timedelta(days=2))) == ("continue", "continue")
    assert steps(replace(small, first_entry=small.last_entry - timedelta(days=3))) == ("start_test", None)


def test_a_test_that_has_ended_waits_only_for_open_windows():
    pending = with_metric(in_state("decision", EQUAL), "solved", coverage=SourceCoverage(pending_units=50))
    assert steps(pending) == ("continue", "continue")
    assert steps(replace(pending, as_of=pending.as_of + timedelta(days=3))) == ("keep_control", None)


@pytest.mark.parametrize(("days", "step"), [(3, "continue"), (9, "keep_control")])
def test_a_test_that_has_ended_waits_a_week_for_a_source_that_has_stopped(days, step):
    observed = in_state("decision", BETTER)
    stopped = SourceCoverage(gaps=[(BEGIN + timedelta(days=7), observed.last_entry)], has_open_gap=True)
    later = replace(observed, as_of=observed.as_of + timedelta(days=days))
    assert readout(with_metric(later, "solved", coverage=stopped)).next_step == step


@pytest.mark.parametrize(
    ("candidate", "margins", "proposal", "reasons"),
    [
        ({"solved": 0.7, "cost": 0.2}, {}, "expand", [("better", "solved")]),
        ({"solved": 0.7, "refunds": 0.05}, {}, "expand", [("better", "solved"), ("better", "refunds")]),
        ({"cost": 0.05}, {"solved": 0.02}, "expand", [("as_good", "solved"), ("better", "cost")]),
        ({"cost": 0.05}, {}, "continue", [("open", "solved")]),
        ({}, {"solved": 0.02}, "continue", [("as_good", "solved")]),
        ({"solved": 0.7}, {"refunds": 0.0001}, "continue", [("open", "refunds")]),
        ({"solved": 0.7, "refunds": 0.2}, {}, "pause", [("worse", "refunds")]),
        ({"solved": 0.5}, {}, "roll_back", [("worse", "solved")]),
    ],
)
def test_the_proposal_names_its_reasons(candidate, margins, proposal, reasons):
    observed = in_state("ab", candidate, margins=margins)
    assert (readout(observed).proposal, rules(observed)) == (proposal, reasons)


@pytest.mark.parametrize(
    ("candidate", "changes", "proposal"),
    [
        (BETTER, {"signals": [SIGNAL]}, "pause"),
        (WORSE, {"signals": [SIGNAL]}, "roll_back"),
        (BETTER, {"signals": [replace(SIGNAL, holds=False)]}, "expand"),
        (BETTER, {"signals": [replace(SIGNAL, severity="warning")]}, "continue"),
        (WORSE, {"losses": RecordLosses({"candidate": 20_000})}, "pause"),
        (BETTER, {"losses": RecordLosses({"candidate": 20_000, "control": 20_000})}, "continue"),
        (BETTER, {"losses": RecordLosses(expired=0.2)}, "continue"),
        (BETTER, {"losses": RecordLosses(unaccounted=1)}, "pause"),
    ],
)
def test_expand_needs_every_proof(candidate, changes, proposal):
    assert readout(replace(in_state("ab", candidate), **changes)).proposal == proposal


@pytest.mark.parametrize(("candidate", "proposal"), [(BETTER, "continue"), (WORSE, "roll_back")])
def test_only_a_winner_waits_for_the_minimum_days(candidate, proposal):
    assert readout(observation({"candidate": candidate}, more="  minimumDays: 14\n")).proposal == proposal


def test_without_a_primary_metric_nothing_wins():
    observed = observation({"candidate": BETTER})
    observed = replace(observed, contract=observed.contract.replace("  primaryMetric: solved\n", ""))
    assert rules(observed) == [("no_primary_metric", None)]


def test_the_final_analysis_decides_when_the_sequential_test_cannot():
    for solved, step in (0.62, "expand"), (0.61, "keep_control"):
        observed = in_state("ab", {"solved": solved}, units=10_000, margins={"reopened": 0.05, "refunds": 0.05})
        assert readout(observed).next_step == "continue"
        final = observed.candidates["candidate"].metrics["solved"].overall
        assert readout(with_metric(observed, "solved", final=final)).next_step == step


def test_the_final_analysis_also_decides_the_guardrails():
    observed = in_state("decision", BETTER, units=10_000, margins={"reopened": 0.011, "refunds": 0.05})
    assert readout(observed).next_step == "keep_control"
    for name, seen in observed.candidates["candidate"].metrics.items():
        observed = with_metric(observed, name, final=seen.overall)
    assert readout(observed).next_step == "make_default"


@pytest.mark.parametrize(("days_to_end", "is_known_at_end"), [(1, False), (10, True), (60, False)])
def test_the_forecast_uses_the_final_analysis_if_it_will_have_enough_units(days_to_end, is_known_at_end):
    observed = in_state("ab", BETTER, units=10_000, margins={"reopened": 0.006, "refunds": 0.05})
    end = observed.as_of + timedelta(days=days_to_end)
    ready_at = row(readout(replace(observed, planned_end=end)), "reopened").ready_at
    assert observed.as_of + timedelta(days=5) < ready_at < observed.as_of + timedelta(days=60)
    assert (ready_at == end + timedelta(days=1)) == is_known_at_end


def test_the_final_analysis_ends_the_test_if_the_candidate_is_only_as_good_as_control():
    observed = in_state("ab", EQUAL, margins={"solved": 0.05})
    final = observed.candidates["candidate"].metrics["solved"].overall
    assert steps(with_metric(observed, "solved", final=final)) == ("keep_control", None)


def test_a_rollback_after_the_final_analysis_is_not_an_interruption():
    observed = in_state("ab", EQUAL, calls=ROLLED_BACK)
    final = observed.candidates["candidate"].metrics["solved"].overall
    assert steps(with_metric(observed, "solved", final=final)) == ("keep_control", None)


def test_a_candidate_that_stops_while_another_runs_counts_as_dropped():
    observed = with_candidate(observation({"fast": EQUAL, "large": EQUAL}), "fast", calls=ROLLED_BACK)
    assert readout(observed).next_steps == {"fast": "keep_control", "large": "continue"}
    assert readout(with_candidate(observed, "large", calls=ROLLED_BACK)).next_steps == {
        "fast": "resume",
        "large": "resume",
    }


@pytest.mark.parametrize(
    ("solved", "units", "steps_by_rule"),
    [
        (0.3, 5_000, {"segment": "exclude_segment", "recent": "pause"}),
        (0.4, 400, {"segment": "continue", "recent": "continue"}),  # worse, and probably beyond the margin
        (0.52, 5_000, {"segment": "expand", "recent": "expand"}),  # worse, but probably within it
        (0.4, 50, {"segment": "continue", "recent": "expand"}),  # three standard errors behind the overall gain
        (0.47, 25, {"segment": "expand", "recent": "expand"}),  # perhaps chance
    ],
)
@pytest.mark.parametrize("rule", ["segment", "recent"])
def test_harm_to_a_subgroup_blocks_a_winner_unless_it_is_probably_within_the_margin(rule, solved, units, steps_by_rule):
    part = observation({"candidate": {"solved": solved}}, units=units).candidates["candidate"].metrics["solved"].overall
    changes = (
        {"segments": [SegmentSamples("plan", "team", part)]} if rule == "segment" else {"recent": {"last day": part}}
    )
    observed = with_metric(in_state("ab", BETTER, margins={"solved": 0.12}), "solved", **changes)
    step = steps_by_rule[rule]
    assert readout(observed).next_step == step
    assert ((rule, "solved") in rules(observed)) == (step != "expand")


def test_no_verdict_date_is_forecast_if_more_units_cannot_help():
    running = in_state("ab", EQUAL, units=1_000)
    assert row(readout(running), "refunds").ready_at
    assert not row(readout(with_metric(running, "refunds", contrast=0.4)), "refunds").ready_at
    assert not row(readout(in_state("decision", EQUAL, units=1_000)), "refunds").ready_at


def test_a_win_that_depends_on_an_undeclared_split_stays_open():
    without_units = {"undeclared_split": [ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE)]}
    observed = with_metric(in_state("ab", BETTER), "solved", second_readings=without_units)
    result = readout(observed)
    assert row(result).verdict == "open"
    assert "the result is different: solved (no estimate, inconclusive)." in result.reasons[0].text


def test_a_metric_whose_source_is_unusable_has_no_figures():
    observed = with_metric(in_state("ab", BETTER), "refunds", coverage=SourceCoverage(problem="no row joins"))
    refunds = row(readout(observed), "refunds")
    assert (refunds.control_value, refunds.value, refunds.effect, refunds.verdict) == (None, None, None, "open")


def test_a_candidate_that_ran_at_other_times_shows_its_own_value_of_control():
    observed = observation({"candidate": EQUAL, "large": EQUAL})
    better = observation({"candidate": BETTER}).candidates["candidate"].metrics["solved"].overall
    result = readout(with_metric(observed, "solved", overall=ControlAndCandidate(better.candidate, better.control)))
    first, second = row(result), row(result, variation="large")
    assert (metric_words.own_control(first, first), metric_words.own_control(second, first)) == ("", "against 60.0%")


def test_route_drift_in_control_prevents_a_win():
    drifted = MetricSample(SummaryStats(100_000, 0.9, 0.09), 100_000, 100_000, 1)
    assert rules(in_state("ab", BETTER, calls=RequestStats(rates={"control_drift": drifted}))) == [("route", None)]


def test_a_dropped_candidate_keeps_its_result_but_is_left_out_of_the_headline():
    observed = observation({"fast": WORSE, "large": BETTER}, units=100_000)
    assert readout(observed).proposal == "roll_back"
    result = readout(with_candidate(observed, "fast", calls=ROLLED_BACK))
    assert (result.proposal, result.proposals) == ("expand", {"fast": "roll_back", "large": "expand"})


@pytest.mark.parametrize(
    ("records", "expected"), [([5, 380], True), ([300, 310], False), ([0, 60], False), ([0, 0], False)]
)
def test_refused_records_matter_from_one_percent_of_units(records, expected):
    assert refused_unequally(records, [10_000, 10_000]) == expected


@pytest.mark.parametrize(
    ("failed", "grade"),
    [([], "clean"), (["fallback"], "contaminated"), (["fallback", "split"], "blocked"), (["accounted"], "blocked")],
)
def test_the_worst_failed_check_sets_the_evidence_grade(failed, grade):
    assert grade_evidence(failed) == grade
