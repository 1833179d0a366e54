"""Harm that the figures of the test hide: after a full rollout, in segments, and behind an outage."""

from dataclasses import replace

import pytest

from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observed import MetricSample, SegmentSamples
from readout.show import words
from tests.support.readout.observations import observation, with_metric
from tests.support.readout.releases import COST, MODELS, SOLVED, Play, at, metric, row, said, split, status

pytestmark = pytest.mark.nightly

FAILED = {"failed": True}
FELL_BACK = {"fallbackUsed": True, "modelRoute": MODELS["control"]}


def with_plans(play, since, until, count, *, enterprise, others, names="attributes"):
    """Publish units of which a fifth is enterprise; `enterprise` and `others` are the candidate's rate and cost."""
    for day, unit, variation in play.units(since, until, count):
        plan = "enterprise" if play.rng.random() < 0.2 else "free"
        rate, cost = (0.6, 1) if variation == "control" else enterprise if plan == "enterprise" else others
        ran = {"attributes": {"plan": plan}} if "attributes" in names else {}
        ran |= {"segments": ["paying", plan]} if "segments" in names else {}
        play.call(day, unit, variation, rate, cost, ran=ran)


def harms(result):
    return [(harm.metric, harm.attribute, harm.value) for harm in result.harms if harm.kind == "segment"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "share", "ran", "text"),
    [
        ("ab", 0.98, FAILED, "100% of candidate's requests failed"),
        ("cleanup", 1, FAILED, "100% of candidate's requests failed"),
        ("decision", 1, FELL_BACK, "100% of candidate's requests used a fallback"),
    ],
)
def test_a_winner_that_stops_answering_after_its_rollout_is_paused(tmp_path, state, share, ran, text):
    play = Play(tmp_path, allocation=None, states=[("ab", 0), *([(state, 4)] if state != "ab" else [])])
    play.traffic(0, 4, 1_200, gain=0.2)
    play.traffic(4, 5, 200, split(share), gain=0.2)
    assert play.read().proposal != "pause"

    for day, unit, variation in play.units(5, 6.1, 200, split(share)):
        play.call(day, unit, variation, 0.8, ran=ran if variation == "candidate" else None)
    result = play.read()
    assert (result.next_step, status(result, "execution")) == ("pause", "broken")
    assert text in said(result)


@pytest.mark.slow
def test_failures_of_the_last_day_are_still_reported_after_a_rollback(tmp_path):
    play = Play(tmp_path, allocation=None)
    play.traffic(0, 4, 1_200, gain=0.2)
    play.traffic(4, 5, 200, split(1), ran=FAILED)
    play.traffic(5, 7, 400, split(0))
    assert status(play.read(), "execution") == "broken"


@pytest.mark.slow
def test_an_outage_of_both_variations_is_no_fault_of_the_candidate(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 4, 1_200, gain=0.2)
    play.traffic(4, 5.1, 300, ran=FAILED)
    result = play.read()
    assert (result.next_step, row(result).verdict, status(result, "execution")) == ("continue", "better", "not_shown")
    assert "20.6% failed or were cancelled, against 19.4% in control" in said(result)
    assert "last day of traffic" not in said(result)


@pytest.mark.slow
@pytest.mark.parametrize("close", [True, False], ids=["facts", "open events"])
@pytest.mark.parametrize(
    ("names", "attribute"), [("segments", "segment"), ("attributes and segments", "plan")], ids=["named", "both"]
)
def test_the_segments_that_exposures_name_are_checked_once(tmp_path, names, attribute, close):
    play = Play(tmp_path)
    with_plans(play, 0, 5, 2_000, enterprise=(0.2, 1), others=(0.8, 1), names=names)
    result = play.read(close=close)
    assert (result.next_step, harms(result)) == ("exclude_segment", [("solved", attribute, "enterprise")])
    assert [each.value for each in result.segments] == ["free", "enterprise"]
    assert [(each.name, each.value, each.verdict) for each in result.segments_by_metric] == [
        ("solved", "free", "better"),
        ("solved", "enterprise", "worse"),
        ("cost", "free", "as_good"),
        ("cost", "enterprise", "as_good"),
    ]


@pytest.mark.slow
def test_named_segments_of_a_large_lake_are_found_in_a_sample_and_compared_in_full(tmp_path, monkeypatch):
    monkeypatch.setattr("readout.observe.metrics.segments._SAMPLE_SIZE", 1_000)
    play = Play(tmp_path)
    with_plans(play, 0, 5, 3_500, enterprise=(0.1, 1), others=(0.8, 1), names="segments")
    play.work()
    observed = observe(tmp_path, "route", at(5))
    segments = observed.candidates["candidate"].metrics["solved"].segments
    assert [segment.value for segment in segments] == ["free", "enterprise"]
    solved = row(readout(observed))
    assert sum(sample.units for segment in segments for sample in segment.pair) == solved.control_units + solved.units
    assert readout(observed).next_step == "exclude_segment"


