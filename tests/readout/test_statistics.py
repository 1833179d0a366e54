"""The statistics of a readout, compared with those of tea-tasting and GrowthBook."""

import math

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.error_rates.decisions import total_errors
from benchmarks.error_rates.intervals import (
    KINDS,
    SPLITS,
    false_passes,
    false_verdicts,
    small_test_errors,
    units_for_power,
)
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats, sequential_boundary
from readout.statistics import (
    CandidateEffect,
    ErrorBudget,
    effect_of,
    mean_bounds,
    proportions_differ,
    rates_differ,
    split_p_value,
)
from tests.support.readout.half_width import half_width
from tests.support.readout.samples import sample_of
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.tasks.distribution import WeightedDistribution

pytestmark = pytest.mark.nightly

FIXED = 1.959963984540054
"""Standard errors in half of an ordinary 95% interval."""

ALPHA = 0.05


def effect(
    control: SummaryStats, candidate: SummaryStats, tuned_to: int, alpha: float = ALPHA, rare: float = 0.0
) -> CandidateEffect:
    errors = sequential_boundary(control.count + candidate.count, tuned_to, alpha)
    return effect_of(*mean_bounds(control, candidate, errors, rare))


def values_of(total, size=None, calls=None) -> GroupValues:
    everyone = np.ones(len(total), bool)
    return GroupValues(everyone, everyone, np.asarray(total, float), size, calls=calls)


def proportion(yes: int, count: int) -> SummaryStats:
    share = yes / count
    return SummaryStats(count, share, share * (1 - share) * count / (count - 1))


def ratio(numerators: tuple[int, int], denominators: tuple[int, int], products: int) -> SummaryStats:
    """Return the summary of 3,000 units that have these sums of their values, of the squares and of the products."""
    means = np.array([numerators[0], denominators[0]]) / 3_000
    covariances = np.array([[numerators[1], products], [products, denominators[1]]]) / 3_000 - np.outer(means, means)
    independent = np.tile([[1, 1], [1, -1], [-1, 1], [-1, -1]], (750, 1))
    total, size = (means + independent @ np.linalg.cholesky(covariances).T).T
    return sample_of(values_of(total, size), np.ones(3_000)).summary


@pytest.mark.parametrize(
    ("control", "candidate", "interval"),
    [
        pytest.param(
            proportion(1_396, 3_000), proportion(2_422, 3_461), (0.19804879694, 0.27088002903), id="proportion"
        ),
        pytest.param(
            SummaryStats(4_000, 1.65, 4.67), SummaryStats(4_100, 1.9, 6.2), (0.09221443100, 0.40778556900), id="mean"
        ),
        pytest.param(
            ratio((6_000, 15_000), (1_800, 1_800), 3_500),
            ratio((6_300, 16_500), (1_900, 1_900), 3_900),
            (-0.26787953745, 0.23279181815),
            id="ratio",
        ),
    ],
)
def test_intervals_match_growthbook(
    control: SummaryStats, candidate: SummaryStats, interval: tuple[float, float]
) -> None:
    """From `SequentialTwoSidedTTest` of gbstats 0.8.0, which has no common variance and so may be a little narrower."""
    found = effect(control, candidate, tuned_to=5_000)
    assert (found.absolute.low, found.absolute.high) == pytest.approx(interval, abs=3e-4)


@pytest.mark.slow
def test_the_interval_width_matches_tea_tasting() -> None:
    import tea_tasting as tt  # noqa: PLC0415 - takes as long as all other imports of the tests
    from tea_tasting.aggr import Aggregates  # noqa: PLC0415

    control, candidate = SummaryStats(4_000, 1.65, 4.67), SummaryStats(4_100, 1.9, 6.2)
    summaries = [
        Aggregates(summary.count, {"value": summary.value}, {"value": summary.variance})
        for summary in (control, candidate)
    ]
    expected = max(
        float(found.effect_size_ci_upper) - float(found.effect_size)
        for equal in (False, True)
        for found in [
            tt.Mean("value", confidence_level=0.95, use_t=False, equal_var=equal).analyze_aggregates(*summaries)
        ]
    )
    assert half_width(control, candidate, 4_000, ALPHA) == pytest.approx(
        expected * sequential_boundary(8_100, 4_000, ALPHA) / FIXED
    )


