"""Assignment: the units that are compared are split as declared, and alike at entry."""

from collections.abc import Iterator, Sequence

from readout.assessment import CandidateAssessment
from readout.objections import ReleaseObjection
from readout.proofs.proof import Proof
from readout.result import PeriodRow
from readout.statistics import BALANCE_LEVEL
from readout.thresholds import MAX_UNDECLARED_TIME, MAX_UNDECLARED_WEIGHT


def prove_assignment(assessment: CandidateAssessment) -> Proof:
    objections = [*_split_objections(assessment), *_balance_objections(assessment)]
    return Proof("assignment", _summarise(assessment), objections)


def find_ratio_mismatch(periods: Sequence[PeriodRow]) -> PeriodRow | None:
    """Return the largest period with an undeclared split, unless such periods are too short to matter."""
    undeclared = [period for period in periods if period.is_declared is False]
    if not undeclared:
        return None

    is_lasting = undeclared[-1] is periods[-1] and periods[-1].until - periods[-1].from_ > MAX_UNDECLARED_TIME
    is_heavy = sum(period.weight for period in undeclared) > MAX_UNDECLARED_WEIGHT
    is_concurrent = any(period.weight for period in periods)
    if is_lasting or is_heavy or not is_concurrent:
        return max(undeclared, key=lambda period: period.weight)
    return None


def _summarise(assessment: CandidateAssessment) -> str:
    periods = [period for period in assessment.trial.periods if period.weight]
    units = assessment.trial.units
    figure = f"{units.control:,} against {units.candidate:,} units"
    if len(periods) > 1:
        figure += f" in {len(periods)} periods"

    if assessment.observed.phase != "ab":
        figure += "; the split is checked once the A/B test starts"
    elif not assessment.contract.allocation:
        figure += "; the split is unchecked without an allocation"
    elif any(period.is_declared is False for period in periods):
        figure += "; a short period with an undeclared split does not count for a win"
    else:
        figure += ", split as declared"
    return f"{figure}. No attribute is imbalanced." if assessment.trial.imbalance else f"{figure}."


def _split_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    if worst := find_ratio_mismatch(assessment.trial.periods):
        units = worst.control_units + worst.units
        yield assessment.objection(
            "ratio_mismatch", share=worst.units / units, units=units, since=worst.from_, breaks=True
        )
    elif assessment.observed.phase == "internal":
        yield assessment.objection("employees")
    elif not assessment.is_concurrent:
        yield assessment.objection("not_concurrent")


def _balance_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    imbalance = assessment.trial.imbalance
    if imbalance is None or imbalance.p_value >= BALANCE_LEVEL or not assessment.is_comparable:
        return

    control, candidate = (sample.arm.value if sample.arm else None for sample in imbalance.pair)
    yield assessment.objection(
        "imbalance",
        share=candidate,
        control_share=control,
        members=f"no {imbalance.attribute}" if imbalance.value is None else f"{imbalance.attribute} {imbalance.value}",
        breaks=assessment.observed.phase == "ab",  # a canary may be targeted on purpose
    )
