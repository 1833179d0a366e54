"""A guardrail that is worse within its margin, worse at the final analysis, or still open."""

from dataclasses import replace

import pytest

from benchmarks.error_rates.decisions import segment_holds
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.observed import InfluentialUnit, SegmentSamples
from readout.show import undecided_words
from tests.support.readout.observations import BETTER, EQUAL, in_state, observation, with_metric
from tests.support.readout.releases import row

NARROW = {"reopened": 0.005, "refunds": 0.05}


def reopened(control, candidate, units):
    shares = {"control": {"reopened": control}, "candidate": {"reopened": candidate}}
    return observation(shares, units=units).candidates["candidate"].metrics["reopened"].overall


def with_final_analysis(observed):
    for name, stats in observed.candidates["candidate"].metrics.items():
        observed = with_metric(observed, name, final=stats.overall)
    return observed


@pytest.mark.parametrize("where", ["segments", "recent_segments", "recent"])
@pytest.mark.parametrize(("candidate", "is_held"), [(0.426, False), (0.54, True)], ids=["+42%", "+80%"])
def test_a_subgroup_blocks_a_win_only_if_its_loss_exceeds_the_accepted_overall_loss(where, candidate, is_held):
    observed = in_state("ab", BETTER | {"reopened": 0.13}, margins={"reopened": "40%"})
    pair = reopened(0.3, candidate, 1_000)
    subgroups = {"last day": pair} if where == "recent" else [SegmentSamples("locale", "de", pair)]
    assert (readout(with_metric(observed, "reopened", **{where: subgroups})).next_step != "expand") == is_held


@pytest.mark.slow
def test_segment_checks_rarely_block_a_harmless_candidate_and_usually_block_a_harmful_candidate():
    assert segment_holds(8_000, 0.04, experiments=100) <= 0.05
    assert segment_holds(8_000, -0.1, experiments=100) >= 0.65


@pytest.mark.parametrize(("share", "verdict"), [(0.091, "as_good"), (0.11, "open"), (0.121, "worse")])
def test_the_final_analysis_can_fail_a_guardrail_but_not_make_it_a_gain(share, verdict):
    observed = in_state("decision", BETTER | {"reopened": share}, units=10_000, margins={"reopened": 0.01})
    assert row(readout(observed), "reopened").verdict != "worse"
    assert row(readout(with_final_analysis(observed)), "reopened").verdict == verdict


@pytest.mark.parametrize(("margin", "loss"), [(0.005, "0.743 points"), ("5%", "7.72%")])
def test_an_open_guardrail_at_the_end_leaves_the_choice_to_the_owner(margin, loss):
    observed = in_state("decision", BETTER, units=10_000, margins=NARROW | {"reopened": margin})
    result = readout(with_final_analysis(observed))
    assert result.next_step == "keep_control"
    assert explanation.headline(result) == (
        f"Your choice: candidate wins on solved (+10.0 points), but reopened could be {loss} worse"
    )
    assert "If you accept that risk, make candidate the default." in explanation.summary(result)


@pytest.mark.parametrize(("others", "is_choice"), [(0.108, True), (0.2, False)], ids=["open", "worse"])
def test_a_guardrail_that_depends_on_one_customer_offers_a_choice_unless_other_units_are_harmed(others, is_choice):
    observed = in_state("decision", BETTER, units=10_000, margins=NARROW | {"reopened": 0.01})
    customer = InfluentialUnit("customer", "acme", 0.2, "units", reopened(0.1, others, 8_000))
    result = readout(with_metric(with_final_analysis(observed), "reopened", dominant_units=[customer]))

    assert explanation.headline(result).startswith("Your choice") == is_choice
    assert row(result, "reopened").could_lose > max(others - 0.1, 0.01)
    assert "'acme'" in explanation.summary(result)


def test_accepting_an_open_guardrail_is_offered_only_with_a_gain_and_no_other_objection():
    assert explanation.headline(readout(in_state("decision", EQUAL, units=10_000, margins=NARROW))) == "Keep control"
    observed = in_state("decision", BETTER, units=10_000, margins=NARROW)
    too_short = replace(observed, contract=observed.contract + "  minimumDays: 30\n")
    assert explanation.headline(readout(too_short)) == "Keep control"


def test_the_readout_names_the_guardrail_that_sets_the_duration():
    result = readout(in_state("ab", BETTER, units=10_000, margins={"reopened": 0.008, "refunds": 0.004}))
    assert undecided_words.remedies(result) == [
        "The guardrail refunds takes longest. Twice its margin would need about a quarter of the units."
    ]
