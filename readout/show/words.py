"""The texts of a readout besides its headline and its metrics, the same on the terminal and on the page."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from msgspec.structs import replace

from readout.decide.explain.explanation import (
    closing_remarks,
    is_guessed,
    lead,
    manual_stop,
)
from readout.decide.explain.pauses import PauseKind, kind_of, stops_harm
from readout.decide.explain.reasons import shared_reasons, variation_reasons
from readout.decide.explain.rollbacks import leading_rollback, stopped_variations
from readout.format import (
    count_units,
    day,
    join_names,
    label,
    moment,
)
from readout.observed import FAILURE_RATE, FALLBACK_RATE
from readout.result import STOP_STEPS, BaseReadout, CheckRow, FullReadout, ProofRow, SignalRow
from readout.show.incidents import ongoing_incidents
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
    "refused": "Records rejected",
    "unexposed": "Units with outcomes before any exposure",
    "accounted": "Records unaccounted for",
}
_RATES: Final = {"fallback": FALLBACK_RATE, "failure": FAILURE_RATE}
_CALL_CHECKS: Final = frozenset({"fallback", "failure", "cancelled", "route_drift"})
_PAUSE_STEPS: Final[Mapping[PauseKind | None, str]] = {"trade_off": "your_choice", "doubt": "no_verdict"}
PROOFS: Final = {
    "shown": "no problem found",
    "not_shown": "not known yet",
    "broken": "problem",
    "unchecked": "not checked",
}
PROOF_NAMES: Final = {
    "assignment": "Traffic split",
    "execution": "Model calls",
    "evidence": "Data quality",
    "control": "Safety",
}


def extent(readout: BaseReadout, now: datetime | None = None) -> str:
    """Say how many units are compared and when they entered, as in "4,000 users, 1 June to 14 June"."""
    units = count_units(sum(readout.units.values()), readout.unit)
    if not isinstance(readout, FullReadout):
        return units
    first = day(readout.from_, now)
    last = day(readout.until, now)
    entered = f"on {first}" if first == last else f"{first} to {last}"
    if readout.data_until and readout.data_until.date() > readout.until.date():
        return f"{units}, first exposed {entered}; data through {day(readout.data_until, now)}"
    return f"{units}, {entered}"


def _describe_signal(readout: BaseReadout, signal: SignalRow) -> str:
    """Describe a signal. Its figures are left out if the readout's reasons already have figures for the same rule."""
    harms = readout.harms if isinstance(readout, FullReadout) else ()
    # For harm of the kind `threshold`, `value` is the name of the rule.
    crossed_rules = {harm.value for harm in harms if harm.kind == "threshold" and harm.variation == signal.variation}
    if signal.rule in crossed_rules:
        return f"{signal.variation} crossed the threshold of {signal.rule}"
    return signal.summary


def recent_signals(readout: BaseReadout) -> list[tuple[str, SignalRow]]:
    """Return the description and row of one open or unacknowledged signal per incident, without repeating a text.

    The signal whose rollback is in the headline is left out.
    """
    rollback = leading_rollback(readout)
    others = [signal for signal in readout.signals if not (rollback and signal.id == rollback.signal_id)]
    main_signals = [incident.main_signal for incident in ongoing_incidents(replace(readout, signals=others))]

    signals: dict[str, SignalRow] = {}
    for signal in main_signals:
        if signal.holds_release:
            signals.setdefault(_describe_signal(readout, signal), signal)
    return [*signals.items()]


def how_to_stop(readout: BaseReadout) -> str | None:
    """Return the flag file's instructions for stopping the harm; None if nothing is left to stop."""
    rollback = leading_rollback(readout)
    is_rolled_back = rollback is not None and rollback.status != "still_exposed"
    failing = readout.right_now.outages.keys() if readout.right_now else set()
    fails_alone = bool(failing) and failing <= readout.next_steps.keys()  # only candidates fail
    is_proposed = stops_harm(readout) and not (readout.imported or readout.ended)
    if not (is_proposed or fails_alone) or is_rolled_back or manual_stop(readout):
        return None

    if readout.next_step == "exclude_segment" and readout.decision.scoped and not fails_alone:
        return readout.decision.scoped
    return readout.decision.stop or "The flag file does not say how (rollbackAction.immediate)"


def commands(readout: BaseReadout) -> Sequence[str]:
    """Return the commands with which the user can supply what an import could not determine."""
    return readout.imported.commands if readout.imported else ()


class AdviceRow(NamedTuple):
    """What to do with one of several variations, and why."""

    variation: str
    step: str
    why: str


def advice(readout: BaseReadout) -> tuple[str, list[AdviceRow]]:
    """Return the paragraph below the headline, and for several candidates a row with each one's step and reasons.

    There are no rows if the paragraph already gives all reasons.
    """
    if not isinstance(readout, FullReadout) or len(readout.next_steps) == 1 or is_guessed(readout):
        return lead(readout), []

    if leading_rollback(readout):
        paragraph = lead(readout)
    else:
        paragraph = " ".join([*shared_reasons(readout), *closing_remarks(readout)])
    rows = [
        AdviceRow(name, _shown_step(readout, name), " ".join(variation_reasons(readout, name)))
        for name in readout.next_steps
    ]
    has_specific_reasons = any(row.why for row in rows)
    if not has_specific_reasons:
        return paragraph, []
    return paragraph, rows


def _shown_step(readout: FullReadout, variation: str) -> str:
    """Return a candidate's next step, or its status where that says more."""
    if variation in stopped_variations(readout):
        return "rolled_back"
    if any(reason.rule == "runner_up" and reason.variation == variation for reason in readout.reasons):
        return "runner_up"
    if step := _PAUSE_STEPS.get(kind_of(readout, variation), readout.next_steps[variation]):
        return step
    return "undecided" if readout.imported else "offline"


