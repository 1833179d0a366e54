"""The texts of a readout besides its headline and its metrics, the same on the terminal and on the page."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from readout.decide.explain.explanation import (
    is_guessed,
    manual_stop,
    offer_single_look,
    summary,
    warn_of_decision_date,
)
from readout.decide.explain.reasons import shared_reasons, variation_reasons
from readout.decide.explain.rollbacks import leading_rollback, stopped_variations
from readout.format import (
    day,
    join_names,
    label,
    moment,
    unit_name,
)
from readout.result import BaseReadout, FullReadout, SignalRow
from readout.show.live_words import has_counted_values

CHECKS: Final = {
    "split": "Units in the test",
    "answered": "Have an outcome",
    "fallback": "Used a fallback",
    "failure": "Had a request that failed",
    "cancelled": "Had a request that was cancelled",
    "route_drift": "Ran another route than the flag file names",
    "crossover": "Saw more than one variation",
    "variation_mismatch": "Have an outcome that names another variation",
    "refused": "Records refused",
    "unexposed": "Units with outcomes before any exposure",
    "accounted": "Records without a fate",
}
PROOFS: Final = {"shown": "no problem found", "not_shown": "not known yet", "broken": "problem"}
PROOF_NAMES: Final = {
    "assignment": "Traffic split",
    "execution": "Model calls",
    "evidence": "Data quality",
    "control": "Safety",
}


def extent(readout: BaseReadout) -> str:
    """Return how many units are compared, and when they came."""
    units = f"{sum(readout.units.values()):,} {unit_name(readout.unit)}"
    if not isinstance(readout, FullReadout):
        return units
    first = day(readout.from_)
    last = day(readout.until)
    return f"{units}, on {first}" if first == last else f"{units}, {first} to {last}"


def describe_signal(readout: BaseReadout, signal: SignalRow) -> str:
    """Describe a signal. Its figures are left out if the readout's reasons already have figures for the same rule."""
    harms = readout.harms if isinstance(readout, FullReadout) else ()
    if any((harm.kind, harm.value, harm.variation) == ("threshold", signal.rule, signal.variation) for harm in harms):
        return f"{signal.variation} crossed the threshold of {signal.rule}"
    return signal.summary


def recent_signals(readout: BaseReadout) -> list[tuple[str, SignalRow]]:
    """Return the recent signals with their descriptions, keeping the first signal for each distinct description."""
    signals: dict[str, SignalRow] = {}
    rollback = leading_rollback(readout)
    for signal in readout.signals:
        if signal.recent and not (rollback and signal.id == rollback.signal_id):
            signals.setdefault(describe_signal(readout, signal), signal)
    return [*signals.items()]


def action(readout: BaseReadout) -> str | None:
    """Return how to stop the harm; None if the next step stops nothing, or the responder has stopped it."""
    if (rollback := leading_rollback(readout)) and rollback.status != "still_exposed":
        return None
    if readout.proposal not in {"pause", "roll_back"} or readout.imported or manual_stop(readout):
        return None
    scoped = readout.decision.scoped if readout.next_step == "exclude_segment" else None
    return scoped or readout.decision.stop or "The flag file does not say how (rollbackAction.immediate)"


def commands(readout: BaseReadout) -> Sequence[str]:
    """Return the commands with which the user can supply what an import could not determine."""
    return readout.imported.commands if readout.imported else ()


class AdviceRow(NamedTuple):
    """What to do with one of several variations, and why."""

    variation: str
    step: str
    why: str


def advice(readout: BaseReadout) -> tuple[str, list[AdviceRow]]:
    """Return why the step is proposed, and if there are several variations, what to do with each."""
    if not isinstance(readout, FullReadout) or len(readout.next_steps) == 1 or is_guessed(readout):
        return summary(readout), []
    runners_up = {reason.variation for reason in readout.reasons if reason.rule == "runner_up"}
    no_step = "undecided" if readout.imported else "offline"
    rows = []
    for name, step in readout.next_steps.items():
        shown_step = "runner_up" if name in runners_up else step or no_step
        if name in stopped_variations(readout):
            shown_step = "rolled_back"
        rows.append(AdviceRow(name, shown_step, " ".join(variation_reasons(readout, name))))

    explanation = " ".join([*shared_reasons(readout), *warn_of_decision_date(readout), *offer_single_look(readout)])
    if leading_rollback(readout):
        explanation = summary(readout)
    has_specific_reasons = any(row.why for row in rows)
    return explanation, rows if has_specific_reasons else []


def remarks(readout: BaseReadout) -> list[str]:
    """Say what a reader should know about the units that count: what is left out, corrected or missing."""
    corrections = [
        f"The flag file was edited retroactively around {moment(milestone.at)} UTC. {milestone.text}."
        for milestone in readout.timeline.milestones
        if milestone.kind == "correction"
    ]
    if not isinstance(readout, FullReadout):
        return [*readout.notes, *corrections]

    unread: dict[str, dict[str, None]] = {}  # the proofs already report the problems of deciding metrics
    for row in readout.metrics:
        if row.problem and row.role == "other":
            unread.setdefault(row.problem, {})[label(row.name).lower()] = None
    problems = [f"No figures for {join_names(names)}: {why}." for why, names in unread.items()]
    return [*readout.notes, *corrections, *problems, *readout.deleted]


def has_segments(readout: FullReadout) -> bool:
    """Return whether segments are compared."""
    is_compared = bool(readout.segments) and has_counted_values(readout)
    return is_compared and readout.compared_state != "internal" and not is_guessed(readout)


def segments(readout: FullReadout) -> str:
    """Say in which segments a variation is shown to be worse than control."""
    harmed = [(row.attribute, row.value, row.variation) for row in readout.segments if row.verdict == "worse"]
    harmed += [(harm.attribute or "", harm.value, harm.variation) for harm in readout.harms if harm.kind == "segment"]
    several = len(readout.proposals) > 1
    names = {f"{attribute} {value}" + (f" with {name}" if several else ""): None for attribute, value, name in harmed}
    if names:
        return f"Harmed: {join_names(names)}"
    if any(reason.rule == "segment" for reason in readout.reasons):
        return "A segment is worse, probably by more than the margin"
    if any(row.verdict == "worse" and row.role != "other" for row in readout.metrics):
        return "No single segment explains the harm"
    return "No segment is shown to be harmed"
