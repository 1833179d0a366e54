"""Gateways publish each attempt when it ends, so rules see a failed attempt before its retry."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from benchmarks.error_rates.canaries.traffic import ZERO
from contracts.durations import SECOND
from contracts.flags import load_contract
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.unit_values.observations import concatenate
from tests.support.steady_traffic import FLAG, harmed, steady
from unit_metrics.kernel.requests import Ending

pytestmark = pytest.mark.nightly

RULES = ["{unusable: true}", "{failed: true, above: 0.1, window: 15m}"]
RULES_ON_FAILURES = ["{unusable: true, latencyFactor: 100}", RULES[1]]  # a backoff also makes a request slow


def first_signal(
    rule, duration, share, retry_ending, first_ending=Ending.FAILED, *, backoff=1, key="trace_id", usual_share=0.05
):
    """Return the second of the first signal, if a share of the candidate's first attempts fails from second 0.

    In both variations, `usual_share` of the first attempts always fails.
    Each rule sees only what is published by then.
    """
    usual = steady(apart=0.5, control_apart=0.5, until=400)
    usual = replace(usual, seconds=usual.seconds * duration)
    failure = {"ending": first_ending, "seconds": 1}
    first = harmed(usual.changed(usual.luck < usual_share, **failure), share, **failure)
    retries = harmed(usual, ending=retry_ending).at(first.is_harmed).shifted(1 + backoff)
    retries = replace(retries, luck=retries.luck + 1, seconds=np.where(retries.ending, 1, duration))

    text = FLAG.replace("{unusable: true, OPTIONS}", rule).replace("STATE", "canary")
    [detector] = detectors_of(load_contract(text, "answer.yaml"))
    tables = [*first.events(), *retries.events()]
    tables = [table.drop([key]).append_column(key, table["unit_id"]) for table in tables]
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


@pytest.mark.slow_variations
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("duration", [2, 60])
def test_failed_retries_are_stopped_once_another_retry_would_have_ended(rule, duration):
    assert first_signal(rule, duration, 1, Ending.FAILED) <= duration + 60


@pytest.mark.slow_variations
@pytest.mark.parametrize("rule", RULES_ON_FAILURES)
@pytest.mark.parametrize(("key", "backoff"), [("trace_id", 45), ("user_request_id", 90)])
def test_a_retry_after_the_usual_backoff_is_no_failure(rule, key, backoff):
    assert first_signal(rule, 2, 1, Ending.USABLE, backoff=backoff, key=key) is None


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES_ON_FAILURES)
def test_with_request_ids_even_the_first_backoff_is_awaited(rule):
    first_retries = {"key": "user_request_id", "usual_share": 0}
    assert first_signal(rule, 2, 1, Ending.USABLE, backoff=45, **first_retries) is None
    assert first_signal(rule, 2, 1, Ending.USABLE, backoff=120, **first_retries) is not None
    assert first_signal(rule, 2, 1, Ending.FAILED, **first_retries) <= 80


@pytest.mark.slow
@pytest.mark.parametrize("ending", [Ending.REFUSED, Ending.EMPTY])
def test_an_unusable_answer_may_be_retried_too(ending):
    assert first_signal(RULES[0], 60, 1, Ending.USABLE, first_ending=ending) is None


def test_the_slow_steps_of_an_agent_delay_no_signal():
    assert first_signal(RULES[1], 120, 1, Ending.FAILED, first_ending=Ending.USABLE) <= 60
