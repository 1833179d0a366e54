"""Why a readout proposes its next step, in a few sentences."""

from collections.abc import Iterable, Iterator, Sequence

from readout.decide.explain.pauses import explain_trade_off, kind_of, pause_kind
from readout.format import capitalize_first, change, plain, shortlist
from readout.result import (
    GOOD_VERDICTS,
    ExclusionAdvice,
    FullReadout,
    MetricRow,
    NextStep,
    ReasonRow,
    looks_better,
    shown_difference,
)


def reasons(readout: FullReadout) -> list[str]:
    """Return the reasons for the flag's next step: those that all candidates share, then each candidate's own.

    Only candidates with that step are included. If there are several candidates, a name precedes their reasons.
    """
    sentences = shared_reasons(readout)
    headlined_first = sorted(readout.next_steps, key=lambda name: kind_of(readout, name) != pause_kind(readout))
    for name in headlined_first:
        own_reasons = variation_reasons(readout, name) if readout.next_steps[name] == readout.next_step else []
        if own_reasons and readout.has_several_candidates:
            own_reasons[0] = f"{name}: {own_reasons[0]}"
        sentences += own_reasons
    return sentences


def shared_reasons(readout: FullReadout) -> list[str]:
    """Return the sentences that apply to all candidates; none if there is only one candidate."""
    first, *others = (_reason_texts(readout, name) for name in readout.next_steps)
    if not others:
        return []
    return [text for text in first if all(text in texts for texts in others)]


def variation_reasons(readout: FullReadout, name: str) -> list[str]:
    """Return the sentences that are specific to one variation: its objections, and what its metrics show.

    The metrics come first if they are the cause of the step. They are left out if they would distract from its cause.
    """
    shared = shared_reasons(readout)
    objections = [text for text in _reason_texts(readout, name) if text not in shared]
    codes = {reason.rule for reason in readout.reasons if reason.variation == name}
    rows = [row for row in readout.metrics if row.variation == name and not _repeats_gain(readout, row)]
    step = readout.next_steps[name]

    if kind_of(readout, name) == "trade_off":
        beside_prices = (
            reason.text for reason in _without_questions(readout) if (reason.variation, reason.rule) == (name, "worse")
        )
        return [*explain_trade_off(readout, name), *filter(None, beside_prices)]
    is_harmless_canary = readout.compared_state != "ab" and "worse" not in codes
    if not is_harmless_canary and (step == "roll_back" or "lead" in codes):
        return [*_describe_metrics(rows), *objections]

    is_too_early = step in {"continue", "resume"} and "minimum_units" in codes
    are_metrics_in_headline = "open_guardrail" in codes and len(readout.next_steps) == 1
    is_paused_by_proof = step == "pause" and "worse" not in codes
    if is_harmless_canary or is_too_early or are_metrics_in_headline or is_paused_by_proof:
        return objections

    if step == "exclude_segment" and readout.release and readout.decision.scoped:
        return [*objections, f"To exclude it from the flag and the analysis, run: {readout.decision.scoped}"]
    if step == "exclude_segment":
        scoped = [f"Scoped action: {readout.decision.scoped.rstrip('.')}."] if readout.decision.scoped else []
        return [*objections, *scoped, _explain_exclusion(readout.exclude)]
    return [*objections, *_describe_metrics(rows, step)]


def _repeats_gain(readout: FullReadout, row: MetricRow) -> bool:
    """Return whether a row is a helper metric's, and the primary metric is better anyway."""
    own_rows = (other for other in readout.metrics if other.variation == row.variation)
    has_gain = any(other.role == "primary" and other.verdict == "better" for other in own_rows)
    return has_gain and row.name in readout.helper_metrics


def _explain_exclusion(advice: ExclusionAdvice | None) -> str:
    """Say how to exclude a harmed segment. Without `advice`, no attribute identifies the segment's units."""
    if advice is None:
        return "To leave these units out of the test, publish an attribute that they share, and list it in exclusions."
    return f"Exclude it in your flag service, and write this under flag.assignment: {advice.line}"


def _reason_texts(readout: FullReadout, name: str) -> list[str]:
    """Return the distinct sentences of a variation's reasons, in their order."""
    own_reasons = (reason for reason in _without_questions(readout) if reason.variation == name)
    return [*dict.fromkeys(reason.text for reason in own_reasons if reason.text)]


