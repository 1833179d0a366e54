"""Example rollback rules, harmful traffic, and the signals that they raise."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa

from contracts.flags import Contract
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.signal import Signal
from tests.support.signals.traffic import MINUTE, START, contract_with

RULES = """\
severe_quality_issue: {guardrails: [unsafe_answer], confirmed: true}
telemetry_missing: {for: 10m}
latency_guardrail: {metric: latency, above: 4000, window: 15m, minimumUnits: 200}
cost_guardrail: {metric: cost, above: 0.002, window: 15m, minimumUnits: 200}
fallback_guardrail: {above: 0.05, window: 15m, minimumUnits: 200}
failure_guardrail: {failed: true, above: 0.03, window: 10m, minimumUnits: 200}"""
HARM = 35
"""The minute in which the harm begins."""


def raised(found: pa.Table, rules: str = RULES, minutes: int = 60, metrics: str = "") -> list[Signal]:
    return signals_of(contract_with(rules, metrics), found, minutes)


def signals_of(contract: Contract, found: pa.Table, minutes: int) -> list[Signal]:
    """Return the signals of all rules, as they were in the end."""
    stretch = TimeRange(START, START + minutes * MINUTE)
    changes = [find_signal_changes(each, each.observe(found), stretch, {}) for each in detectors_of(contract)]
    return [*{signal.id: signal for signals in changes for signal in signals}.values()]


def harmful(share: float, healthy: float) -> Callable[[Any, Any], Any]:
    return lambda minute, variation: np.where((minute >= HARM) & (variation == "candidate"), share, healthy)


FALLBACKS = "fallbacks: {above: 0.05, window: 15m, minimumUnits: 200}"


def during(*spans: tuple[int, int], share: float = 0.3) -> Any:
    """Return shares that harm the candidate in these minutes."""

    def shares(minute: Any, variation: Any) -> Any:
        is_harmful = np.any([(minute >= begin) & (minute < end) for begin, end in spans], axis=0)
        return np.where(is_harmful & (variation == "candidate"), share, 0.03)

    return shares
