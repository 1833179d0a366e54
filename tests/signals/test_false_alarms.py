"""Healthy experiments raise no signal, and harm is found in minutes. The benchmark runs many more experiments."""

import numpy as np
import pytest

from benchmarks.error_rates.rollback_alarms import alarms, minutes_to_signal


@pytest.mark.nightly
@pytest.mark.slow
def test_healthy_experiments_raise_no_signal() -> None:
    assert not alarms(experiments=10, days=3).any()


def test_harm_at_night_is_found_within_an_hour() -> None:
    assert np.median(minutes_to_signal(0.3, units=20, runs=100)) < 60


def test_a_jump_to_thirty_percent_is_found_in_three_minutes() -> None:
    assert np.quantile(minutes_to_signal(0.3, units=1_000, runs=200), 0.95) < 3
