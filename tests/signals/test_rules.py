"""The rollback rules of a flag file, on healthy and on harmful traffic."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from contracts.wire.partitioners import murmur2_partition
from tests.support.signals.rules import HARM, RULES, harmful, raised
from tests.support.signals.traffic import MINUTE, START, events, traffic


def test_healthy_traffic_raises_nothing() -> None:
    assert raised(traffic()) == []


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("rule", "harm", "summary"),
    [
        ("fallback_guardrail", {"fallbacks": harmful(0.3, 0.03)}, "% in control; the threshold is 5%"),
        ("failure_guardrail", {"failures": harmful(0.3, 0.01)}, "% in control; the threshold is 3%"),
        ("latency_guardrail", {"latency": harmful(4, 1)}, "% in control; the limit is 5%"),
    ],
)
def test_harm_is_seen_within_five_minutes(rule: str, harm: dict[str, Any], summary: str) -> None:
    first = next(signal for signal in raised(traffic(**harm)) if signal.rule == rule)
    assert first.variation == "candidate"
    assert 0 < first.time - START - HARM * MINUTE < 5 * MINUTE
    assert first.summary.endswith(summary)


def dear(minute: Any, variation: Any) -> Any:
    """Return costs of which one in a hundred is a hundred times as high: their mean is twice the usual cost."""
    return np.where(np.arange(len(variation)) % 100 == 0, 100, 1) * harmful(2, 1)(minute, variation)


@pytest.mark.slow
def test_a_heavy_tailed_mean_detects_harm_without_false_alarms() -> None:
    """The mean is 0.0026, and 0.0051 for the harmed; most costs are below 0.0015."""
    above, below = (
        "cost: {{metric: cost, {}: {}, window: 15m}}".format,
        "harmless: {{metric: cost, below: {}, window: 15m}}",
    )
    found = traffic(latency=dear, minutes=120, units_a_minute=200)
    assert raised(found, below.format(0.002), minutes=120) == []
    [signal] = raised(found, above("above", 0.0032), minutes=120)
    assert signal.variation == "candidate"
    assert signal.time < START + (HARM + 20) * MINUTE
    assert raised(found, above("above", 0.007), minutes=120) == []


def test_a_unit_with_many_fallbacks_counts_once() -> None:
    found = traffic()
    unlucky = pa.concat_tables([found] + [found.filter(found["fallback_used"])] * 20)
    assert raised(unlucky, "fallback_guardrail: {above: 0.05, window: 15m}") == []


def test_outcomes_that_are_sent_twice_count_once() -> None:
    found = pa.concat_tables([traffic()] * 2)
    assert raised(found, "cost_guardrail: {metric: cost, above: 0.002, window: 15m}") == []


def test_a_mean_shows_harm_to_the_units_of_a_single_partition() -> None:
    """Their costs are a hundred times as high; the hashes of their IDs are equal in some bits."""
    found = traffic()
    is_hit = pa.array(murmur2_partition(found["unit_id"].combine_chunks(), 12) == 7)
    costs = [
        [(name, value * 100 if hit else value) for name, value in values or ()]
        for values, hit in zip(found["values"].to_pylist(), is_hit.to_pylist(), strict=True)
    ]
    column = found.column_names.index("values")
    hit = found.set_column(column, found.field(column), pa.array(costs, found.field(column).type))
    cost = "cost_guardrail: {metric: cost, above: 0.002, window: 15m}"
    assert {signal.variation for signal in raised(hit, cost)} == {"control", "candidate"}


@pytest.mark.parametrize(
    ("stops", "variation", "summary"),
    [
        (lambda _kind, _variation: True, None, "no exposures and no outcomes for 10 minutes"),
        (lambda kind, _variation: kind == "outcome", None, "no outcomes for 10 minutes"),
        (lambda _kind, variation: variation == "control", "control", "no exposures and no outcomes of control for 10"),
    ],
)
def test_a_signal_of_silence_names_the_missing_events(
    stops: Callable[[str, str], bool], variation: str | None, summary: str
) -> None:
    found = traffic()
    is_late = found["event_time"].cast(pa.int64()).to_numpy() >= START + HARM * MINUTE
    names = zip(found["kind"].to_pylist(), found["variation"].to_pylist(), strict=True)
    is_stray = np.arange(len(found)) % 500 == 0  # such as an outcome that names another variation by mistake
    received = found.filter(pa.array(~(is_late & np.array([stops(*each) for each in names])) | is_stray))
    [signal] = raised(received, "telemetry_missing: {for: 10m}")
    assert signal.variation == variation
    assert signal.summary.startswith(summary)
    assert 10 * MINUTE <= signal.time - START - HARM * MINUTE <= 11 * MINUTE


def test_only_confirmed_reports_with_a_value_other_than_0_count() -> None:
    columns = {
        "kind": "guardrail",
        "unit_id": "u",
        "variation": "candidate",
        "event": "e",
        "guardrail": "unsafe_answer",
    }

    def report(minute: int, value: float, *, confirmed: bool) -> pa.Table:
        time = [START + minute * MINUTE]
        return events(event_time=time, values=[[("value", value)]], confirmed=confirmed, **columns)

    found = [report(30, 0, confirmed=True), report(31, 1, confirmed=False), report(32, 1, confirmed=True)]
    [signal] = raised(pa.concat_tables(found), RULES.splitlines()[0])
    assert signal.time == START + 32 * MINUTE + 20_000_000
    assert signal.summary == "candidate had a confirmed unsafe_answer"


def test_a_rollback_never_selects_the_harmful_variation() -> None:
    columns = {"kind": "guardrail", "unit_id": "u", "variation": "fallback", "guardrail": "unsafe_answer"}
    found = events(event_time=[START + 30 * MINUTE], values=[[("value", 1)]], confirmed=True, event="e", **columns)
    [signal] = raised(found, RULES.splitlines()[0])
    assert str(signal.action.immediate).startswith("switch the feature off")
