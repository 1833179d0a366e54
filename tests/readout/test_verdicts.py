"""The verdict on one metric."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from contracts.flags import Metric, Role
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from contracts.metrics.margins import Margin
from readout.decide.comparison import ComparisonCriteria
from readout.decide.verdicts import VerdictContext, judge
from readout.observed import EMPTY_SAMPLE, MetricSample, MetricStats
from readout.result import Verdict
from readout.statistics import ConfidenceLevel
from tests.support.readout.samples import sample_of
from unit_metrics.cohorts.values import GroupValues

POINT = Margin(0.01, is_relative=False)


def share(value: float, count: int = 10_000, units: int | None = None) -> MetricSample:
    summary = SummaryStats(count, value, value * (1 - value) * count / (count - 1))
    return MetricSample(summary, units or count, count, count / (units or count))


def p95(values) -> MetricSample:
    everyone = np.ones(len(values), bool)
    return sample_of(GroupValues(everyone, everyone, np.array(values)), np.ones(len(values)), 0.95)


def metric(name: str = "solved", role: Role = "other", **more: object) -> Metric:
    usual = {"event": "done", "field": name, "kind": "proportion", "aggregate": "last", "window_us": 0}
    return Metric(**{"name": name, "role": role, "goal": "increase", **usual, **more})


def judged(control: MetricSample, candidate: MetricSample, *, may_win=True, contrast=1.0, **of_metric: object):
    """Compare proportions of which more is better, unless `of_metric` says something else."""
    standard = ComparisonCriteria(ConfidenceLevel(0.01, 5_000), contrast=contrast)
    seen = MetricStats(ControlAndCandidate(control, candidate))
    verdict = judge(metric(**of_metric), seen, standard, VerdictContext(has_minimum_units=may_win))
    return SimpleNamespace(
        **verdict._asdict(), verdict=verdict.name, effect=verdict.comparison.effect, loss=verdict.comparison.loss
    )


@pytest.mark.parametrize(
    ("value", "goal", "may_win", "verdict"),
    [
        (0.60, "increase", True, "better"),
        (0.60, "decrease", True, "worse"),
        (0.40, "increase", True, "worse"),
        (0.40, "decrease", True, "better"),
        (0.49, "increase", True, "as_good"),
        (0.60, "increase", False, "too_few"),
        (0.49, "increase", False, "too_few"),
        (0.40, "increase", False, "worse"),
    ],
)
def test_harm_needs_no_minimum_of_units_but_a_winner_does(
    value: float, goal: str, *, may_win: bool, verdict: Verdict
) -> None:
    assert judged(share(0.5), share(value), goal=goal, may_win=may_win).verdict == verdict


@pytest.mark.parametrize(
    ("change", "margin", "verdict"),
    [
        (-0.04, None, "worse"),
        (-0.04, Margin(0.1, is_relative=True), "open"),
        (-0.02, Margin(0.1, is_relative=True), "as_good"),
        (-0.10, Margin(0.1, is_relative=True), "worse"),
        (0.0, POINT, "open"),
        (-0.04, POINT, "worse"),
    ],
)
def test_an_explicit_margin_defines_how_much_loss_counts_as_harm(
    change: float, margin: Margin | None, verdict: Verdict
) -> None:
    assert judged(share(0.5), share(0.5 + change), margin=margin).verdict == verdict


@pytest.mark.parametrize("goal", ["increase", "decrease"])
def test_the_possible_loss_is_the_worst_end_of_the_interval(goal: str) -> None:
    found = judged(share(0.5), share(0.5), goal=goal, margin=POINT)
    assert found.effect is not None
    assert found.loss == pytest.approx(found.effect.absolute.high)


@pytest.mark.parametrize(
    ("control", "candidate", "verdict"),
    [
        pytest.param(share(0.0, 1_200), share(1.0, 1_200), "better", id="all against none"),
        pytest.param(share(1.0, 1_200), share(0.0, 1_200), "worse", id="none against all"),
        pytest.param(EMPTY_SAMPLE, share(0.5), "too_few", id="no unit"),
        pytest.param(share(0.5), MetricSample(SummaryStats(1, 1.0, 0.0), 1, 1, 1.0), "too_few", id="a single unit"),
        pytest.param(EMPTY_SAMPLE, EMPTY_SAMPLE, "too_few", id="no unit anywhere"),
    ],
)
def test_extreme_inputs_get_a_verdict(control: MetricSample, candidate: MetricSample, verdict: Verdict) -> None:
    assert judged(control, candidate).verdict == verdict


@pytest.mark.parametrize(
    ("control", "candidate", "verdict"),
    [(5.0, 5.0, "as_good"), (5.0, 6.0, "better"), (5.0, 4.0, "worse"), (0.0, 0.0, "open")],
)
def test_constant_values_are_compared_unless_all_are_zero(control: float, candidate: float, verdict: Verdict) -> None:
    samples = [MetricSample(SummaryStats(1_000, value, 0.0), 1_000, 1_000, 1.0) for value in (control, candidate)]
    assert judged(*samples, kind="mean").verdict == verdict


@pytest.mark.parametrize(
    ("lost", "change", "margin", "verdict"),
    [
        pytest.param(0.25, 0.1, None, "unfit", id="bad outcomes are refused"),
        pytest.param(0.001, 0.0, None, "as_good", id="a tenth of a point does not matter"),
        pytest.param(0.001, 0.0, Margin(0.001, is_relative=False), "unfit", id="unless it could hide the margin"),
        pytest.param(0.02, 0.1, None, "better", id="a gain that missing units cannot explain"),
        pytest.param(0.02, 0.0, POINT, "unfit", id="more than a point"),
        pytest.param(0.02, -0.1, None, "worse", id="harm that missing units cannot explain"),
        pytest.param(0.004, 0.003, None, "as_good", id="missing units could explain the gain"),
    ],
)
def test_a_variation_with_missing_units_must_win_in_the_worst_case(
    lost: float, change: float, margin: Margin | None, verdict: Verdict
) -> None:
    control, candidate = share(0.6, 1_000_000), share(0.6 + change, round(1_000_000 * (1 - lost)), 1_000_000)
    assert judged(control, candidate, margin=margin).verdict == verdict


@pytest.mark.parametrize(("failed", "verdict"), [(0.2, "as_good"), (0, "unfit")])
def test_published_control_failures_explain_its_missing_values(failed: float, verdict: Verdict) -> None:
    control = replace(share(0.6, 800_000, 1_000_000), failed_share=failed)
    assert judged(control, share(0.6, 1_000_000), margin=POINT).verdict == verdict


def test_candidate_failures_do_not_excuse_its_missing_values() -> None:
    candidate = replace(share(0.6, 800_000, 1_000_000), failed_share=0.2)
    assert judged(share(0.6, 1_000_000), candidate, margin=POINT).verdict == "unfit"


def test_missing_values_are_not_assumed_to_equal_a_constant_observed_value() -> None:
    control, candidate = (
        MetricSample(SummaryStats(count, 5.0, 0.0), 1_000, count, count / 1_000) for count in (1_000, 600)
    )
    assert judged(control, candidate, kind="mean", goal="decrease").cause == "shortfall"


@pytest.mark.parametrize(("known", "verdict"), [(0.99, "as_good"), (0.94, "unfit")])
def test_a_quantile_is_unbounded_if_its_whole_tail_may_be_missing(known: float, verdict: Verdict) -> None:
    control = p95(np.linspace(1, 1.01, 5_000))
    candidate = replace(control, value_share=known, units=round(5_000 / known))
    assert judged(control, candidate, kind="quantile", quantile=0.95, goal="decrease").verdict == verdict


def test_a_renamed_field_is_detected_from_its_missing_values() -> None:
    control, candidate = share(0.5, 950, 1_000), MetricSample(None, 1_000, 0, 0.0)
    assert (judged(control, candidate).verdict, control.value_share, candidate.value_share) == ("unfit", 0.95, 0.0)


@pytest.mark.parametrize(("read", "verdict"), [(40, "unfit"), (3, "as_good")])
def test_a_variation_without_events_is_not_comparable_if_the_other_has_many(read: int, verdict: Verdict) -> None:
    """Units without an event count as "no", so the share of units with a value cannot reveal the loss."""
    control, silent = share(read / 10_000), share(0.0)
    samples = MetricSample(control.summary, 10_000, read, 1.0), MetricSample(silent.summary, 10_000, 0, 1.0)
    assert judged(*samples, goal="decrease", missing=0.0, margin=POINT).verdict == verdict


def test_a_guardrail_that_only_the_candidate_triggers_is_worse() -> None:
    silent, fired = (
        MetricSample(share(0.0).summary, 10_000, 0, 1.0),
        MetricSample(share(0.02).summary, 10_000, 200, 1.0),
    )
    assert judged(silent, fired, goal="decrease", missing=0.0, reads="guardrail").verdict == "worse"


def test_a_primary_metric_without_a_margin_is_never_as_good() -> None:
    assert judged(share(0.6), share(0.59), role="primary").verdict == "open"
    assert judged(share(0.6), share(0.59), role="primary", margin=Margin(0.1, is_relative=True)).verdict == "as_good"


@pytest.mark.parametrize(
    ("change", "contrast", "verdict"),
    [(-0.02, 1, "as_good"), (-0.02, 0.6, "open"), (0, 0.6, "as_good"), (0.02, 0.4, "open"), (0.05, 0.4, "better")],
)
def test_dilution_shrinks_the_margin_but_does_not_prevent_a_gain(
    change: float, contrast: float, verdict: Verdict
) -> None:
    margin = Margin(0.06, is_relative=False)
    assert judged(share(0.5), share(0.5 + change), margin=margin, contrast=contrast).verdict == verdict


def test_a_quantile_is_worse_if_every_call_is_slower_however_long_its_tail() -> None:
    fast = p95([0.2 + i / 1000 for i in range(150)])
    slow = p95([1 + i / 200 if i % 10 else 10 * 1.014**i for i in range(150)])
    found = judged(fast, slow, kind="quantile", quantile=0.95, goal="decrease")
    assert found.verdict == "worse"
    assert 0 < found.effect.absolute.low < 2


def test_intervals_are_clipped_to_the_possible_range() -> None:
    found = judged(share(0.9, 10), share(0.1, 10)).effect.absolute
    assert (found.low, found.high) == pytest.approx((-0.9, 0.1))
