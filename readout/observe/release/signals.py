"""Selects the rollback signals and the acknowledgements that concern an experiment."""

from collections.abc import Iterator

from contracts.durations import Instant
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
from contracts.times import to_datetime
from readout.format import to_second
from readout.observe.metadata import FlagMetadata
from readout.observed import (
    FAILURE_RATE,
    FALLBACK_RATE,
    AcknowledgedQuestion,
    ObservedSignal,
)
from signals.signal import Signal
from signals.store import IssueReview
from unit_metrics.experiments.calendar import start_of_last_state
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.selection import had_current_route
from unit_metrics.tasks.reader import SnapshotReader


def observe_signals(
    reader: SnapshotReader, experiment: FlagExperiment, metadata: FlagMetadata, now: Instant
) -> Iterator[ObservedSignal]:
    """Yield the flag's signals as they were at a time, the newest first.

    A signal from before the experiment is left out, unless it still holds the release, that is, blocks its next step.
    The loser of an earlier release holds nothing, also after it has left the flag file.
    """
    ever_retired = {name for version in experiment.contracts for name in version.flag.retired}
    removed = ever_retired - {*experiment.contract.variations}
    earlier_losers = {*experiment.contract.flag.retired, *removed} - {*experiment.contract.allocation}
    for signal in reversed(metadata.signals):
        if signal.time > min(now, experiment.span.until) or signal.variation in earlier_losers:
            continue

        review = metadata.reviews.get(signal.id)
        holds = _holds_release(signal, review, reader, experiment, now)
        if holds or signal.time >= experiment.span.since:
            yield ObservedSignal(
                id=signal.id,
                incident_id=signal.incident_id,
                time=to_second(to_datetime(signal.time)),
                variation=signal.variation,
                severity=signal.severity,
                summary=signal.summary,
                ended=None if signal.is_open(now) else to_second(to_datetime(signal.ended or 0)),
                is_severe_issue=signal.is_severe_issue,
                is_acknowledged=review is not None and review.acknowledgement is not None,
                holds=holds,
                rule=signal.rule,
                unusual=signal.unusual,
                subject=_subject(experiment.contract.rollback_rules.get(signal.rule)),
            )


def observe_answers(experiment: FlagExperiment, metadata: FlagMetadata) -> list[AcknowledgedQuestion]:
    """Return the questions of this experiment that a person has answered with `evidence signals ack`."""
    return [
        AcknowledgedQuestion(answer.subjects, answer.detail, answer.why, answer.by, to_second(to_datetime(answer.time)))
        for answer in metadata.answers
        if answer.experiment_key == experiment.contract.experiment_key
    ]


def _holds_release(
    signal: Signal, review: IssueReview | None, reader: SnapshotReader, experiment: FlagExperiment, now: Instant
) -> bool:
    """Return whether a signal blocks the next step of its release.

    Most signals do so while they are open. A signal with a review does so until it is acknowledged, or until its route
    is replaced. An acknowledged severe issue must also have ended, because further reports join an open signal: only
    its end shows whether the acknowledgement has covered them all.
    """
    if review is None:
        return signal.is_open(now) and not _is_left_to_readout(signal, experiment, now)

    is_open_issue = signal.is_severe_issue and signal.is_open(now)
    if review.acknowledgement is not None and not is_open_issue:
        return False
    return signal.variation is None or had_current_route(reader, experiment, signal.variation, signal.time)


def _is_left_to_readout(signal: Signal, experiment: FlagExperiment, now: Instant) -> bool:
    """Return whether the readout asks a warning's question itself. It looks for changed data only during the test.

    A field that is absent after the test, since whenever, would hide harm from the checks of recent traffic.
    """
    is_absent_later = signal.is_about_lost_name and now >= start_of_last_state(experiment.contract, "decision")
    return bool(signal.doubted_check) or (signal.is_about_change and not is_absent_later)


def _subject(rule: RollbackRule | None) -> str | None:
    """Return the name of the metric or rate that a rule watches."""
    match rule:
        case FallbackRule():
            return FALLBACK_RATE
        case FailureRule():
            return FAILURE_RATE
        case ComparisonRule() | MetricRule() | SegmentRule():
            return rule.metric
        case GrossHarmRule() | GuardrailRule() | TelemetryRule() | None:
            return None
