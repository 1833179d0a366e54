"""Decisions about ordinary services follow the five laws of `benchmarks/laws/laws.py`."""

import pytest

from benchmarks.laws.habits import HABITS
from benchmarks.laws.laws import LAWS, decision_of, twins
from benchmarks.laws.services import SHAPES, Service

pytestmark = pytest.mark.slow

SEEDS = range(12)
FOR_EACH_COMMIT = ["twins-0", "delay-1"]


def assert_met(demands):
    for demand in demands:
        decision = decision_of(demand.service)
        assert demand.is_met(decision), f"{demand.service}, {demand.change}: {decision}"


@pytest.mark.nightly(except_for=FOR_EACH_COMMIT)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("law", LAWS)
def test_a_drawn_service_follows_the_law(law, seed):
    assert_met(LAWS[law](Service.draw(seed)))


@pytest.mark.nightly
@pytest.mark.parametrize("habit", HABITS)
def test_no_habit_alone_holds_a_winner(habit):
    assert_met(twins(Service("better", (habit,), ("sum_increase",), paying_share=0.5)))


@pytest.mark.nightly
@pytest.mark.parametrize("paying_share", [0.5, 1])
def test_no_shape_of_a_metric_differs_between_twins(paying_share):
    verdicts = decision_of(Service("better", shapes=(*SHAPES,), paying_share=paying_share)).verdicts
    assert {verdicts[name] for name in SHAPES} == {"as_good"}


@pytest.mark.nightly
def test_a_winner_still_wins_after_an_outage_of_control():
    assert decision_of(Service("better", outage_of=("control",))).ships
