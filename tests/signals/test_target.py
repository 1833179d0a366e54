"""A signal of a threshold rule says whether the variation that a rollback serves is any healthier."""

import numpy as np
import pytest

from contracts.flags import load_contract
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from tests.support.signals.traffic import MINUTE, START, contract_with, traffic

FAILURES = contract_with("failures: {failed: true, above: 0.05, window: 15m, minimumUnits: 100}")


def signals_of(contract, events):
    [detector] = detectors_of(contract)
    changes = find_signal_changes(detector, detector.observe(events), TimeRange(START, START + 60 * MINUTE), {})
    return [signal for signal in {each.id: each for each in changes}.values() if signal.variation == "candidate"]


def failing(candidate, control, control_until=60):
    def share(minute, variation):
        rate = np.where(variation == "candidate", candidate, np.where(minute < control_until, control, 0.005))
        return np.where(minute > 20, rate, 0.005)

    return traffic(failures=share)


@pytest.mark.parametrize(
    ("candidate", "control", "helps"), [(0.4, 0.005, True), (0.4, 0.4, False), (0.2, 0.5, False), (0.95, 0.08, True)]
)
def test_a_rollback_helps_only_if_the_target_is_healthier(candidate, control, helps):
    signals = signals_of(FAILURES, failing(candidate, control))
    assert signals[-1].rollback_helps == helps
    numbers = signals[-1].evidence.numbers
    assert numbers["target_units"] == pytest.approx(70 * numbers["lately_minutes"], rel=0.3)
    assert len(signals) == 1 or helps


def test_harm_that_outlasts_a_shared_outage_raises_a_new_signal():
    shared, own = signals_of(FAILURES, failing(0.4, 0.4, control_until=35))
    assert (shared.rollback_helps, own.rollback_helps) == (False, True)
    assert "control has" in shared.summary
    assert START + 35 * MINUTE < shared.ended <= own.time < START + 50 * MINUTE


def test_a_rule_on_a_mean_also_compares_the_rollback_target():
    contract = contract_with("dear: {metric: cost, above: 0.002, window: 15m}")
    [shared] = signals_of(contract, traffic(latency=lambda minute, _: np.where(minute > 20, 4, 1)))
    [own] = signals_of(contract, traffic(latency=lambda minute, of: np.where((minute > 20) & (of != "control"), 4, 1)))
    assert (shared.rollback_helps, own.rollback_helps) == (False, True)


def test_the_health_of_a_rollback_target_is_not_inferred_from_control_if_their_models_differ():
    before, _, after = FAILURES.text.rpartition("support_model_a")
    [signal] = signals_of(load_contract(f"{before}another_provider{after}", "flag.yaml"), failing(0.4, 0.4))
    assert signal.rollback_helps
    assert "target" not in signal.evidence.numbers
