"""Assignment: the units that are compared are split as declared, and alike at entry."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from readout.assessment import Assessment
from readout.format import amount, moment, share
from readout.proofs.proof import Objection, Proof
from readout.statistics import BALANCE_LEVEL

_MOST_WEIGHT: Final = 0.1
_LONGEST: Final = timedelta(days=1)
"""What periods with an undeclared split may hold and last: the file and the flag service never change at once."""


def prove_assignment(assessment: Assessment) -> Proof:
    objections = [*_split_objections(assessment), *_balance_objections(assessment)]
    return Proof("assignment", _figure(assessment), objections)


def _figure(assessment: Assessment) -> str:
    periods = [period for period in assessment.trial.periods if period.weight]
    units = assessment.trial.units
    figure = f"{units.control:,} against {units.candidate:,} units"
    if len(periods) > 1:
        figure += f" in {len(periods)} periods"

    if assessment.observed.phase != "ab":
        figure += "; the split is checked from the test on"
    elif not assessment.contract.allocation:
        figure += "; the split is unchecked without an allocation"
    elif any(period.is_declared is False for period in periods):
        figure += "; a short one with another split than declared does not count for a win"
    else:
        figure += ", split as declared"
    return f"{figure}. No attribute is imbalanced." if assessment.trial.imbalance else f"{figure}."


def _split_objections(assessment: Assessment) -> Iterator[Objection]:
    periods, names = assessment.trial.periods, assessment.names
    undeclared = [period for period in periods if period.is_declared is False]
    is_lasting = bool(undeclared) and undeclared[-1] is periods[-1] and periods[-1].until - periods[-1].from_ > _LONGEST
    is_heavy = sum(period.weight for period in undeclared) > _MOST_WEIGHT

    if undeclared and (is_lasting or is_heavy or not assessment.is_concurrent):
        worst = max(undeclared, key=lambda period: period.weight)
        units = worst.control_units + worst.units
        yield Objection(
            "split",
            f"Sample ratio mismatch: {names.candidate} got {share(worst.units / units)} of {units:,} units from "
            f"{moment(worst.from_)} UTC on, which no allocation declares. Look for lost exposures with evidence "
            "doctor. If the split was intended, correct the allocation, or mark that time as offline.",
            breaks=True,
        )
    elif assessment.observed.phase == "internal":
        yield Objection("split", "Employees are not a random sample, so the variations are not compared yet.")
    elif not assessment.is_concurrent:
        yield Objection("split", f"{names.candidate} and {names.control} have not had units at the same time.")


def _balance_objections(assessment: Assessment) -> Iterator[Objection]:
    imbalance, names = assessment.trial.imbalance, assessment.names
    if imbalance is None or imbalance.p_value >= BALANCE_LEVEL or not assessment.is_comparable:
        return

    control, candidate = (amount(sample.arm.value if sample.arm else None, "proportion") for sample in imbalance.pair)
    members = f"no {imbalance.attribute}" if imbalance.value is None else f"{imbalance.attribute} {imbalance.value}"
    yield Objection(
        "balance",
        f"The variations differ at entry: {candidate} of {names.candidate}'s units have {members}, against {control} "
        f"of {names.control}'s. Check the flag's targeting rules and its assignment unit.",
        breaks=assessment.observed.phase == "ab",  # a canary may be targeted on purpose
    )