@pytest.mark.parametrize("sign", [1, -1])
def test_the_relative_interval_ends_where_a_scaled_control_would_equal_the_treatment(sign: int) -> None:
    """The absolute and the relative interval agree on whether they exclude "no change"."""
    control, candidate = SummaryStats(4_000, sign * 1.65, 4.67), SummaryStats(4_000, sign * 1.9, 4.67)
    found = effect(control, candidate, tuned_to=4_000)
    assert found.relative.estimate == pytest.approx(sign * 0.25 / 1.65)
    for change in (found.relative.low, found.relative.high):
        assert change is not None
        scale = 1 + sign * change
        scaled = SummaryStats(control.count, control.value * scale, control.variance * scale**2)
        errors = (scaled.variance + candidate.variance) / 4_000
        assert abs(candidate.value - scaled.value) == pytest.approx(
            sequential_boundary(8_000, 4_000, ALPHA) * math.sqrt(errors)
        )


@pytest.mark.parametrize(
    ("control", "candidate", "rare"),
    [
        pytest.param(proportion(0, 1_200), proportion(1_200, 1_200), 1.0, id="total failure"),
        pytest.param(SummaryStats(500, 0.01, 1.0), SummaryStats(500, -0.02, 1.0), 1.0, id="around zero"),
        pytest.param(SummaryStats(2, 0.0, 0.0), SummaryStats(2, 0.0, 0.0), 0.0, id="two constant values"),
    ],
)
def test_no_relative_change_is_given_if_control_may_be_zero(
    control: SummaryStats, candidate: SummaryStats, rare: float
) -> None:
    found = effect(control, candidate, tuned_to=5_000, rare=rare)
    assert found.relative is None
    assert found.absolute.low <= found.absolute.estimate <= found.absolute.high


@pytest.mark.parametrize(("control", "candidate"), [(3, 2), (2, 3), (0, 0)])
def test_rare_events_get_a_verdict_with_enough_units(control: int, candidate: int) -> None:
    """A difference of over 0.1 points can be ruled out after about 14,000 units per variation."""
    found = effect(proportion(control, 14_000), proportion(candidate, 14_000), 5_000, alpha=0.01, rare=1.0)
    assert found.absolute.high < 0.001
    assert found.absolute.high > 7 / 14_000, "so many events may have failed to come by chance"


def test_the_primary_metric_gets_most_of_the_error_budget() -> None:
    budget = ErrorBudget(candidates=2, metrics=5, tuned_to=5_000)
    assert (2 * budget.metric("primary").alpha, 2 * budget.final.alpha) == pytest.approx((0.025, 0.035))
    assert 2 * 4 * budget.metric("guardrail").alpha == pytest.approx(0.02)
    assert 2 * 30 * budget.segments(30).alpha == pytest.approx(0.01)


def test_a_guardrail_shares_its_error_rate_with_a_planned_final_analysis() -> None:
    false_winners, false_passes = total_errors(units=50_000, looks=100, experiments=20_000)
    assert 0.018 < false_winners < 0.025
    assert 0.04 < false_passes < 0.05
    unplanned = ErrorBudget(1, 5, 5_000)
    assert unplanned.guardrail_limit.alpha == pytest.approx(2 * 0.05)


@pytest.mark.slow
def test_a_final_analysis_needs_only_slightly_more_units_than_a_fixed_horizon_test() -> None:
    assert 1 < units_for_power(0.6, 0.05, experiments=400, has_final=True) < 1.25


def test_a_wrong_split_has_a_low_p_value() -> None:
    assert split_p_value([1_000, 1_200], [0.5, 0.5]) == pytest.approx(0.00343, abs=5e-6)
    assert split_p_value([1_000, 1_010], [0.5, 0.5]) > 0.5


@pytest.mark.parametrize(
    ("marked", "units", "expected"),
    [
        pytest.param([0, 90], [3_700, 3_800], True, id="only one variation falls back"),
        pytest.param([44, 44], [3_700, 3_800], False, id="both alike"),
        pytest.param([1, 6], [3_700, 3_800], False, id="too few to tell"),
        pytest.param([500, 25], [9_500, 500], False, id="alike at an uneven split"),
        pytest.param([3_250, 2_900], [3_700, 3_800], True, id="one variation answers less"),
        pytest.param([0, 0], [0, 100], False, id="a variation without units"),
        pytest.param([0, 0], [0, 0], False, id="no units"),
    ],
)
def test_proportions_differ_only_beyond_chance(marked: list[int], units: list[int], expected: bool) -> None:  # noqa: FBT001 - the expectation
    assert proportions_differ(marked, units) == expected


