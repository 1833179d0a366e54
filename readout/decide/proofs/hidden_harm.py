"""Finds harm that the overall result hides: in segments, in recent traffic and its segments, or in later visits."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from typing import Final, NamedTuple

from contracts.flags import Metric, RatioMetric
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import (
    ComparisonCriteria,
    MetricComparison,
    compare,
    falls_behind,
    looks_worse,
    shows_loss,
)
from readout.decide.effect_change import later_visits, loss_in_best_case
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.over_time import name_later_visits
from readout.decide.proofs.answers import unusable_metric
from readout.decide.proofs.model_calls import UNANSWERED
from readout.decide.questions import objection_of
from readout.decide.rows import effect_row
from readout.decide.second_readings.outside_events import OutsideEvents
from readout.decide.verdicts import MetricVerdict, judge
from readout.observed import RECENT_SEGMENTS, MetricStats, SamplePair, SegmentSamples
from readout.result import GOOD_VERDICTS, HarmRow, HiddenHarmKind
from readout.statistics import ConfidenceLevel


class _JudgedSegment(NamedTuple):
    """A segment with its verdict on one metric."""

    segment: SegmentSamples
    verdict: MetricVerdict
    span: str | None
    """The recent traffic that was judged, such as `last 3 days`; None for the whole test."""


class HarmedSpan(NamedTuple):
    """A time in which a metric is worse, or probably worse."""

    name: str
    verdict: MetricVerdict
    is_certain: bool


_HARM_KINDS: Final[dict[Cause, HiddenHarmKind]] = {
    Cause.SEGMENT: "segment",
    Cause.RECENT: "recent",
    Cause.LATER_VISITS: "later_visits",
    Cause.THRESHOLD: "threshold",
    Cause.FAR_WORSE: "far_worse",
}


def find_hidden_harm(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield the objections about segments, and then those about recent traffic and later visits.

    Both are checked for the deciding metrics, and recent traffic also for failed calls and for unusable answers, unless
    these are already worse over the whole test.
    """
    if assessment.observed.phase == "internal":  # employees are not a random sample
        return

    recent_objections: list[ReleaseObjection] = []
    for metric in assessment.deciding_metrics:
        in_segments, over_time = _find_harm(assessment, metric)
        yield from in_segments
        recent_objections += over_time
        if not (in_segments or over_time):
            recent_objections += _ask_about_outside_events(assessment, metric)
    yield from recent_objections

    calls = assessment.stats.calls
    for rate, stats in ((UNANSWERED, calls.unanswered), (unusable_metric(assessment), calls.unusable)):
        is_worse = judge(rate, MetricStats(stats.overall), _recent_criteria(assessment)).name == "worse"
        if not is_worse and (recent := _recent_objection(assessment, rate, stats)):
            yield recent


def _find_harm(
    assessment: CandidateAssessment, metric: Metric | RatioMetric
) -> tuple[list[ReleaseObjection], list[ReleaseObjection]]:
    """Return a metric's objections about segments, and those about recent traffic and later visits."""
    is_worse = assessment.verdict(metric) == "worse"
    recent = None if is_worse else _recent_objection(assessment, metric, assessment.stats.metrics[metric.name])
    in_segments = _SegmentCheck(assessment, metric, is_worse, is_worse or recent is not None).objections()

    is_stopped = is_worse or (recent is not None and recent.stops_rollout)
    later = None if is_stopped else _later_visits_objection(assessment, metric)
    return [*in_segments], [*filter(None, [recent, later])]


def _ask_about_outside_events(
    assessment: CandidateAssessment, metric: Metric | RatioMetric
) -> Iterator[ReleaseObjection]:
    """Ask what a metric's events are about, if one answer would show harm that no question names yet."""
    verdict = assessment.verdicts[metric.name]
    if verdict.name == "worse" or isinstance(verdict.withheld_by, OutsideEvents):
        return
    stats = assessment.stats.metrics[metric.name]
    for reading in OutsideEvents.find(assessment.comparison_context, metric, stats):
        answered = assessment.with_stats(metric, replace(stats.outside[reading.about], coverage=stats.coverage))
        if harm := next(chain(*_find_harm(answered, metric)), None):
            yield objection_of(reading.question, f"the result is: {harm.clause}", [metric.name])
            return


