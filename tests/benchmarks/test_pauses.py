"""The simulation of pauses shows what the contrast is for."""

import pytest

from benchmarks.error_rates.pauses import PausedTest
from contracts.durations import DAY
from unit_metrics.kernel.spans import TimeSpan

pytestmark = pytest.mark.slow


def test_a_long_pause_passes_a_worse_candidate_only_without_the_contrast():
    expansions = PausedTest("count", TimeSpan(DAY, 4 * DAY)).play(1_000)
    assert expansions.worse_passes < 0.05
    assert expansions.worse_passes_uncorrected > 0.1
    assert expansions.equal_passes > 0.4
