"""A signal of a threshold rule says whether the variation that a rollback serves is any healthier."""

import numpy as np
import pytest

from contracts.durations import SECOND
from contracts.flags import load_contract
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.statistics.spans import SpanShares
from signals.statistics.target import TargetComparison
from tests.support.signals.traffic import MINUTE, START, contract_with, events, traffic
from unit_metrics.kernel.spans import TimeSpan

FAILURES = contract_with("failures: {failed: true, above: 0.05, window: 15m, minimumUnits: 100}")


def signals_of(contract, table):
    [detector] = detectors_of(contract)
    changes = find_signal_changes(detector, detector.observe(table), TimeRange(START, START + 60 * MINUTE), {})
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
    assert 0 < numbers["target_units"] <= 1.3 * 70 * numbers["incident_minutes"]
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


def follow_live(*changes, until=400):
    """Return the candidate's signals, at five requests per second each. A change is a variation, a span, a duration."""
    second = np.arange(-900, until, 0.1)
    variation = np.where(np.arange(len(second)) % 2, "control", "candidate")
    takes = np.zeros(len(second))
    for name, since, stop, seconds in changes:
        takes[(variation == name) & (second >= since) & (second < stop)] = seconds
    began = START + (second * SECOND).astype(np.int64)
    published = began + (takes * SECOND).astype(np.int64)
    columns = {"kind": "exposure", "event": "exposed", "unit_id": second.astype(str), "variation": variation}
    [detector] = detectors_of(FAILURES)
    observations = detector.observe(events(event_time=began, record_time=published, failed=takes > 0, **columns))

    latest, signals = {}, {}
    for now in range(START, START + until * SECOND, 20 * SECOND):
        known = observations.at(observations.arrival < now)
        for signal in find_signal_changes(detector, known, TimeRange(now - 20 * SECOND, now), latest):
            latest[signal.scope] = signals[signal.id] = signal
    return [signal for signal in signals.values() if signal.variation == "candidate"]


@pytest.mark.parametrize("takes", [0.3, 2, 30])
def test_the_rollback_follows_at_once_when_the_target_recovers_alone(takes):
    shared, own = follow_live(("candidate", 0, 400, takes), ("control", 0, 120, takes), until=240)
    assert (shared.rollback_helps, own.rollback_helps, own.ended) == (False, True, None)
    assert shared.ended == own.time <= START + (120 + takes + 40) * SECOND


def test_a_target_that_hangs_is_not_healthier():
    [signal] = follow_live(("candidate", 0, 400, 1), ("control", 0, 400, 900), until=200)
    assert not signal.rollback_helps
    assert signal.summary.endswith("but control has not answered in that time")


def test_a_target_that_recovers_a_few_seconds_earlier_is_not_healthier():
    [signal] = follow_live(("candidate", 0, 135, 1), ("control", 0, 120, 1), until=240)
    assert not signal.rollback_helps


INCIDENT = TimeSpan(0, MINUTE)


def comparison(own, target, before=(0, 0)):
    """Compare with a threshold of 5%. Each variation has units and failures; `before` has their earlier units."""

    def measure(span):
        units, hits = np.array([own, target] if span.until > 0 else [(before[0], 0), (before[1], 0)], float).T
        return SpanShares(units, hits / np.maximum(units, 1), units, hits)

    return TargetComparison(measure, 0, 1, 0.05, is_upper=True)


@pytest.mark.parametrize(
    ("own", "target", "is_repeated", "is_healthier"),
    [
        ((200, 60), (20, 1), False, True),
        ((200, 60), (80, 10), False, False),
        ((200, 60), (120, 15), False, True),
        ((200, 60), (180, 22), True, False),
        ((200, 60), (240, 29), True, True),
        ((20_000, 6_000), (20_000, 3_400), False, True),
        ((20_000, 6_000), (20_000, 3_600), False, False),
    ],
)
def test_a_target_beyond_the_threshold_must_be_clearly_better(own, target, is_repeated, is_healthier):
    numbers = comparison(own, target).describe([INCIDENT], is_repeated=is_repeated)
    assert numbers["target_is_healthier"] == is_healthier


def test_one_failed_request_does_not_show_that_the_target_has_recovered():
    assert not comparison((1, 1), (40, 0)).describe([INCIDENT], is_repeated=True)["target_is_healthier"]


@pytest.mark.parametrize(("target", "is_undecided"), [((5, 0), True), ((40, 0), False), ((5, 2), False)])
def test_an_outage_waits_while_the_target_looks_better_on_few_units(target, is_undecided):
    assert comparison((100, 40), target).is_undecided(INCIDENT) == is_undecided


@pytest.mark.parametrize(
    ("units", "before", "minutes", "hangs"),
    [
        (149, (100, 100), 1, True),
        (151, (100, 100), 1, False),
        (99, (100, 0), 1, False),
        (99, (100, 100), 9.9, True),
        (99, (100, 100), 10, False),
    ],
)
def test_a_silent_target_hangs_unless_its_units_went_to_the_variation(units, before, minutes, hangs):
    numbers = comparison((units, units), (0, 0), before).describe([TimeSpan(0, minutes * MINUTE)], is_repeated=False)
    assert numbers.get("target_is_healthier") == (0 if hangs else None)
