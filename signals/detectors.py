"""The kinds of rollback rules. Each has a module that describes it: how it is judged, and how signals speak of it."""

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
from signals.comparison import Comparison
from signals.detector import Detector
from signals.fallbacks import Fallbacks
from signals.missing_telemetry import MissingTelemetry
from signals.rates import Failures, MetricBound
from signals.segment_harm import SegmentHarm
from signals.severe_issue import SevereIssue

KINDS: Final[Mapping[type, type[Detector[Any]]]] = {
    GuardrailRule: SevereIssue,
    TelemetryRule: MissingTelemetry,
    ComparisonRule: Comparison,
    MetricRule: MetricBound,
    FallbackRule: Fallbacks,
    FailureRule: Failures,
    SegmentRule: SegmentHarm,
}


def detectors_of(contract: Contract) -> list[Detector[Any]]:
    """Return a detector for each rollback rule of a flag file."""
    return [KINDS[type(rule)](contract, name, rule) for name, rule in contract.rollback_rules.items()]
