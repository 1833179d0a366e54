"""Why a readout proposes its next step, in a few sentences."""

from collections.abc import Iterable, Iterator, Sequence

from readout.format import capitalize_first, change, plain, shortlist
from readout.result import GOOD_VERDICTS, ExclusionAdvice, FullReadout, MetricRow


def reasons(readout: FullReadout) -> list[str]:
    """Return the sentences for all variations that the next step is about."""
    sentences = shared_reasons(readout)
    for name, step in readout.next_steps.items():
        if step == readout.next_step and (specific := variation_reasons(readout, name)):
            sentences += [f"{name}: {specific[0]}", *specific[1:]] if len(readout.next_steps) > 1 else specific
    return sentences


def shared_reasons(readout: FullReadout) -> list[str]:
    """Return the sentences that apply to all candidates; none if there is only one candidate."""
    first, *others = (_texts(readout, name) for name in readout.next_steps)
    if not others:
        return []
    return [text for text in first if all(text in texts for texts in others)]


def variation_reasons(readout: FullReadout, name: str) -> list[str]:
    """Return the sentences that are specific to one variation: its objections, and what its metrics show."""
    shared = shared_reasons(readout)
    texts = [text for text in _texts(readout, name) if text not in shared]
    rules = {reason.rule for reason in readout.reasons if reason.variation == name}
    rows = [row for row in readout.metrics if row.variation == name]
    step = readout.next_steps[name]

    if readout.compared_state != "ab" and "worse" not in rules:
        return texts
    if step == "roll_back" or "lead" in rules:
        return [*_describe_metrics(rows), *texts]
    if step in {"continue", "resume"} and "minimum_units" in rules:
        return texts
    is_in_headline = "open_guardrail" in rules and len(readout.next_steps) == 1
    if is_in_headline or (step == "pause" and "worse" not in rules):
        return texts
    if step == "exclude_segment":
        scoped = [f"Scoped action: {readout.decision.scoped.rstrip('.')}."] if readout.decision.scoped else []
        return [*texts, *scoped, _explain_exclusion(readout.exclude)]
    return [*texts, *_describe_metrics(rows, has_ended=step in {"keep_control", "remove_route"})]


def _explain_exclusion(advice: ExclusionAdvice | None) -> str:
    if advice is None:
        return "To leave these units out of the test, publish an attribute that they share, and list it in exclusions."
    return f"Exclude it in your flag service, and write this under flag.assignment: {advice.line}"


def _texts(readout: FullReadout, name: str) -> list[str]:
    return [*dict.fromkeys(reason.text for reason in readout.reasons if reason.variation == name and reason.text)]


def _describe_metrics(rows: Sequence[MetricRow], *, has_ended: bool = False) -> Iterator[str]:
    """Describe the primary metric, and the metrics that are worse or could still be worse."""
    primary = next((row for row in rows if row.role == "primary"), None)
    better = [row for row in rows if row.verdict == "better"]
    worse = [row for row in rows if row.role != "other" and row.verdict == "worse"]
    guardrails = [row for row in rows if row.role == "guardrail"]
    unknown = [row for row in guardrails if row.verdict in {"open", "too_few"} and not row.problem]
    risk = f"{shortlist([plain(row.name) for row in unknown])} could still be worse than is allowed."

    if worse and primary in better:
        yield f"Better on {_with_change(better[:1])}, but worse on {_with_change(worse)}."
    elif worse:
        yield f"Worse on {_with_change(worse)}."
    elif primary in better and unknown:
        yield f"Better on {_with_change(better[:1])}, but {risk}"
    elif primary is not None:
        yield from _describe_primary(primary, better, has_ended=has_ended)
        if unknown:
            yield capitalize_first(risk)
        elif better and guardrails and all(row.verdict in GOOD_VERDICTS for row in [primary, *guardrails]):
            yield "Every guardrail metric is within its margin."

    if biased := [row for row in rows if row.cause == "attrition" and row.verdict == "open"]:
        yield (
            f"One variation's units leave sooner, which may explain the result on {_with_change(biased)}: "
            "it does not hold when each unit has the same weight."
        )


def _describe_primary(primary: MetricRow, better: Sequence[MetricRow], *, has_ended: bool) -> Iterator[str]:
    name = plain(primary.name)
    if primary.verdict == "better":
        yield f"Better on {_with_change(better)}."
    elif primary.verdict == "as_good" and better:
        yield f"As good on {name}, and better on {_with_change(better)}."
    elif primary.verdict == "as_good":
        yield f"As good on {name}, but not shown to be better."
    elif primary.verdict == "too_few" and primary.effect is not None:
        yield f"There are too few units for a verdict on {name} ({change(primary)} so far)."
    elif primary.effect is not None and primary.verdict != "unfit" and primary.cause not in {"dominant", "attrition"}:
        so_far = change(primary) if has_ended else f"{change(primary)} so far"
        yield f"No difference is shown on {name} ({so_far})."
        if better and primary.margin_is_default:
            yield f"Better on {_with_change(better)}: if that is reason enough, give {name} a non-inferiority margin."


def _with_change(rows: Iterable[MetricRow]) -> str:
    return shortlist([f"{plain(row.name)} ({change(row)})" for row in rows])
