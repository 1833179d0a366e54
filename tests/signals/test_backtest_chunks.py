"""A backtest in chunks gives the result of a backtest that has all events in memory."""

import numpy as np
import pytest

from contracts.durations import HOUR
from contracts.times import parse_time
from signals.backtest import BacktestEvents, backtest_rule, chunks, with_timeline
from signals.backtest.store import ObservationStore
from signals.rules.excluded_customers import watchers_of_exclusions
from signals.rules.kinds import detectors_of
from tests.support.signals.traffic import MINUTE, START, contract_with, traffic

pytestmark = pytest.mark.slow


def in_hours(spans, harmful, healthy):
    def values(minute, variation):
        is_during = np.any([(minute >= 60 * since) & (minute < 60 * until) for since, until in spans], axis=0)
        return np.where(is_during & (variation == "candidate"), harmful, healthy)

    return values


def assert_same_in_chunks(monkeypatch, rule, events, hours, fields=()):
    """Return the result, which must be the same in one chunk and in the shortest chunks."""
    [detector] = detectors_of(contract_with(f"rule: {rule}"))
    store = ObservationStore({each.key: each.observe(events) for each in (detector, *watchers_of_exclusions(detector))})
    history = BacktestEvents(START, START + hours * HOUR, len(events), store)
    assert len(chunks.RuleChunks(detector, history)) == 1
    whole = backtest_rule(detector, history)
    timeline = with_timeline(whole, detector, history)["curves"]

    monkeypatch.setattr(chunks, "FIRST_CHUNK_EVENTS", 1)
    monkeypatch.setattr(chunks, "MAX_CHUNK_EVENTS", 1)
    assert len(chunks.RuleChunks(detector, history)) > 2
    chunked = backtest_rule(detector, history)
    assert with_timeline(whole, detector, history)["curves"] == timeline

    # As in workers, the evidence that a recovery needs depends on the harm before each evaluation.
    for signal, expected in zip(chunked["fired"], whole["fired"], strict=True):
        assert abs(parse_time(signal.pop("ended")) - parse_time(expected.pop("ended"))) <= MINUTE
    assert [chunked[name] for name in fields or whole] == [whole[name] for name in fields or whole]
    return whole


@pytest.mark.nightly
@pytest.mark.parametrize("spans", [[], [(4.7, 5.3), (7.5, 8.5), (9.99, 10.5)]], ids=["healthy", "harm at the edges"])
@pytest.mark.parametrize(
    "rule",
    [
        "{failed: true, above: 0.05, window: 15m, minimumUnits: 50}",
        "{metric: latency, above: 4000, window: 15m, minimumUnits: 50}",
        "{unusable: true}",
    ],
)
def test_rules_with_sliding_windows(monkeypatch, rule, spans):
    harm = {"failures": in_hours(spans, 0.6, 0.01), "latency": in_hours(spans, 4, 1)}
    result = assert_same_in_chunks(monkeypatch, rule, traffic(minutes=18 * 60, units_a_minute=15, **harm), 18)
    assert len(result["fired"]) >= len(spans) if spans else not result["fired"]


@pytest.mark.nightly
@pytest.mark.parametrize("spans", [[], [(45, 70)]], ids=["healthy", "harm at an edge"])
def test_a_comparison_with_control_keeps_its_evidence(monkeypatch, spans):
    events = traffic(minutes=160 * 60, units_a_minute=1, latency=in_hours(spans, 1.8, 1))
    result = assert_same_in_chunks(monkeypatch, "{metric: cost, worseBy: 20%}", events, 160)
    assert len(result["fired"]) == len(spans)


def test_a_rule_on_missing_telemetry_keeps_its_quiet_hours(monkeypatch):
    events = traffic(minutes=96 * 60, units_a_minute=6)
    minute_of_day = (events["event_time"].to_numpy().astype(int) - START) // MINUTE % (24 * 60)
    fields = "fired", "quiet", "most_units"  # a curve forgets a silence that is older than the rule looks back
    result = assert_same_in_chunks(monkeypatch, "{for: 10m}", events.filter(minute_of_day < 230), 96, fields)
    assert len(result["fired"]) == 2
