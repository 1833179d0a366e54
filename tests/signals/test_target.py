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


@pytest.mark.slow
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


@pytest.mark.nightly
@pytest.mark.slow_variations
@pytest.mark.parametrize("takes", [0.3, 2, 30])
def test_the_rollback_follows_at_once_when_the_target_recovers_alone(takes):
    shared, own = follow_live(("candidate", 0, 400, takes), ("control", 0, 120, takes), until=240)
    assert (shared.rollback_helps, own.rollback_helps, own.ended) == (False, True, None)
    assert shared.ended == own.time <= START + (120 + takes + 40) * SECOND


@pytest.mark.slow
def test_a_target_that_hangs_is_not_healthier():
    [signal] = follow_live(("candidate", 0, 400, 1), ("control", 0, 400, 900), until=200)
    assert not signal.rollback_helps
    assert signal.summary.endswith("but control has not answered in that time")


@pytest.mark.slow
def test_a_target_that_recovers_a_few_seconds_earlier_is_not_healthier():
    [signal] = follow_live(("candidate", 0, 135, 1), ("control", 0, 120, 1), until=240)
    assert not signal.rollback_helps


def with_cancellations(seconds_apart, *, extra=(), all_fail=(0, 0), control_until=np.inf):
    """Return whether each of the candidate's signals asks for a rollback, if a tenth of all requests go unanswered.

    Times are seconds after four hours. The candidate has `extra` unanswered requests, and an outage during `all_fail`.
    """
    second = np.arange(-4 * 3_600, 1_800, seconds_apart) + 0.9 * seconds_apart
    number = np.arange(len(second))
    is_candidate = (number % 2 == 1) | (second >= control_until)
    failed = np.isin(number % 20, [8, 9]) | (is_candidate & (second >= all_fail[0]) & (second < all_fail[1]))
    second, is_candidate, failed = (
        np.append(second, extra),
        [*is_candidate, *[True] * len(extra)],
        [*failed, *[True] * len(extra)],
    )
    table = events(
        kind="exposure",
        event="exposed",
        event_time=START + (second * SECOND).astype(np.int64),
        unit_id=np.arange(len(second)).astype(str),
        variation=np.where(is_candidate, "candidate", "control"),
        failed=np.array(failed),
    )
    [detector] = detectors_of(FAILURES)
    changes = find_signal_changes(
        detector, detector.observe(table), TimeRange(START - 30 * MINUTE, START + 30 * MINUTE), {}
    )
    return [signal.rollback_helps for signal in changes if signal.variation == "candidate"]


def test_a_few_seconds_without_a_request_of_control_roll_nothing_back():
    assert with_cancellations(5, extra=[5, 6, 7, 8, 9]) == [False]


@pytest.mark.parametrize(("seconds", "helps"), [(20, [False]), (120, [False, True])])
def test_harm_on_top_of_shared_cancellations_must_outlast_a_blip(seconds, helps):
    assert with_cancellations(0.5, all_fail=(0, seconds)) == helps


@pytest.mark.parametrize(("all_fail", "helps"), [((0, 0), [False]), ((1_200, 1_320), [False, True])])
def test_a_winner_is_rolled_back_for_an_outage_but_not_for_cancellations_that_control_had_too(all_fail, helps):
    assert with_cancellations(0.5, control_until=0, all_fail=all_fail) == helps


INCIDENT = TimeSpan(0, MINUTE)


def comparison(own, target, before=(0, 0), silence=INCIDENT):
    """Compare with a threshold of 5%. Each variation has units and failures; `before` has their earlier units."""

    def measure(span):
        during = np.array([own, target], float) * (span.until > 0)
        earlier = np.array([(before[0], 0), (before[1], 0)], float) * (span.since < 0)
        units, hits = (during + earlier).T
        return SpanShares(units, hits / np.maximum(units, 1), units, hits)

    return TargetComparison(measure, 0, 1, 0.05, is_upper=True, silence=silence)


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


@pytest.mark.parametrize(("minutes", "units", "is_undecided"), [(9.9, 5, True), (10, 5, False), (1, 2, False)])
def test_waiting_ends_after_ten_minutes_and_a_few_stray_requests_cause_none(minutes, units, is_undecided):
    assert comparison((100, 40), (units, 0)).is_undecided(TimeSpan(0, minutes * MINUTE)) == is_undecided


@pytest.mark.parametrize(
    ("units", "before", "minutes", "hangs"),
    [
        (149, (100, 100), 1, True),
        (151, (100, 100), 1, False),
        (99, (100, 0), 1, False),
        (99, (100, 100), 9.9, True),
        (99, (100, 100), 10, False),
        (30, (13, 13), 1, True),
        (30, (14, 14), 1, False),
        (99, (100, 3), 1, False),
        (99, (100, 5), 1, True),
    ],
)
def test_a_silent_target_hangs_unless_its_units_went_to_the_variation(units, before, minutes, hangs):
    span = TimeSpan(0, minutes * MINUTE)
    numbers = comparison((units, units), (0, 0), before, span).describe([span], is_repeated=False)
    assert numbers.get("target_is_healthier") == (0 if hangs else None)