@pytest.mark.parametrize(
    ("refused", "expected"),
    [
        pytest.param([90_000, 92_000], False, id="many, alike"),
        pytest.param([90_000, 12_000], True, id="most of one variation"),
        pytest.param([0, 0], False, id="none"),
    ],
)
def test_rates_of_records_differ_only_beyond_chance(refused: list[int], expected: bool) -> None:  # noqa: FBT001 - the expectation
    """A unit has any number of records, so there may be more of them than units."""
    assert rates_differ(refused, [3_700, 3_800]) == expected


def test_weights_that_are_all_equal_change_nothing() -> None:
    values = np.random.default_rng(1).lognormal(size=500)
    summary = sample_of(values_of(values), np.full(500, 0.3)).summary
    assert (summary.count, summary.value, summary.variance) == pytest.approx((500, values.mean(), values.var(ddof=1)))
    assert WeightedDistribution.of(values, np.full(500, 0.3)).quantiles(np.array(0.9)) == pytest.approx(
        np.quantile(values, 0.9)
    )


@pytest.mark.parametrize("quantiles", [[0, 0.5, 0.95, 1], [0.94, 0.95], [0.5]])
@pytest.mark.parametrize("count", [500, 200_000])
def test_a_weighted_quantile_matches_numpy(count: int, quantiles: list[float]) -> None:
    values, weights = np.random.default_rng(1).lognormal(size=(2, count))
    quantiles = np.array(quantiles)
    assert WeightedDistribution.of(values, np.ones(count)).quantiles(quantiles) == pytest.approx(
        np.quantile(values, quantiles)
    )
    expected = np.quantile(values, quantiles, weights=weights, method="inverted_cdf")
    assert WeightedDistribution.of(values, weights).quantiles(quantiles) == pytest.approx(expected)


@pytest.mark.parametrize("quantile", [None, 0.9])
def test_identical_calls_of_one_unit_do_not_narrow_the_interval(quantile: float | None) -> None:
    values = np.random.default_rng(1).lognormal(size=2_000)
    calls = pa.array([[value] * 10 for value in values], pa.list_view(pa.float64()))
    by_unit = sample_of(values_of(values), np.ones(2_000), quantile).summary
    by_call = sample_of(values_of(10 * values, np.full(2_000, 10.0), calls), np.ones(2_000), quantile).summary
    assert (by_call.count, by_call.value) == pytest.approx((by_unit.count, by_unit.value), rel=0.01)
    assert by_call.variance == pytest.approx(by_unit.variance, rel=0.1)


@pytest.mark.slow
def test_the_interval_of_a_quantile_covers_the_true_quantile() -> None:
    rng = np.random.default_rng(1)
    errors = np.array([-FIXED, FIXED])
    limits = [WeightedDistribution.of(rng.lognormal(size=2_000)).limits(0.95, 2_000, errors) for _ in range(1_000)]
    true = np.exp(1.6448536)
    assert 0.935 < np.mean([low < true < high for low, high in limits]) < 0.97


@pytest.mark.slow
@pytest.mark.parametrize("split", SPLITS.values())
@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_healthy_experiments_raise_few_false_alarms(kind, split: float) -> None:  # type: ignore[no-untyped-def]
    """For the full table, see benchmarks/error-rates.md."""
    experiments = 300 if split == 0.5 and kind in (KINDS["mean, heavy tail"], KINDS["p95"]) else 60
    assert false_verdicts(kind, split, experiments=experiments, units=4_000, looks=20) <= 0.05


@pytest.mark.slow
@pytest.mark.parametrize(("name", "experiments"), [("proportion, 50%", 2_000), ("mean, heavy tail", 300), ("p95", 300)])
def test_a_guardrail_that_is_worse_by_its_margin_seldom_passes(name: str, experiments: int) -> None:
    assert 0 < false_passes(KINDS[name], 0.5, experiments=experiments, units=4_000, looks=5) <= 0.05


@pytest.mark.slow
def test_a_quantile_of_few_units_with_many_calls_keeps_its_error_rates():
    rates = small_test_errors(0.95, 25, ControlAndCandidate(30, 30), experiments=500)
    assert all(0 < rate <= 0.05 for rate in rates)