def find_harmed_span(
    metric: Metric | RatioMetric, overall: SamplePair, spans: Mapping[str, SamplePair], criteria: ComparisonCriteria
) -> HarmedSpan | None:
    """Return the first span that shows harm, or else the first that shows likely harm by its own data."""
    verdicts = {name: judge(metric, MetricStats(pair), criteria) for name, pair in spans.items()}
    comparison = compare(overall, metric, criteria)
    worse = [name for name, verdict in verdicts.items() if verdict.name == "worse"]
    behind = (name for name, verdict in verdicts.items() if _is_doubtful(verdict, metric, comparison))
    doubtful = [name for name in behind if shows_loss(spans[name], metric)]
    return next((HarmedSpan(name, verdicts[name], is_certain=bool(worse)) for name in worse or doubtful), None)


def harm_row(objection: ReleaseObjection) -> HarmRow | None:
    """Return the row for harm that the verdicts do not show; None for other objections."""
    if objection.cause not in _HARM_KINDS:
        return None

    figures = objection.figures
    return HarmRow(
        kind=_HARM_KINDS[objection.cause],
        variation=figures["candidate"],
        metric=objection.metrics[0],
        attribute=figures.get("attribute"),
        value=figures["value"],
        exclusion=figures.get("exclusion"),
        text=str(objection),
    )


@dataclass(frozen=True)
class _SegmentCheck:
    """Looks for segments in which one metric is harmed, over the whole test and in recent traffic."""

    assessment: CandidateAssessment
    metric: Metric | RatioMetric
    is_worse_overall: bool
    is_worse_lately: bool
    """Whether the metric is worse for all units, over the whole test or in recent traffic."""

    def objections(self) -> Iterator[ReleaseObjection]:
        """Yield at most one objection per segment.

        Significant harm takes priority over likely harm, and harm in the whole test over harm in its last days. A
        segment whose own data shows no loss is not called worse, but the test waits if it is behind the others.
        """
        reported = set()
        doubtful = self._doubtful_segments()
        for cause, judged_segments in (
            (Cause.SEGMENT, self._harmed_segments()),
            (Cause.DOUBTFUL_SEGMENT, [judged for judged in doubtful if shows_loss(judged.segment.pair, self.metric)]),
            (Cause.LAGGING_SEGMENT, [judged for judged in doubtful if judged.span is None]),
        ):
            for segment, verdict, span in judged_segments:
                if (segment.attribute, segment.value) in reported:
                    continue
                reported.add((segment.attribute, segment.value))
                yield self.assessment.objection(
                    cause,
                    [self.metric.name],
                    attribute=segment.attribute,
                    value=segment.value,
                    exclusion=segment.exclusion,
                    when=f" in the {span}" if span else "",
                    row=effect_row(self.metric, self.assessment.names.candidate, verdict),
                    stops_rollout=cause is Cause.SEGMENT,
                )

    def _harmed_segments(self) -> list[_JudgedSegment]:
        """Return the segments that are significantly worse than control, and also worse than the overall effect."""
        strict_level = self.assessment.budget.segments(self.assessment.segment_count)
        in_whole_test = self._judge(self._stats.segments, strict_level)
        harmed = _find_harmed_segments(in_whole_test, is_worse_overall=self.is_worse_overall)
        harmed += _find_harmed_segments(self._in_recent_traffic, is_worse_overall=self.is_worse_lately)

        behind_overall = [
            judged.segment
            for judged in (*self._leniently_judged, *self._in_recent_traffic)
            if falls_behind(judged.verdict.comparison, self.metric, self._overall)
        ]
        return [judged for judged in harmed if judged.segment in behind_overall]

    def _doubtful_segments(self) -> list[_JudgedSegment]:
        """Return the segments that may be harmed, except in a time in which all units are worse anyway."""
        suspects = []
        if not self.is_worse_overall:
            suspects += self._leniently_judged
        if not self.is_worse_lately:
            suspects += self._in_recent_traffic
        return [judged for judged in suspects if _is_doubtful(judged.verdict, self.metric, self._overall)]

    @cached_property
    def _leniently_judged(self) -> list[_JudgedSegment]:
        """The segments over the whole test, at the level for telling a segment's effect from the overall effect."""
        assessment = self.assessment
        same_role = [metric for metric in assessment.deciding_metrics if metric.role == self.metric.role]
        comparisons = sum(len(assessment.stats.metrics[metric.name].segments) for metric in same_role)
        return self._judge(self._stats.segments, assessment.budget.segment_difference(self.metric.role, comparisons))

    @cached_property
    def _in_recent_traffic(self) -> list[_JudgedSegment]:
        """The segments with their verdicts on the traffic of the last days."""
        comparisons = sum(len(stats.recent_segments) for stats in self.assessment.stats.metrics.values())
        return self._judge(self._stats.recent_segments, self.assessment.budget.recent(comparisons), RECENT_SEGMENTS)

    @cached_property
    def _overall(self) -> MetricComparison:
        return compare(self._stats.overall, self.metric, self.assessment.criteria(self.metric))

    @property
    def _stats(self) -> MetricStats:
        return self.assessment.stats.metrics[self.metric.name]

    def _judge(
        self, segments: Sequence[SegmentSamples], level: ConfidenceLevel, span: str | None = None
    ) -> list[_JudgedSegment]:
        return [
            _JudgedSegment(segment, self.assessment.judge_subgroup(self.metric, segment.pair, level), span)
            for segment in segments
        ]


