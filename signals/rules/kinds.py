"""The kinds of rollback rules."""

from contracts.flag_files.fields import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    RollbackRule,
    SegmentRule,
    TelemetryRule,
)
from contracts.flags import Contract
from signals.rules.comparison import WorseByDetector
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.metric_threshold import MetricThresholdDetector
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.requests import FailureRateDetector, FallbackRateDetector
from signals.rules.segment_harm import SegmentHarmDetector
from signals.rules.severe_issue import SevereIssueDetector
from signals.unit_values.observing import as_compared

AnyDetector = (
    FailureRateDetector
    | FallbackRateDetector
    | GrossHarmDetector
    | MetricThresholdDetector
    | MissingTelemetryDetector
    | SegmentHarmDetector
    | SevereIssueDetector
    | WorseByDetector
)


def detectors_of(contract: Contract) -> list[AnyDetector]:
    """Return a detector for each rollback rule of a flag file."""
    return [_detector_of(contract, name, rule) for name, rule in contract.rollback_rules.items()]


def _detector_of(contract: Contract, name: str, rule: RollbackRule) -> AnyDetector:  # noqa: PLR0911 - one per kind
    match rule:
        case ComparisonRule():
            return WorseByDetector(as_compared(contract), name, rule)
        case FailureRule():
            return FailureRateDetector(contract, name, rule)
        case FallbackRule():
            return FallbackRateDetector(contract, name, rule)
        case GrossHarmRule():
            return GrossHarmDetector(contract, name, rule)
        case GuardrailRule():
            return SevereIssueDetector(contract, name, rule)
        case MetricRule():
            return MetricThresholdDetector(contract, name, rule)
        case SegmentRule():
            return SegmentHarmDetector(as_compared(contract), name, rule)
        case TelemetryRule():
            return MissingTelemetryDetector(contract, name, rule)