def _without_questions(readout: FullReadout) -> list[ReasonRow]:
    """Return the reasons that are no open question, since those stand apart."""
    return [reason for reason in readout.reasons if not reason.question]


def _describe_metrics(rows: Sequence[MetricRow], step: NextStep | None = None) -> Iterator[str]:
    """Describe the primary metric, and the metrics that are worse or could still be worse."""
    primary = next((row for row in rows if row.role == "primary"), None)
    better = [row for row in rows if row.verdict == "better"]
    worse = [row for row in rows if row.role != "other" and row.verdict == "worse"]
    guardrails = [row for row in rows if row.role == "guardrail"]
    open_guardrails = [row for row in guardrails if row.verdict in {"open", "too_few"} and not row.problem]
    risk = _describe_open_guardrails(open_guardrails)

    if worse and primary in better:
        yield f"Better on {_names_with_changes(better[:1])}, but worse on {_names_with_changes(worse)}."
    elif worse:
        yield f"Worse on {_names_with_changes(worse)}."
    elif primary in better and open_guardrails:
        yield f"Better on {_names_with_changes(better[:1])}, but {risk}"
    elif primary is not None:
        yield from _describe_primary(primary, better, step)
        if open_guardrails:
            yield capitalize_first(risk)
        elif (
            (better or step == "expand")
            and guardrails
            and all(row.verdict in GOOD_VERDICTS for row in [primary, *guardrails])
        ):
            yield "Every guardrail metric is within its margin."


def _describe_open_guardrails(rows: Sequence[MetricRow]) -> str:
    """Say which guardrails could still be worse, and which lack a verdict although their whole interval is better."""
    clauses = []
    if at_risk := [plain(row.name) for row in rows if not looks_better(row)]:
        clauses.append(f"{shortlist(at_risk)} could still be worse than the margin allows")
    if ahead := [*filter(looks_better, rows)]:
        clauses.append(f"there is too little evidence for a verdict on {_names_with_changes(ahead)}")
    return ", and ".join(clauses) + "."


def _describe_primary(primary: MetricRow, better: Sequence[MetricRow], step: NextStep | None) -> Iterator[str]:
    """Describe the primary metric's verdict, together with all metrics that are `better`."""
    name = plain(primary.name)
    is_enough = step in {"expand", "make_default"}
    has_ended = is_enough or step in {"keep_control", "remove_route"}
    difference = shown_difference(primary)
    # For these verdicts, another sentence gives the cause, and "no difference is shown" would mislead.
    has_own_explanation = (
        primary.verdict == "unfit" or primary.second_reading or primary.cause in {"early_events", "faded"}
    )
    if primary.verdict == "better":
        yield f"Better on {_names_with_changes(better)}."
    elif primary.verdict == "as_good" and difference == "worse":
        gains = f" Better on {_names_with_changes(better)}." if better else ""
        yield f"Worse on {name} ({change(primary)}), but within its margin.{gains}"
    elif primary.verdict == "as_good" and better:
        yield f"As good on {name}, and better on {_names_with_changes(better)}."
    elif primary.verdict == "as_good":
        yield (
            f"As good on {name} ({change(primary)})."
            if is_enough
            else f"As good on {name}, but not shown to be better."
        )
    elif primary.verdict == "too_few" and primary.effect is not None:
        yield f"There are too few units for a verdict on {name} ({change(primary)} so far)."
    elif primary.effect is not None and not has_own_explanation:
        effect = change(primary) if has_ended else f"{change(primary)} so far"
        yield {
            None: f"No difference is shown on {name} ({effect}).",
            "worse": f"Worse on {name} ({effect}), though the loss may still be within the margin.",
            "better": f"Ahead on {name} ({effect}), but faults in the data could explain that.",
        }[difference]
        if better and primary.margin_is_default:
            gains = _names_with_changes(better)
            yield f"Better on {gains}: if that is reason enough, give {name} a non-inferiority margin."


def _names_with_changes(rows: Iterable[MetricRow]) -> str:
    """List metrics with their effects, as in "cost (+12%) and latency (+8%)"."""
    return shortlist([f"{plain(row.name)} ({change(row)})" for row in rows])
