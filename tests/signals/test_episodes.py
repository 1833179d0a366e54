"""A signal lasts as long as the harm: a day with nights, rollbacks and restarts in event time."""

from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from tests.support.signals.rules import FALLBACKS, during, raised, signals_of
from tests.support.signals.traffic import MINUTE, START, contract_with, events, published_late, traffic

SILENCE = "silence: {for: 10m}"


def rolled_back(found: pa.Table, begin: int, end: int) -> pa.Table:
    """Return the events as if all units of these minutes had got the fallback."""
    minute = (found["event_time"].cast(pa.int64()).to_numpy() - START) / MINUTE
    variation = np.where((minute >= begin) & (minute < end), "fallback", found["variation"].to_pylist())
    return found.set_column(found.column_names.index("variation"), "variation", pa.array(variation))


def minutes(found: pa.Table, rules: str, until: int, metrics: str = "") -> list[tuple[str | None, int, int | None]]:
    """Return the variation of each signal, and the minutes in which it began and ended."""
    return [
        (each.variation, (each.time - START) // MINUTE, each.ended and (each.ended - START) // MINUTE)
        for each in raised(found, rules, until, metrics)
    ]


@pytest.mark.slow
def test_continuous_harm_raises_one_signal() -> None:
    [(variation, began, ended)] = minutes(traffic(minutes=400, fallbacks=during((100, 400))), FALLBACKS, 400)
    assert (variation, ended) == ("candidate", None)
    assert 100 < began < 105


def test_harm_after_a_repair_is_another_signal() -> None:
    """The first harm is still in the last 15 minutes when the second begins."""
    found = traffic(minutes=80, fallbacks=during((30, 39), (46, 80)))
    (_, first, repaired), (_, second, ended) = minutes(found, FALLBACKS, 80)
    assert 30 < first < 35
    assert 39 < repaired < 46 < second < 51
    assert ended is None


@pytest.mark.slow
def test_a_rollback_ends_the_signal_without_raising_a_new_signal() -> None:
    found = rolled_back(traffic(minutes=200, fallbacks=during((60, 70), (130, 200))), 70, 130)
    (first, second) = minutes(found, f"{FALLBACKS}\n{SILENCE}", 200)
    assert [first[0], second[0]] == ["candidate", "candidate"]
    assert 70 < first[2] < 80
    assert 130 < second[1] < 135


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("share", [0.3, 1.0])
@pytest.mark.parametrize("units_a_minute", [30, 140, 600])
@pytest.mark.parametrize("healthy", [0, 6])
def test_harm_after_a_short_rollback_is_another_signal(share: float, units_a_minute: int, healthy: int) -> None:
    harm = during((30, 42), (46 + healthy, 80), share=share)
    found = rolled_back(traffic(minutes=80, units_a_minute=units_a_minute, fallbacks=harm), 42, 46)
    (_, _, first_ended), (_, second, ended) = minutes(found, FALLBACKS, 80)
    assert 42 < first_ended < 46 <= second - healthy < 58
    assert ended is None


def test_harm_after_the_feature_was_switched_off_is_another_signal() -> None:
    found = rolled_back(traffic(fallbacks=during((30, 60))), 40, 44)
    found = found.filter(pa.compute.not_equal(found["variation"], "fallback"))
    assert [ended for *_, ended in minutes(found, FALLBACKS, 60)] == [43, None]


def test_harm_in_traffic_that_comes_in_bursts_is_one_signal() -> None:
    found = traffic(minutes=90, units_a_minute=400, fallbacks=during((20, 90)))
    minute = (found["event_time"].cast(pa.int64()).to_numpy() - START) / MINUTE
    assert len(minutes(found.filter(pa.array(minute % 4.5 < 1)), FALLBACKS, 90)) == 1


def test_a_severe_issue_after_a_restart_is_another_signal() -> None:
    """The report during the rollback is about an earlier answer."""
    reports = events(
        kind="guardrail",
        event_time=[START + minute * MINUTE for minute in (30, 34, 41)],
        unit_id="conv_1",
        variation="candidate",
        guardrail="unsafe",
        severity="severe",
        values=[[("value", 1.0)]] * 3,
    )
    rule = "unsafe: {guardrails: [unsafe], confirmed: false}"
    assert minutes(pa.concat_tables([traffic(), reports]), rule, 60) == [("candidate", 30, None)]
    restarted = pa.concat_tables([rolled_back(traffic(), 31, 35), reports])
    assert minutes(restarted, rule, 60) == [("candidate", 30, 35), ("candidate", 41, None)]


def test_harm_is_detected_with_few_units_at_night() -> None:
    found = traffic(minutes=600, units_a_minute=8, fallbacks=during((480, 600), share=0.25))
    [(variation, began, _)] = minutes(found, FALLBACKS, 600)
    assert variation == "candidate"
    assert 480 < began < 520


@pytest.mark.slow
def test_a_slowly_rising_error_rate_is_detected_soon_after_crossing_the_threshold() -> None:
    """The error rate crosses the threshold after two hours."""

    def drifting(minute: Any, variation: Any) -> Any:
        return np.where(variation == "candidate", 0.03 + 0.02 * minute / 120, 0.03)

    [(_, began, _)] = minutes(traffic(minutes=300, fallbacks=drifting), FALLBACKS, 300)
    assert 120 < began < 280


def test_outcomes_that_are_always_late_are_not_missing() -> None:
    found = published_late(traffic(minutes=90), 12)
    published = found["record_time"].cast(pa.int64()).to_numpy()
    assert minutes(found.filter(pa.array(published < START + 90 * MINUTE)), SILENCE, 90) == []


def test_an_ended_experiment_raises_no_missing_telemetry_signal() -> None:
    """Nobody uses the flag any more after 40 minutes. The state before lets its silence be reported."""
    found = traffic(minutes=40)
    assert len(minutes(found, SILENCE, 70)) == 1
    ended = replace(contract_with(SILENCE), states=(("ab", START), ("cleanup", START + 45 * MINUTE)))
    assert signals_of(ended, found, 70) == []


def test_a_rule_with_an_upper_threshold_includes_units_without_an_event_in_its_rate() -> None:
    """Of 140 units a minute, one in ten is escalated, and one in three after an hour."""
    found, metric = (
        traffic(minutes=90),
        "escalated: {event: escalation, kind: proportion, aggregate: happened, window: 24h, goal: decrease}",
    )
    exposures = found.filter(pa.compute.equal(found["kind"], "exposure"))
    minute = (exposures["event_time"].cast(pa.int64()).to_numpy() - START) / MINUTE
    row = np.arange(len(exposures))
    escalated = exposures.filter(pa.array(np.where(minute < 60, row % 10 == 0, row % 3 == 0)))
    for name, value in {"kind": "outcome", "event": "escalation"}.items():
        escalated = escalated.set_column(escalated.column_names.index(name), name, pa.array([value] * len(escalated)))
    signals = minutes(
        pa.concat_tables([exposures, escalated]),
        "escalations: {metric: escalated, above: 0.2, window: 15m}",
        90,
        metric,
    )
    assert {variation for variation, *_ in signals} == {"control", "candidate"}
    assert all(60 < began < 70 for _, began, _ in signals)