def _find_harmed_segments(segments: Sequence[_JudgedSegment], *, is_worse_overall: bool) -> list[_JudgedSegment]:
    """Return the segments in which a metric is worse.

    If the metric is also worse overall, a segment is blamed only if the harm is confined to it: the largest segment of
    the same attribute that is not worse must have a good verdict. For example, `plan=pro` is blamed only if `plan=free`
    is as good or better.
    """

    def is_confined(attribute: str) -> bool:
        verdicts = (judged.verdict.name for judged in segments if judged.segment.attribute == attribute)
        verdict_of_largest_other = next((verdict for verdict in verdicts if verdict != "worse"), None)
        return verdict_of_largest_other in GOOD_VERDICTS

    worse = [judged for judged in segments if judged.verdict.name == "worse"]
    return [judged for judged in worse if not is_worse_overall or is_confined(judged.segment.attribute)]


def _recent_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, stats: MetricStats
) -> ReleaseObjection | None:
    """Return an objection for the shortest span of recent days that shows harm, or else that shows likely harm."""
    if stats.coverage.problem or assessment.subgroup_context.is_guessed:
        return None

    harmed = find_harmed_span(metric, stats.overall, stats.recent, _recent_criteria(assessment))  # shortest first
    if harmed is None:
        return None
    row = effect_row(metric, assessment.names.candidate, harmed.verdict)
    cause = Cause.RECENT if harmed.is_certain else Cause.DOUBTFUL_RECENT
    return assessment.objection(cause, [metric.name], value=harmed.name, row=row, stops_rollout=harmed.is_certain)


def _later_visits_objection(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> ReleaseObjection | None:
    """Return an objection if visits after a unit's first days show harm, even in the best case for who has returned."""
    experiment = assessment.contract.experiment
    if experiment and experiment.fewer_visits == "intended":  # only the hard cases return
        return None

    unit = metric.unit or assessment.contract.assignment_unit
    spans = {name_later_visits(span, unit): span for span in later_visits(assessment.usable_spans(metric))}
    best_cases = {name: pair for name, span in spans.items() if (pair := loss_in_best_case(span, metric))}
    criteria = _recent_criteria(assessment)
    harmed = find_harmed_span(metric, assessment.stats.metrics[metric.name].overall, best_cases, criteria)
    if harmed is None:
        return None

    observed = judge(metric, MetricStats(spans[harmed.name].pair), criteria)
    row = effect_row(metric, assessment.names.candidate, observed)
    cause = Cause.LATER_VISITS if harmed.is_certain else Cause.DOUBTFUL_LATER_VISITS
    return assessment.objection(cause, [metric.name], value=harmed.name, row=row, stops_rollout=harmed.is_certain)


def _recent_criteria(assessment: CandidateAssessment) -> ComparisonCriteria:
    """Return the criteria for recent traffic, and for later visits. The deciding metrics and failures share them."""
    return ComparisonCriteria(assessment.budget.recent(len(assessment.deciding_metrics) + 1))


def _is_doubtful(verdict: MetricVerdict, metric: Metric | RatioMetric, overall: MetricComparison) -> bool:
    """Return whether harm is likely to be beyond the margin. That prevents an expansion, but causes no pause."""
    may_be_worse = verdict.name in {"open", "worse"} and verdict.cause != "guessed"
    return may_be_worse and looks_worse(verdict.comparison, metric, overall)
