"""The proof of the traffic split: the compared units are split as declared, and alike at entry."""

from collections.abc import Iterator, Sequence

from contracts.text.formatting import count_of, share
from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.proofs.proof import Proof
from readout.format import unit_name
from readout.result import PeriodRow
from readout.statistics import BALANCE_LEVEL, SPLIT_LEVEL, rates_differ, split_p_value
from readout.thresholds import MAX_CANARY_EXCESS, MAX_LOST_SHARE, MAX_MOVED_SHARE, MAX_UNDECLARED_TIME


def prove_traffic_split(assessment: CandidateAssessment) -> Proof:
    """Check for a sample ratio mismatch, and for attributes that differ between the variations at entry.

    The proof is incomplete if neither could be checked, or if a ramp has moved many units to the other variation.
    """
    objections = [*_split_objections(assessment), *_balance_objections(assessment)]
    ramp_warning = _describe_ramp(assessment)
    is_checked = _is_split_checked(assessment) or assessment.stats.imbalance is not None
    return Proof(
        "assignment", _summarise(assessment) + ramp_warning, objections, is_complete=is_checked and not ramp_warning
    )


def find_ratio_mismatch(periods: Sequence[PeriodRow]) -> PeriodRow | None:
    """Return the largest period whose split matches no declared allocation, unless such periods hardly matter.

    They matter if the current period is one of them and is over a day old, if they have over 10% of the weight, or if
    the variations never got units at the same time.
    """
    undeclared = [period for period in periods if period.is_declared is False]
    if not undeclared:
        return None

    current = periods[-1]
    is_lasting = current.is_declared is False and current.until - current.from_ > MAX_UNDECLARED_TIME
    is_heavy = sum(period.weight for period in undeclared) > MAX_LOST_SHARE
    is_concurrent = any(period.weight for period in periods)
    if is_lasting or is_heavy or not is_concurrent:
        return max(undeclared, key=lambda period: period.weight)
    return None


def _summarise(assessment: CandidateAssessment) -> str:
    """Say how many units each variation has, and how their split compares with the declared allocation."""
    periods = [period for period in assessment.stats.periods if period.weight]
    units = assessment.stats.units
    text = f"{units.control:,} against {count_of(units.candidate, 'unit')}"
    if len(periods) > 1:
        text += f" in {len(periods)} periods"

    if not _is_split_checked(assessment):
        text += "; the split is unchecked without an allocation"
    elif assessment.observed.phase != "ab":
        text += f"; {assessment.names.candidate} is not far above its declared share"
    elif any(period.is_declared is False for period in periods):
        text += "; a short period with an undeclared split does not count for a win"
    else:
        text += ", split as declared"

    # This summary is shown only without objections, so a test of the attributes has found no imbalance.
    was_balance_tested = assessment.stats.imbalance is not None
    return f"{text}. No attribute is imbalanced." if was_balance_tested else f"{text}."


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
    control, candidate = assessment.names
    source, target = (control, candidate) if moved.control >= moved.candidate else (candidate, control)
    source_units = max(assessment.observed.units[source], 1)
    excess_share = (max(moved) - min(moved)) / source_units
    is_one_sided = rates_differ(moved, units=[1, 1])  # against equally many moves in both directions
    if excess_share <= MAX_MOVED_SHARE or not is_one_sided:
        return ""

    unit = unit_name(assessment.contract.assignment_unit)
    return (
        f" A change of the split has moved {max(moved):,} returning {unit} ({share(max(moved) / source_units)}) from "
        f"{source} to {target}. They still count for {source}, so differences look smaller than they are. To measure "
        "them in full, let the state ab begin at that change."
    )


def _oversized_canary(assessment: CandidateAssessment) -> ReleaseObjection | None:
    """Return an objection if a canary now has far more units than its allocation declares.

    A smaller share is fine, because the allocation may be meant for the A/B test. A release plan checks its split
    itself, and knows which units are old conversations.
    """
    plan = assessment.observed.plan
    if plan and plan.traffic and plan.traffic.status != "differs":
        return None

    split = assessment.stats.current_split
    control_share, candidate_share = (assessment.contract.allocation.get(name, 0) for name in assessment.names)
    if split is None or not control_share or not candidate_share:
        return None

    tolerated_weight = MAX_CANARY_EXCESS * candidate_share
    tolerated = tolerated_weight / (tolerated_weight + control_share)  # 9.5% for a declared 5%
    units = sum(split.units)
    observed = split.units.candidate / units
    if observed <= tolerated:
        return None
    may_be_chance = split_p_value(split.units, [1 - tolerated, tolerated], concentration=10) >= SPLIT_LEVEL
    if may_be_chance:
        return None

    declared = candidate_share / (candidate_share + control_share)
    return assessment.objection(
        Cause.OVERSIZED_CANARY, share=observed, declared=declared, units=units, since=split.since, stops_rollout=True
    )


def _split_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield at most one objection: the split is not as declared, or the variations cannot be compared yet."""
    if mismatch := find_ratio_mismatch(assessment.stats.periods):
        units = mismatch.control_units + mismatch.units
        yield assessment.objection(
            Cause.RATIO_MISMATCH, share=mismatch.units / units, units=units, since=mismatch.from_, stops_rollout=True
        )
    elif oversized := _oversized_canary(assessment):
        yield oversized
    elif assessment.observed.phase == "internal":
        yield assessment.objection(Cause.EMPLOYEES)
    elif not assessment.is_concurrent:
        yield assessment.objection(Cause.NOT_CONCURRENT)


def _balance_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection if an attribute, such as the plan, differs significantly between the variations at entry."""
    imbalance = assessment.stats.imbalance
    if imbalance is None or imbalance.p_value >= BALANCE_LEVEL or not assessment.is_comparable:
        return

    control, candidate = (sample.summary.value if sample.summary else None for sample in imbalance.pair)
    yield assessment.objection(
        Cause.IMBALANCE,
        share=candidate,
        control_share=control,
        members=f"no {imbalance.attribute}" if imbalance.value is None else f"{imbalance.attribute} {imbalance.value}",
        stops_rollout=assessment.observed.phase == "ab",  # a canary may be targeted on purpose
    )
