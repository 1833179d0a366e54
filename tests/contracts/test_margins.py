"""Margins as people write them in flag files."""

import pytest

from contracts.metrics.margins import Margin


@pytest.mark.parametrize(
    ("written", "margin"),
    [
        ("10%", Margin(0.1, is_relative=True)),
        ("2.5 %", Margin(0.025, is_relative=True)),
        (0.01, Margin(0.01, is_relative=False)),
        (50, Margin(50.0, is_relative=False)),
    ],
)
def test_a_margin_is_a_share_of_control_or_in_the_metrics_own_unit(written, margin):
    assert Margin.of(written) == margin


@pytest.mark.parametrize("written", ["a tenth", "0.1", "-5%", 0, -1, True, None, float("nan"), float("inf"), "0%"])
def test_invalid_margins_are_refused_with_an_example(written):
    with pytest.raises(ValueError, match="such as 10%"):
        Margin.of(written)
