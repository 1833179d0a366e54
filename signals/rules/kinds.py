"""The kinds of rollback rules."""

from collections.abc import Mapping
from typing import Any, Final

from contracts.flag_files import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    SegmentRule,
    TelemetryRule,
)
from contracts.flags import Contract
from signals.rules.comparison import WorseByDetector
from signals.rules.detector import Detector
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.metric_threshold import MetricThresholdDetector
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.requests import FailureRateDetector, FallbackRateDetector
from signals.rules.segment_harm import SegmentHarmDetector
from signals.rules.severe_issue import SevereIssueDetector

KINDS: Final[Mapping[type, type[Detector[Any]]]] = {
    GuardrailRule: SevereIssueDetector,
    TelemetryRule: MissingTelemetryDetector,
    GrossHarmRule: GrossHarmDetector,
    ComparisonRule: WorseByDetector,
    MetricRule: MetricThresholdDetector,
    FallbackRule: FallbackRateDetector,
    FailureRule: FailureRateDetector,
    SegmentRule: SegmentHarmDetector,
}


def detectors_of(contract: Contract) -> list[Detector[Any]]:
    """Return a detector for each rollback rule of a flag file."""
    return [KINDS[type(rule)](contract, name, rule) for name, rule in contract.rollback_rules.items()]
