"""The kinds of rollback rules."""

from collections.abc import Mapping
from typing import Any, Final

from contracts.flag_files import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GuardrailRule,
    MetricRule,
    SegmentRule,
    TelemetryRule,
)
from contracts.flags import Contract
from signals.rules.comparison import Comparison
from signals.rules.detector import Detector
from signals.rules.metric_threshold import MetricThreshold
from signals.rules.missing_telemetry import MissingTelemetry
from signals.rules.requests import Failures, Fallbacks
from signals.rules.segment_harm import SegmentHarm
from signals.rules.severe_issue import SevereIssue

KINDS: Final[Mapping[type, type[Detector[Any]]]] = {
    GuardrailRule: SevereIssue,
    TelemetryRule: MissingTelemetry,
    ComparisonRule: Comparison,
    MetricRule: MetricThreshold,
    FallbackRule: Fallbacks,
    FailureRule: Failures,
    SegmentRule: SegmentHarm,
}


def detectors_of(contract: Contract) -> list[Detector[Any]]:
    """Return a detector for each rollback rule of a flag file."""
    return [KINDS[type(rule)](contract, name, rule) for name, rule in contract.rollback_rules.items()]