def remarks(readout: BaseReadout) -> list[str]:
    """Say what a reader should know about the units that count: what is left out, corrected or missing."""
    corrections = [
        f"The flag file was edited retroactively around {moment(milestone.at)} UTC. {milestone.text}."
        for milestone in readout.timeline.milestones
        if milestone.kind == "correction"
    ]
    if not isinstance(readout, FullReadout):
        return [*readout.notes, *corrections]
    return [*readout.notes, *corrections, *_describe_source_problems(readout), *readout.deleted]


def model_changes(readout: BaseReadout) -> list[str]:
    """Say when a provider began to answer with a new model version. The page shows that in its timeline."""
    changes = [milestone for milestone in readout.timeline.milestones if milestone.kind == "model"]
    return [f"{change.text} until {moment(change.at)} UTC." for change in changes]


def check_cell(readout: FullReadout, check: CheckRow, variation: str) -> str:
    """Return a variation's figure in the table of checks.

    If the reasons give the same rate, this is a count. Their rate is weighted by period, so two rates would differ.
    """
    if not check.rates:
        return ""
    if check.name != "split" and is_unchecked(readout, check):
        return "–"
    count = check.by_variation[variation]
    if check.name in {"split", "refused", "unexposed"}:
        return f"{count:,}"
    if any(harm.kind == "threshold" and harm.metric == _RATES.get(check.name) for harm in readout.harms):
        return f"{count:,} of {readout.units[variation]:,}"
    return f"{check.rates[variation]:.1%}"


def is_unchecked(readout: FullReadout, check: CheckRow) -> bool:
    """Return whether a row of the table of checks had nothing to check, so that its lack of faults means nothing."""
    if not check.ok:
        return False
    if check.name == "split":
        has_allocation = any(row.planned_share for row in readout.variations) or readout.release is not None
        return not has_allocation or readout.compared_state == "internal"

    # Exposures that do not say what ran seldom say how it ended. A single fault shows that they do.
    lacks_routes = any(proof.name == "execution" and _is_incomplete(proof) for proof in readout.proofs)
    if check.name == "route_drift":
        lacks_routes |= not any(route.parts for route in readout.routes.variations.values())
    return check.name in _CALL_CHECKS and lacks_routes and not any(check.by_variation.values())


def _is_incomplete(proof: ProofRow) -> bool:
    """Return whether a proof had nothing to compare."""
    return proof.status == "not_shown" and not proof.blocks


def _describe_source_problems(readout: FullReadout) -> list[str]:
    """Say why metrics have no figures. The primary metric and guardrails are left out: the proofs report those."""
    metrics_by_problem: dict[str, list[str]] = {}
    for row in readout.metrics:
        if row.problem and row.role == "other":
            metrics_by_problem.setdefault(row.problem, []).append(label(row.name).lower())
    return [
        f"No figures for {join_names(dict.fromkeys(names))}: {problem}."
        for problem, names in metrics_by_problem.items()
    ]


def proof_status(readout: FullReadout, proof: ProofRow) -> str:
    """Return a proof's status, or `unchecked` for a check that imported files can never settle."""
    return "unchecked" if readout.imported and _is_incomplete(proof) else proof.status


def unexplained_proofs(readout: FullReadout) -> list[ProofRow]:
    """Return the proofs that need attention, unless the reasons for the next step already explain them."""
    paragraph, rows = advice(readout)
    said = " ".join([paragraph, *(row.why for row in rows)])
    said += " ".join(reason.text or "" for reason in readout.reasons if reason.question)

    def is_explained(proof: ProofRow) -> bool:
        is_cause = proof.status == "broken" and readout.next_steps[proof.variation] in STOP_STEPS
        return proof.text in said or (is_cause and not leading_rollback(readout))

    unpassed = (proof for proof in readout.proofs if proof_status(readout, proof) in {"not_shown", "broken"})
    return [proof for proof in unpassed if not is_explained(proof)]


def describe_passed_proofs(readout: FullReadout) -> str:
    """Name the proofs that have found no problem for any candidate."""
    unpassed = {proof.name for proof in readout.proofs if proof.status != "shown"}
    names = [title.lower() for name, title in PROOF_NAMES.items() if name not in unpassed]
    return f"No problem found in {join_names(names) if names else 'the other checks'}"


def has_segments(readout: FullReadout) -> bool:
    """Return whether segments are compared."""
    is_compared = bool(readout.segments or readout.segments_by_metric) and has_counted_values(readout)
    return is_compared and readout.compared_state != "internal" and not is_guessed(readout)


def harmed_segments(readout: FullReadout) -> list[tuple[str, str, str]]:
    """Return the attribute, value and variation of each segment that is worse on the first metric, or is objected to.

    A guardrail metric that is worse for all units is also worse in most segments, which says nothing about them.
    """
    harmed = [(row.attribute, row.value, row.variation) for row in readout.segments if row.verdict == "worse"]
    harmed += [(harm.attribute or "", harm.value, harm.variation) for harm in readout.harms if harm.kind == "segment"]
    return harmed


def describe_segments(readout: FullReadout) -> str:
    """Say in which segments a variation is worse than control, or that no segment is."""
    names = [
        f"{attribute} {value} with {variation}" if readout.has_several_candidates else f"{attribute} {value}"
        for attribute, value, variation in harmed_segments(readout)
    ]
    if names:
        return f"Harmed: {join_names(dict.fromkeys(names))}"
    if any(reason.rule == "segment" for reason in readout.reasons):
        return "A segment is worse, probably by more than the margin"
    if any(row.verdict == "worse" and row.role != "other" for row in readout.metrics):
        return "No single segment explains the harm"
    return "No segment is shown to be harmed"
