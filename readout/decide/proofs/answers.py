"""Compares the shares of answers that were refused, filtered, truncated or empty. It is part of `model_calls`."""

from collections.abc import Iterator

from contracts.flags import Metric
from contracts.metrics.margins import DEFAULT_MARGIN, Margin
from contracts.text.formatting import amount
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, compare, looks_worse
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.proofs.proof import share_metric
from readout.format import join_names
from readout.observed import UNUSABLE_RATE
from readout.statistics import UNUSABLE_LEVEL
from readout.thresholds import FAILURE_RATE_MARGIN, OUTAGE_SHARE


def unusable_metric(assessment: CandidateAssessment) -> Metric:
    """Define the share of unusable answers as a guardrail metric.

    Its margin is one point, or a tenth of control's share if that is more: 4 points if control truncates 40%.
    """
    control = assessment.stats.calls.unusable.overall.control.summary
    margin = max(FAILURE_RATE_MARGIN, DEFAULT_MARGIN.in_unit_of(control.value if control else 0))
    return share_metric(UNUSABLE_RATE, Margin(margin, is_relative=False))


def answer_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection if more of the candidate's answers are unusable. It breaks the proof once that is certain.

    If the variations cannot be compared yet, only a difference of more than 10 points gives an objection.
    """
    calls = assessment.stats.calls
    pair = calls.unusable.overall
    control, candidate = (sample.summary.value if sample.summary else 0.0 for sample in pair)
    if assessment.is_comparable and pair.control.summary:
        metric = unusable_metric(assessment)
        is_worse = compare(pair, metric, ComparisonCriteria(assessment.budget.calls())).finding == "worse"
        is_suspect = looks_worse(compare(pair, metric, ComparisonCriteria(UNUSABLE_LEVEL)), metric)
    else:
        is_worse = False
        is_suspect = candidate - control > OUTAGE_SHARE

    if is_worse or is_suspect:
        yield assessment.objection(
            Cause.UNUSABLE,
            share=candidate,
            against=f", against {amount(control, 'proportion')} in {assessment.names.control}"
            if pair.control.summary
            else "",
            faults=join_names(calls.faults, "or"),
            stops_rollout=is_worse,
        )


def summarise_answers(assessment: CandidateAssessment) -> str:
    """State each variation's share of unusable answers; the text is empty unless both report their answers."""
    control, candidate = (sample.summary for sample in assessment.stats.calls.unusable.overall)
    if control is None or candidate is None:
        return ""
    control_share = amount(control.value, "proportion")
    candidate_share = amount(candidate.value, "proportion")
    return f" Refused, filtered, truncated or empty answers: {candidate_share} against {control_share}."
