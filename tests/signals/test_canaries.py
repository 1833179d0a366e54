"""The short form of the scorecard in `benchmarks.error_rates.canaries`: each scenario on one service, in turn."""

from itertools import cycle

import numpy as np
import pytest

from benchmarks.error_rates.canaries.play import play, play_healthy_release
from benchmarks.error_rates.canaries.scenarios import HARMLESS, HARMS, SERVICES

pytestmark = pytest.mark.slow

WITH_CONTROL = ["5% of 2/s", "20% of 5/s", "1% of 100/s", "50% of 6/s"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("harm", "service"),
    [*zip(HARMS, cycle(WITH_CONTROL)), ("40% fail", "100% of 5/s"), ("half hang for 5 minutes", "agents, 20% of 2/s")],
)
def test_gross_harm_is_stopped_in_time(harm, service):
    rollback = play(HARMS[harm], SERVICES[service], np.random.default_rng(0), 900)
    assert rollback
    assert rollback.is_in_time


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("incident", "service"),
    [
        *zip(HARMLESS, cycle(reversed(WITH_CONTROL))),
        ("20 s of errors", "100% of 5/s"),
        ("both hang, control for longer", "agents, 20% of 2/s"),
    ],
)
def test_a_harmless_incident_rolls_nothing_back(incident, service):
    assert play(HARMLESS[incident], SERVICES[service], np.random.default_rng(0), 300) is None


def test_a_healthy_release_with_daily_blips_is_not_rolled_back():
    assert play_healthy_release(np.random.default_rng(0), days=3) == []
