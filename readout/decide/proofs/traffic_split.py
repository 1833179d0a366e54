"""Assignment: the units that are compared are split as declared, and alike at entry."""

from collections.abc import Iterator, Sequence

from contracts.formatting import share
from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import ReleaseObjection
from readout.decide.proofs.proof import Proof
from readout.format import unit_name
from readout.result import PeriodRow
from readout.statistics import BALANCE_LEVEL, SPLIT_LEVEL, rates_differ, split_p_value
from readout.thresholds import MAX_CANARY_EXCESS, MAX_MOVED_SHARE, MAX_UNDECLARED_TIME, MAX_UNDECLARED_WEIGHT


def prove_assignment(assessment: CandidateAssessment) -> Proof:
    objections = [*_split_objections(assessment), *_balance_objections(assessment)]
    ramp = _describe_ramp(assessment)
    is_checked = _is_split_checked(assessment) or assessment.stats.imbalance is not None
    return Proof("assignment", _summarise(assessment) + ramp, objections, is_complete=is_checked and not ramp)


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
    periods = [period for period in assessment.stats.periods if period.weight]
    units = assessment.stats.units
    figure = f"{units.control:,} against {units.candidate:,} units"
    if len(periods) > 1:
        figure += f" in {len(periods)} periods"

    if not _is_split_checked(assessment):
        figure += "; the split is unchecked without an allocation"
    elif assessment.observed.phase != "ab":
        figure += f"; {assessment.names.candidate} is not far above its declared share"
    elif any(period.is_declared is False for period in periods):
        figure += "; a short period with an undeclared split does not count for a win"
    else:
        figure += ", split as declared"
    return f"{figure}. No attribute is imbalanced." if assessment.stats.imbalance else f"{figure}."


def _is_split_checked(assessment: CandidateAssessment) -> bool:
    """Return whether the observed split was compared with an allocation."""
    is_observed = assessment.observed.phase == "ab" or assessment.stats.current_split is not None
    return is_observed and bool(assessment.contract.allocation)


def _describe_ramp(assessment: CandidateAssessment) -> str:
    """Say how many returning units a change of the split has moved; the text is empty if they are too few to matter.

    Units that get a random variation in each visit move in both directions equally often, so only the excess counts.
    The moves make the variations more alike. They can hide a gain but not fake one, so they hold no winner back.
    """
    moved = assessment.stats.moved
    side = moved.index(max(moved))
    source = assessment.names[side]
    units = max(assessment.observed.units[source], 1)
    if (max(moved) - min(moved)) / units <= MAX_MOVED_SHARE or not rates_differ(moved, [1, 1]):
        return ""
    return (
        f" A change of the split has moved {max(moved):,} returning {unit_name(assessment.contract.assignment_unit)} "
        f"({share(max(moved) / units)}) from {source} to {assessment.names[1 - side]}. They still count for {source}, "
        "so differences look smaller than they are. To measure them in full, let the state ab begin at that change."
    )


def _oversized_canary(assessment: CandidateAssessment) -> ReleaseObjection | None:
    """Return an objection if a canary now has far more units than its allocation declares.

    A smaller share is fine, because the allocation may be meant for the A/B test.
    """
    split = assessment.stats.current_split
    control_share, candidate_share = (assessment.contract.allocation.get(name, 0) for name in assessment.names)
    if split is None or not control_share or not candidate_share:
        return None

    tolerated = MAX_CANARY_EXCESS * candidate_share / (MAX_CANARY_EXCESS * candidate_share + control_share)
    units = sum(split.units)
    observed = split.units.candidate / units
    if observed <= tolerated or split_p_value(split.units, [1 - tolerated, tolerated], concentration=10) >= SPLIT_LEVEL:
        return None
    declared = candidate_share / (candidate_share + control_share)
    return assessment.objection(
        "oversized_canary", share=observed, declared=declared, units=units, since=split.since, breaks=True
    )


def _split_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    if worst := find_ratio_mismatch(assessment.stats.periods):
        units = worst.control_units + worst.units
        yield assessment.objection(
            "ratio_mismatch", share=worst.units / units, units=units, since=worst.from_, breaks=True
        )
    elif oversized := _oversized_canary(assessment):
        yield oversized
    elif assessment.observed.phase == "internal":
        yield assessment.objection("employees")
    elif not assessment.is_concurrent:
        yield assessment.objection("not_concurrent")


def _balance_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    imbalance = assessment.stats.imbalance
    if imbalance is None or imbalance.p_value >= BALANCE_LEVEL or not assessment.is_comparable:
        return

    control, candidate = (sample.summary.value if sample.summary else None for sample in imbalance.pair)
    yield assessment.objection(
        "imbalance",
        share=candidate,
        control_share=control,
        members=f"no {imbalance.attribute}" if imbalance.value is None else f"{imbalance.attribute} {imbalance.value}",
        breaks=assessment.observed.phase == "ab",  # a canary may be targeted on purpose
    )