@pytest.mark.parametrize(
    ("solved", "step"),
    [(0.62, "expand"), (0.55, "expand"), (0.5, "continue"), (0.42, "continue"), (0.2, "exclude_segment")],
    ids=["chance", "within the margin", "far behind the others", "likely", "shown"],
)
def test_likely_harm_to_a_segment_delays_the_release_and_significant_harm_stops_it(solved, step):
    observed = observation({"candidate": {"solved": 0.7}}, units=100_000)
    candidate_stats = observed.candidates["candidate"]
    pair = ControlAndCandidate(
        *(MetricSample(SummaryStats(150, yes, yes * (1 - yes)), 150, 150, 1.0) for yes in (0.6, solved))
    )
    seen = replace(candidate_stats.metrics["solved"], segments=[SegmentSamples("plan", "enterprise", pair)])
    candidate_stats = replace(candidate_stats, metrics={**candidate_stats.metrics, "solved": seen})
    result = readout(replace(observed, candidates={"candidate": candidate_stats}))
    assert result.next_step == step
    assert ("Worse on solved" in said(result)) == (solved < 0.5)


@pytest.mark.parametrize("place", ["recent", "recent_segments", "segments"])
@pytest.mark.parametrize(("overall", "units"), [(0.6, 100_000), (0.8, 100_000), (0.8, 30)], ids=["tie", "gain", "luck"])
def test_other_units_never_make_a_subgroup_worse(place, overall, units):
    def samples(rate, count):
        summaries = (SummaryStats(count, yes, yes * (1 - yes)) for yes in (0.6, rate))
        return ControlAndCandidate(*(MetricSample(summary, count, count, 1.0) for summary in summaries))

    pair = samples(0.5, 150)  # its plain interval includes 0
    subgroups = {"last day": pair} if place == "recent" else [SegmentSamples("plan", "enterprise", pair)]
    observed = observation({"candidate": {}}, units=100_000)
    result = readout(with_metric(observed, "solved", overall=samples(overall, units), **{place: subgroups}))
    assert "Worse on solved" not in said(result)
    assert ("plan enterprise is behind" in said(result)) == (place == "segments" and overall == 0.8)


@pytest.mark.slow
def test_the_readout_names_an_excluded_segment(tmp_path):
    play = Play(tmp_path, exclusions=["enterprise"])
    with_plans(play, 0, 5, 1_000, enterprise=(0.2, 1), others=(0.8, 1), names="segments")
    result = play.read()
    assert (result.next_step, result.segments) == ("expand", [])
    assert "Segments excluded from the analysis: enterprise." in said(result)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_cost", "step", "harmed"), [(1, "exclude_segment", [("cost", "plan", "enterprise")]), (2, "pause", [])]
)
def test_a_segment_is_blamed_for_a_worse_guardrail_if_other_segments_are_fine(tmp_path, other_cost, step, harmed):
    play = Play(tmp_path)
    with_plans(play, 0, 5, 1_500, enterprise=(0.8, 3), others=(0.8, other_cost))
    result = play.read()
    assert (row(result, "cost").verdict, result.next_step, harms(result)) == ("worse", step, harmed)
    assert "No segment" not in words.describe_segments(result)
    assert "no harm shows" not in result.proofs[-1].text


@pytest.mark.slow
@pytest.mark.parametrize(("others", "step"), [(0.8, "exclude_segment"), (0.1, "pause")])
def test_a_segment_that_turns_bad_is_found_in_recent_traffic(tmp_path, others, step):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"margin": 0.05}, "cost": COST})
    with_plans(play, 0, 12, 4_000, enterprise=(0.8, 1), others=(0.8, 1))
    with_plans(play, 12, 15, 1_000, enterprise=(0.1, 1), others=(others, 1))
    result = play.read()
    assert result.next_step == step
    assert ("for plan enterprise in the last 3 days" in said(result)) == (step == "exclude_segment")


@pytest.mark.slow
@pytest.mark.parametrize("names_flag", [True, False], ids=["outcomes", "events without a flag"])
def test_late_outcomes_of_calls_during_an_outage_are_also_left_out(tmp_path, names_flag):
    metrics = {"solved": SOLVED, "cost": metric("amount", "mean", "sum", "decrease", "3d", event="billed")}
    play = Play(tmp_path, metrics=metrics, states=[("ab", 0), ("offline", 1), ("ab", 1.5)])
    for day, unit, variation in play.units(0, 0.3, 300):
        for delay, amount in (0, 1), (1, 100 if variation == "control" else 1), (2, 2):
            play.call(day + delay, unit, variation)
            play.send(
                "outcomes", day + delay + 0.6, unit, variation if names_flag else None, event="billed", amount=amount
            )
    play.traffic(3.9, 4, 10)
    cost = row(play.read(), "cost")
    assert (cost.control_value, cost.value) == pytest.approx((3, 3))
