"""Tests whether a candidate's units come back less often. The metrics of the visits that remain cannot show that."""

from collections.abc import Iterator

from contracts.metrics.intervals import units_needed
from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import Cause, ReleaseObjection
from readout.format import unit_name
from readout.statistics import effect_of, mean_bounds


def find_lost_returns(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection if the candidate's units are active on significantly fewer later days than control's."""
    experiment = assessment.contract.experiment
    pair = assessment.stats.return_days
    if pair is None or not assessment.is_comparable or (experiment and experiment.fewer_visits == "intended"):
        return
    control, candidate = (sample.summary for sample in pair)
    if control is None or candidate is None or min(control.count, candidate.count) < units_needed("mean"):
        return

    standard_errors = assessment.budget.calls().critical_value(control.count + candidate.count)
    if effect_of(*mean_bounds(control, candidate, standard_errors)).absolute.high < 0:
        unit = unit_name(assessment.contract.assignment_unit)
        yield assessment.objection(
            Cause.LOST_RETURNS, unit=unit, share=1 - candidate.value / control.value, stops_rollout=True
        )
