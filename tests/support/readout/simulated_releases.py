"""Scenarios for tests: a plain one, changed in the traits that a test is about."""

from dataclasses import replace
from typing import Any, Final

from benchmarks.releases.scenario import Scenario

_PLAIN: Final = Scenario(
    seed=1,
    truth="equal",
    worse_metric=None,
    gain_shape="constant",
    fallback_share=0,
    failure_share=0,
    unit="conversation",
    weekend_traffic=1,
    drift=0,
    feed_fault=None,
    window_days=1 / 24,
    solved_aggregate="last",
    latency_aggregate="max",
    has_primary_margin=True,
    has_allocation=True,
    has_ample_units=True,
    minimum_days=None,
    editing="on_time",
    first_share=0.5,
    last_share=0.8,
    incident_day=None,
)


def scenario(**traits: Any) -> Scenario:  # any field of Scenario
    return replace(_PLAIN, **traits)
