"""A test with few units shows no impossible figure, and no sentence that its intervals contradict."""

from dataclasses import replace

from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.decide.explain.explanation import summary
from readout.decide.readout import readout
from readout.format import interval
from readout.observed import MetricSample
from tests.support.readout.observations import observation, with_metric


def samples(units, *values):
    summaries = (SummaryStats(units, value, value * (1 - value)) for value in values)
    return ControlAndCandidate(*(MetricSample(each, units, units, 1.0) for each in summaries))


def test_a_mean_of_booleans_stays_between_0_and_100_percent():
    observed = with_metric(observation({"candidate": {}}, units=7), "solved", overall=samples(7, 5 / 7, 6 / 7))
    as_mean = observed.contract.replace("kind: proportion, aggregate: last", "kind: mean, aggregate: mean")
    result = readout(replace(observed, contract=as_mean, share_metrics=["solved"]))
    assert interval(result.metrics[0]) == "−71.4 to +28.6"


def test_a_guardrail_whose_whole_interval_is_better_is_not_said_to_be_at_risk():
    observed = observation({"candidate": {"solved": 0.7, "reopened": 0.01}})
    few = ControlAndCandidate(*(MetricSample(SummaryStats(19, value, 1e-4), 19, 19, 1.0) for value in (0.9, 0.1)))
    observed = with_metric(observed, "reopened", overall=few)
    as_mean = observed.contract.replace("kind: proportion, aggregate: last", "kind: mean, aggregate: mean")
    assert summary(readout(replace(observed, contract=as_mean))) == (
        "Better on solved (+17%), but refunds could still be worse than the margin allows, and there is too little "
        "evidence for a verdict on reopened (−89%)."
    )
