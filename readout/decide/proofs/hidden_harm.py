"""Finds harm that the overall result hides: in a segment, in recent traffic, or in a segment of recent traffic."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from contracts.flags import Metric, RatioMetric
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, MetricComparison, compare, falls_behind, looks_worse
from readout.decide.objections import ReleaseObjection
from readout.decide.proofs.answers import unusable_metric
from readout.decide.proofs.model_calls import UNANSWERED
from readout.decide.rows import effect_row
from readout.decide.verdicts import MetricVerdict, judge
from readout.observed import RECENT_SEGMENTS, MetricStats, SegmentSamples
from readout.result import GOOD_VERDICTS, HarmRow
from readout.statistics import ConfidenceLevel


class _JudgedSegment(NamedTuple):
    """A segment with its verdict, over the whole test or in recent days."""

    segment: SegmentSamples
    verdict: MetricVerdict
    days: str | None


def find_hidden_harm(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield the objections about segments, and then the objections about recent traffic."""
    if assessment.observed.phase == "internal":
        return

    recent = [
        objection
        for metric in assessment.deciding_metrics
        if assessment.verdict(metric) != "worse"
        for objection in _in_recent_traffic(assessment, metric, assessment.stats.metrics[metric.name])
    ]
    for metric in assessment.deciding_metrics:
        is_worse_lately = any(metric.name in objection.metrics for objection in recent)
        yield from _in_segments(assessment, metric, is_worse_lately=is_worse_lately)
    yield from recent

    calls = assessment.stats.calls
    for rate, stats in ((UNANSWERED, calls.unanswered), (unusable_metric(assessment), calls.unusable)):
        if judge(rate, MetricStats(stats.overall), _recent_criteria(assessment)).name != "worse":
            yield from _in_recent_traffic(assessment, rate, stats)


def harm_row(objection: ReleaseObjection) -> HarmRow | None:
    """Return the row for harm that the verdicts do not show; None for other objections."""
    match objection.cause:
        case "segment" | "recent" | "threshold" | "far_worse" as kind:
            figures = objection.figures
            return HarmRow(
                kind=kind,
                variation=figures["candidate"],
                metric=objection.metrics[0],
                attribute=figures.get("attribute"),
                value=figures["value"],
                exclusion=figures.get("exclusion"),
                text=str(objection),
            )
        case _:
            return None


def _in_segments(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, *, is_worse_lately: bool
) -> Iterator[ReleaseObjection]:
    """Yield at most one objection per segment.

    Only a segment that is worse than the overall effect is named. Significant harm takes priority over likely harm, and
    harm in the whole test over harm in its last days.
    """
    stats = assessment.stats.metrics[metric.name]
    overall = compare(stats.overall, metric, assessment.criteria(metric))
    budget = assessment.budget
    is_worse = assessment.verdict(metric) == "worse"
    is_worse_lately |= is_worse

    def judge_segments(
        segments: Sequence[SegmentSamples], level: ConfidenceLevel, days: str | None = None
    ) -> list[_JudgedSegment]:
        return [
            _JudgedSegment(segment, assessment.judge_subgroup(metric, segment.pair, level), days)
            for segment in segments
        ]

    recent_level = budget.recent(
        sum(len(metric_stats.recent_segments) for metric_stats in assessment.stats.metrics.values())
    )
    lately = judge_segments(stats.recent_segments, recent_level, RECENT_SEGMENTS)
    harmed = _find_harmed_segments(
        judge_segments(stats.segments, budget.segments(assessment.segment_count)), is_worse_overall=is_worse
    )
    harmed += _find_harmed_segments(lately, is_worse_overall=is_worse_lately)

    peers = (peer for peer in assessment.deciding_metrics if peer.role == metric.role)
    comparisons = sum(len(assessment.stats.metrics[peer.name].segments) for peer in peers)
    throughout = judge_segments(stats.segments, budget.segment_difference(metric.role, comparisons))
    behind = [part.segment for part in throughout + lately if falls_behind(part.verdict.comparison, metric, overall)]
    harmed = [part for part in harmed if part.segment in behind]

    suspects = ([] if is_worse else throughout) + ([] if is_worse_lately else lately)
    doubtful = [part for part in suspects if _is_doubtful(part.verdict, metric, overall)]

    reported = set()
    for cause, parts in (("segment", harmed), ("doubtful_segment", doubtful)):
        for segment, verdict, days in parts:
            if (segment.attribute, segment.value) not in reported:
                reported.add((segment.attribute, segment.value))
                yield assessment.objection(
                    cause,
                    [metric.name],
                    attribute=segment.attribute,
                    value=segment.value,
                    exclusion=segment.exclusion,
                    when=f" in the {days}" if days else "",
                    row=effect_row(metric, assessment.names.candidate, verdict),
                    breaks=cause == "segment",
                )


def _find_harmed_segments(parts: Sequence[_JudgedSegment], *, is_worse_overall: bool) -> list[_JudgedSegment]:
    """Return the segments in which a metric is worse.

    If the metric is also worse overall, a segment is blamed only if the harm is confined to it: the largest segment of
    the same attribute that is not worse must have a good verdict. For example, `plan=pro` is blamed only if `plan=free`
    is as good or better.
    """

    def is_confined(attribute: str) -> bool:
        verdicts = (part.verdict.name for part in parts if part.segment.attribute == attribute)
        return next((verdict for verdict in verdicts if verdict != "worse"), None) in GOOD_VERDICTS

    worse = [part for part in parts if part.verdict.name == "worse"]
    return [part for part in worse if not is_worse_overall or is_confined(part.segment.attribute)]


def _in_recent_traffic(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, stats: MetricStats
) -> Iterator[ReleaseObjection]:
    """Yield at most one objection, for the shortest span of recent days in which the metric shows harm."""
    if stats.coverage.problem or assessment.subgroup_context.is_guessed:
        return

    criteria = _recent_criteria(assessment)
    overall = compare(stats.overall, metric, criteria)
    verdicts = {days: judge(metric, MetricStats(pair), criteria) for days, pair in stats.recent.items()}
    worse = [days for days, verdict in verdicts.items() if verdict.name == "worse"]
    doubtful = [days for days, verdict in verdicts.items() if _is_doubtful(verdict, metric, overall)]
    if days := next(iter(worse or doubtful), None):
        row = effect_row(metric, assessment.names.candidate, verdicts[days])
        cause = "recent" if worse else "doubtful_recent"
        yield assessment.objection(cause, [metric.name], value=days, row=row, breaks=bool(worse))


def _recent_criteria(assessment: CandidateAssessment) -> ComparisonCriteria:
    return ComparisonCriteria(
        assessment.budget.recent(len(assessment.deciding_metrics) + 1)
    )  # the extra comparison is the failure rate


def _is_doubtful(verdict: MetricVerdict, metric: Metric | RatioMetric, overall: MetricComparison) -> bool:
    """Return whether harm is likely to be beyond the margin. That prevents an expansion, but causes no pause."""
    may_be_worse = verdict.name in {"open", "worse"} and verdict.cause != "guessed"
    return may_be_worse and looks_worse(verdict.comparison, metric, overall)
