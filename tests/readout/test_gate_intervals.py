"""The intervals of the offline gate agree with SciPy's, whose import takes seconds."""

import numpy as np
import pytest
from scipy import stats

from benchmarks.error_rates.gate import QUALITY
from readout.decide.gate.intervals import confidence_limit
from readout.decide.gate.scores import PairedScore

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("lost", "cases"), [(0, 20), (3, 100), (81, 263)])
def test_the_bound_equals_clopper_pearson_if_cases_only_get_worse(lost, cases):
    exact = stats.binomtest(lost, cases).proportion_ci(0.9, "exact")
    control = {str(case): [1] for case in range(cases)}
    candidate = control | {str(case): [0] for case in range(lost)}
    row = PairedScore(QUALITY, control, candidate).row("score", "candidate")
    assert row.low == pytest.approx(-exact.high, rel=0.04)


def test_with_many_cases_the_interval_is_the_paired_t_interval():
    pairs = np.random.default_rng(1).random((2_000, 2))
    expected = stats.ttest_rel(pairs[:, 1], pairs[:, 0]).confidence_interval(0.9)
    assert [confidence_limit(pairs, *end).absolute for end in (((1, 0), 0.05), ((0, 1), 0.95))] == pytest.approx(
        [*expected], abs=0.0015
    )
