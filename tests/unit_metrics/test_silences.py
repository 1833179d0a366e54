"""The statistical test for traffic that has stopped."""

import pytest

from unit_metrics.experiments.silences import has_stopped


@pytest.mark.parametrize(
    ("expected", "came", "burst", "is_stop"),
    [
        pytest.param(19, 0, 1, False, id="rare is not absent"),
        pytest.param(20, 0, 1, True, id="too many to miss"),
        pytest.param(20, 1, 1, False, id="one of few came"),
        pytest.param(1_000, 20, 1, True, id="strays"),
        pytest.param(1_000, 21, 1, False, id="a trickle"),
        pytest.param(99, 0, 5, False, id="few bursts"),
    ],
)
def test_a_silence_is_reported_only_if_chance_cannot_explain_it(expected, came, burst, is_stop):
    assert has_stopped(expected, came, burst) == is_stop
