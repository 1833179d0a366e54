"""Gateways publish each attempt when it ends, so rules see a failed attempt before its retry."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from benchmarks.canaries.traffic import ZERO
from contracts.durations import SECOND
from contracts.flags import load_contract
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.unit_values.observations import concatenate
from tests.support.steady_traffic import FLAG, harmed, steady
from unit_metrics.kernel.requests import Ending

RULES = ["{unusable: true}", "{failed: true, above: 0.1, window: 15m}"]


def first_signal(rule, duration, share, retry_ending, first_ending=Ending.FAILED):
    """Return the second of the first signal, if a share of the candidate's first attempts fails from second 0.

    In both variations, a twentieth of the first attempts always fails. Each rule sees only what is published by then.
    """
    usual = steady(apart=0.5, control_apart=0.5, until=400)
    usual = replace(usual, seconds=usual.seconds * duration)
    failure = {"ending": first_ending, "seconds": 1}
    first = harmed(usual.changed(usual.luck < 0.05, **failure), share, **failure)
    retries = harmed(usual, ending=retry_ending).at(first.is_harmed).shifted(2)
    retries = replace(retries, luck=retries.luck + 1, seconds=np.where(retries.ending, 1, duration))

    text = FLAG.replace("{unusable: true, OPTIONS}", rule).replace("STATE", "canary")
    [detector] = detectors_of(load_contract(text, "answer.yaml"))
    tables = [*first.events(), *retries.events()]
    tables = [table.drop(["trace_id"]).append_column("trace_id", table["unit_id"]) for table in tables]
    for second in range(20, 400, 20):
        now = ZERO + second * SECOND
        published = (table.filter(pc.field("record_time").cast(pa.int64()) < now) for table in tables)
        observations = concatenate([*map(detector.observe, published)])
        if any(find_signal_changes(detector, observations, TimeRange(now - 20 * SECOND, now), {})):
            return second
    return None


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("duration", [2, 60, 120])
@pytest.mark.parametrize("share", [0.3, 1])
def test_a_retry_that_is_still_running_is_no_failure(rule, duration, share):
    assert first_signal(rule, duration, share, Ending.USABLE) is None


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("duration", [2, 60])
def test_failed_retries_are_stopped_once_another_retry_would_have_ended(rule, duration):
    assert first_signal(rule, duration, 1, Ending.FAILED) <= duration + 60


@pytest.mark.parametrize("ending", [Ending.REFUSED, Ending.EMPTY])
def test_an_unusable_answer_may_be_retried_too(ending):
    assert first_signal(RULES[0], 60, 1, Ending.USABLE, first_ending=ending) is None


def test_the_slow_steps_of_an_agent_delay_no_signal():
    assert first_signal(RULES[1], 120, 1, Ending.FAILED, first_ending=Ending.USABLE) <= 60
