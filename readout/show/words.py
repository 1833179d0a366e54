"""What a readout says in words, the same on the terminal and on the page. `readout.show.reasons` has the reasons."""

import math
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from contracts.formatting import amount, count_of, duration
from contracts.margins import Margin
from contracts.release_steps import Step
from readout.format import (
    change,
    day,
    format_value,
    future_day,
    is_percentage,
    join_names,
    label,
    moment,
    plain,
    shortlist,
    unit_name,
)
from readout.result import STOP_STEPS, BaseReadout, EffectRow, FullReadout, MetricRow, NextStep, SignalRow, TraceRow
from readout.show.live_words import (
    explain_rollback,
    far_worse,
    has_counted_values,
    leading_rollback,
    rollback_headline,
    stopped_variations,
)
from readout.show.reasons import reasons, shared_reasons, variation_reasons
from readout.show.release_words import describe_approval, stop_headline
from readout.thresholds import MIN_CONTRAST

VERDICTS: Final = {
    "better": "better",
    "as_good": "as good",
    "worse": "worse",
    "open": "not known yet",
    "too_few": "too few units",
    "unfit": "not comparable",
}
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
_HEADLINES: Final[Mapping[NextStep, str]] = {
    "start_canary": "Start the canary of {}",
    "start_test": "Start the A/B test of {}",
    "expand": "Expand {}",
    "make_default": "Make {} the default",
    "resume": "Resume or end the rollout of {}",
    "remove_route": "Remove the unused route",
    "exclude_segment": "Exclude the harmed segment from {}",
    "pause": "Pause the rollout of {}",
    "roll_back": "Roll back {}",
}
_CONTINUED: Final = {"internal": "with internal traffic", "canary": "the canary", "ab": "the test"}
_ROLES: Final = {"primary": "primary", "guardrail": "guardrail"}
_DAY_S: Final = 86_400
_NEVER: Final = datetime.max.replace(tzinfo=UTC)
_OPEN: Final = ("open", "too_few")
_UNDECIDED: Final[Sequence[NextStep]] = ("continue", "pause", "start_test", "resume", "keep_control")
_HALTED: Final[Mapping[NextStep | None, str]] = {"keep_control": "not in this test", "resume": "only if resumed"}
_MAX_SUGGESTED_MARGIN: Final = 0.5
"""As a share of control's value. Nobody would choose a wider margin."""
_MAX_MARGIN_IN_POINTS: Final = 0.02
"""Up to this size, a proportion's margin is suggested in points rather than as a share of control."""


def extent(readout: BaseReadout) -> str:
    """Return how many units are compared, and when they came."""
    units = f"{sum(readout.units.values()):,} {unit_name(readout.unit)}"
    if not isinstance(readout, FullReadout):
        return units
    first = day(readout.from_)
    last = day(readout.until)
    return f"{units}, on {first}" if first == last else f"{units}, {first} to {last}"


def headline(readout: BaseReadout) -> str:
    """Return the rollback that was made, or else the next step, in one short sentence."""
    if rollback := leading_rollback(readout):
        return rollback_headline(rollback, readout.as_of)
    if stop := _stop_by_hand(readout):
        return stop_headline(stop)

    stopped = stopped_variations(readout)
    unstopped = [name for name, step in readout.next_steps.items() if step in STOP_STEPS and name not in stopped]
    if stopped and unstopped:
        return _HEADLINES["pause"].format(join_names(unstopped))
    return _describe_next_step(readout)


def _stop_by_hand(readout: BaseReadout) -> Step | None:
    """Return the stop of a release plan that is in effect, unless it was the response to a signal."""
    stop = readout.release.stop if readout.release else None
    return stop if stop and all(signal.id != stop.signal_id for signal in readout.signals) else None


def _describe_next_step(readout: BaseReadout) -> str:
    if not isinstance(readout, FullReadout):
        return _without_comparison(readout)
    if readout.next_step is None:
        return "No recommendation yet" if readout.imported else "The experiment is offline"
    if readout.next_step == "keep_control":
        no_winner = "The imported test shows no winner" if readout.imported else f"Keep {readout.control}"
        return _describe_choice(readout) or no_winner
    if readout.next_step != "continue":
        names = [name for name, step in readout.next_steps.items() if step == readout.next_step]
        return _HEADLINES[readout.next_step].format(join_names(names))
    return _describe_waiting(readout)


def _describe_waiting(readout: FullReadout) -> str:
    if suspects := far_worse(readout):
        metrics = dict.fromkeys(plain(metric) for metric, _ in suspects)
        names = dict.fromkeys(name for _, name in suspects)
        return f"Check {join_names(names)}: far worse on {shortlist([*metrics])} so far"
    if any(_has_ended(readout, name) for name, step in readout.next_steps.items() if step == "continue"):
        return "Wait for the last values"
    text = f"Continue {_CONTINUED[readout.compared_state]}"
    ready = _expected_decision_time(readout)
    return f"{text} until about {future_day(ready, readout.as_of)}" if ready and ready != _NEVER else text


def _describe_choice(readout: FullReadout) -> str | None:
    """Describe a candidate's gain and its possible losses, if only open guardrails prevent its win."""
    name = next((reason.variation for reason in readout.reasons if reason.rule == "open_guardrail"), None)
    if name is None:
        return None
    rows = [row for row in readout.metrics if row.variation == name]
    gain = next(row for row in rows if row.verdict == "better")
    risks = [
        f"{plain(row.name)} could be {_format_possible_loss(row)} worse"
        for row in rows
        if row.role == "guardrail" and row.verdict == "open"
    ]
    return f"Your choice: {name} wins on {plain(gain.name)} ({change(gain)}), but {shortlist(risks)}"


def _format_possible_loss(row: MetricRow) -> str:
    if row.allowed.is_relative and row.relative is not None:
        return amount(row.could_lose, "relative")
    return amount(row.could_lose, "points") if is_percentage(row) else format_value(row.could_lose, row)


def _without_comparison(readout: BaseReadout) -> str:
    if readout.next_step == "start_internal":
        return f"Start internal traffic for {join_names(readout.next_steps)}"
    if readout.next_step:
        return "Pause the rollout"
    is_held = readout.gates and all(result.status != "passed" for result in readout.gates)
    return "The offline gate is not passed" if is_held else "Nothing to compare yet"


def summary(readout: BaseReadout) -> str:
    """Explain the next step in one paragraph."""
    if rollback := leading_rollback(readout):
        return explain_rollback(readout, rollback)
    if stop := _stop_by_hand(readout):
        return f"{describe_approval(stop)} {stop.detail}".strip()
    if readout.imported and readout.imported.open_questions:
        return " ".join(readout.imported.open_questions)
    if isinstance(readout, FullReadout):
        return " ".join([*reasons(readout), *_warn_of_decision_date(readout), *_offer_single_look(readout)])
    fired = "A rollback rule has fired. " if any(signal.recent for signal in readout.signals) else ""
    return fired + (readout.missing or "")


def brief(readout: BaseReadout) -> str:
    """Explain the next step in one sentence."""
    sentences = reasons(readout) if isinstance(readout, FullReadout) and not is_guessed(readout) else []
    return sentences[0] if sentences and not leading_rollback(readout) else summary(readout)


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
    if readout.proposal not in {"pause", "roll_back"} or readout.imported or _stop_by_hand(readout):
        return None
    scoped = readout.decision.scoped if readout.next_step == "exclude_segment" else None
    return scoped or readout.decision.stop or "The flag file does not say how (rollbackAction.immediate)"


def _offer_single_look(readout: BaseReadout) -> list[str]:
    if readout.imported and not readout.imported.single_look and readout.next_step == "keep_control":
        return [
            "If the test is over, and was not stopped because of its results, import all its files with --single-look."
        ]
    return []


def is_guessed(readout: BaseReadout) -> bool:
    """Return whether the figures rest on what an import has guessed, so that nothing is called better or worse."""
    return readout.imported is not None and bool(readout.imported.open_questions)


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

    explanation = " ".join([*shared_reasons(readout), *_warn_of_decision_date(readout), *_offer_single_look(readout)])
    if leading_rollback(readout):
        explanation = summary(readout)
    has_specific_reasons = any(row.why for row in rows)
    return explanation, rows if has_specific_reasons else []


def _warn_of_decision_date(readout: FullReadout) -> list[str]:
    """Warn if a running test will not have its answer by the decision date."""
    date = readout.decision.date
    ready = _expected_decision_time(readout)
    if readout.proposal != "continue" or date is None or any(reason.rule == "ended" for reason in readout.reasons):
        return []
    if date < readout.as_of.date():
        passed = f"The decision date, {day(date)}, has passed; the test goes on until its state is set to decision."
        has_later_visits = any(row.counts_later_visits for row in readout.metrics)
        return [passed, "Later visits count only up to that date."] if has_later_visits else [passed]
    if ready and ready.date() > date:
        return [f"The answer will not be complete on {day(date)}, the decision date."]
    return []


def _has_ended(readout: FullReadout, variation: str) -> bool:
    return any(reason.rule == "ended" and reason.variation == variation for reason in readout.reasons)


def _expected_decision_time(readout: FullReadout) -> datetime | None:
    """Return when the test will have enough data for a decision; `_NEVER` if that is not foreseeable.

    Return None if the decision is not waiting for more units, or also waits for later visits.
    """
    if readout.compared_state != "ab" or any(proof.blocks for proof in readout.proofs):
        return None
    rows = [*_undecided_rows(readout, _OPEN)]
    if any(row.counts_later_visits for row in rows):
        return None
    times = [row.ready_at or _NEVER for row in rows]
    times += [readout.needed.ready_at or _NEVER] if readout.needed else []
    times += [readout.runs_until] if readout.runs_until else []
    return max(times, default=None)


class UndecidedMetric(NamedTuple):
    """A metric that could still be worse than its margin allows.

    If there are several candidates, the figures are those of the candidate with the largest possible loss.
    """

    row: MetricRow
    could_be: str
    """The candidate's value in the worst case."""
    allowed: str
    known: str
    """When the metric is expected to get its verdict."""


def unknowns(readout: FullReadout) -> Iterator[UndecidedMetric]:
    """Yield the metrics that a decision waits for, each once."""
    for row in _worst_row_per_metric(readout, _OPEN):
        could_be = _format_worsened_value(row, row.could_lose)
        allowed = _format_worsened_value(row, row.allowed.amount)
        if could_be == allowed and row.could_lose is not None:  # rounding hides the difference
            could_be = f"{'over' if row.goal == 'decrease' else 'under'} {allowed}"
        yield UndecidedMetric(row, could_be, allowed, _why_not_in_test(readout, row) or _when_known(readout, row))


def _why_not_in_test(readout: FullReadout, row: MetricRow) -> str | None:
    """Say why a metric gets no new units from a running A/B test; None if it does get new units."""
    if row.problem:
        return "source not usable"
    if readout.imported:
        return f"with about {float(f'{row.units_needed:.2g}'):,.0f} units" if row.units_needed else "not in this test"
    if halted := _HALTED.get(readout.next_steps[row.variation]):
        return halted
    if row.is_provisional:
        return "in the A/B test"
    return "when the last metric windows end" if _has_ended(readout, row.variation) else None


def _when_known(readout: FullReadout, row: MetricRow) -> str:
    if row.ready_at:
        return future_day(row.ready_at, readout.as_of)
    if not row.units or not row.control_units:
        return f"after {day(readout.from_ + timedelta(seconds=row.window))}"
    if row.contrast < MIN_CONTRAST:
        return "never: too diluted"
    if row.counts_later_visits and row.allowed.amount:
        return "as more visits count"
    return "not within a year" if row.allowed.amount else "never: name a margin"


def unknowns_title(readout: FullReadout) -> str:
    is_over = readout.next_step == "keep_control"
    return "Harm that could be hiding" if readout.compared_state == "canary" or is_over else "Not known yet"


def remedies(readout: FullReadout) -> list[str]:
    """Name the slowest guardrail, and suggest how it and the primary metric could get their verdicts sooner."""
    rows = [row for row in readout.metrics if readout.next_steps[row.variation] in {"continue", "keep_control"}]
    primary = next((row for row in rows if row.role == "primary" and row.remedy), None)
    sentences = [f"{label(primary.name)} is undecided. {primary.remedy}"] if primary else []

    waiting = [row for row in _undecided_rows(readout, _OPEN) if row in rows]
    slowest = max(waiting, key=_expected_wait, default=None)
    if slowest and slowest.role == "guardrail" and slowest.remedy:
        sentences.append(f"The guardrail {plain(slowest.name)} takes longest. {slowest.remedy}")
    return sentences


def _expected_wait(row: MetricRow) -> tuple[datetime, float]:
    """Return a sort key: the forecast time, and then the possible loss as a multiple of the margin."""
    margins_at_risk = (row.could_lose or 0) / row.allowed.amount if row.allowed.amount else math.inf
    return row.ready_at or _NEVER, margins_at_risk


def margins(readout: FullReadout) -> list[str]:
    """Explain the default margin, and suggest the smallest margins that the metrics would meet today."""
    rows = [
        row
        for row in _worst_row_per_metric(readout, (*_OPEN, "worse"))
        if row.margin_is_default and row.role == "guardrail"
    ]
    if not rows:
        return []
    suggestions = [f"{row.name} {margin}" for row in rows if (margin := _suggest_margin(row))]
    default = "Where the flag file names no margin, a metric may be 10% worse, but only while no harm is shown."
    return [default, *([f"The smallest margins that hold today: {join_names(suggestions)}."] if suggestions else [])]


def _suggest_margin(row: MetricRow) -> Margin | None:
    """Return the smallest margin that the metric would be within today, unless nobody would choose it."""
    if row.could_lose is None or row.low is None or row.high is None or row.could_lose <= 0:
        return None
    control = abs(row.control_value or 0)
    is_relative = row.allowed.is_relative
    worst = max(row.high if row.goal == "decrease" else -row.low, row.could_lose * (control if is_relative else 1))
    in_points = is_percentage(row) and worst <= _MAX_MARGIN_IN_POINTS
    if control and worst > _MAX_SUGGESTED_MARGIN * control and not in_points:
        return None
    value = worst if in_points or not is_relative else row.could_lose
    step = 10.0 ** (math.floor(math.log10(value)) - 1)  # to round up to two significant digits
    return Margin(float(f"{math.ceil(value / step) * step:.2g}"), is_relative and not in_points)


def _worst_row_per_metric(readout: FullReadout, verdicts: tuple[str, ...]) -> Iterator[MetricRow]:
    """For each metric with one of these verdicts, yield the row of the candidate with the largest possible loss."""
    for _, rows in groupby(_undecided_rows(readout, verdicts), key=lambda row: row.name):
        yield max(rows, key=lambda row: math.inf if row.could_lose is None else row.could_lose)


def _undecided_rows(readout: FullReadout, verdicts: tuple[str, ...]) -> Iterator[MetricRow]:
    """Yield the metrics with one of these verdicts that count for a decision and could be worse than is allowed."""
    for row in readout.metrics:
        is_undecided = readout.next_steps[row.variation] in _UNDECIDED
        affects_decision = row.role != "other" and is_undecided and readout.compared_state != "internal"
        if (
            affects_decision
            and row.verdict in verdicts
            and (row.could_lose is None or row.could_lose >= row.allowed.amount)
        ):
            yield row


def _format_worsened_value(row: MetricRow, change: float | None) -> str:
    """Return control's value, made worse by a change in the unit of the margin."""
    if row.control_value is None or change is None:
        return "–"
    scale = abs(row.control_value) if row.allowed.is_relative else 1
    worst = row.control_value + change * scale * (1 if row.goal == "decrease" else -1)
    return format_value(min(max(worst, 0), 1) if is_percentage(row) else worst, row)


def verdict(readout: FullReadout, row: EffectRow) -> str:
    """Return the verdict on a metric; before the test, the readout only looks for harm."""
    if is_guessed(readout):
        return ""
    if tone(readout, row) != row.verdict:
        return "far worse so far"
    if readout.compared_state == "internal":
        return "none counts yet" if isinstance(row, MetricRow) and row.value is None else "has values"
    if readout.compared_state == "canary" and row.verdict == "open" and row.effect is not None:
        return "no harm shown"
    if readout.next_steps[row.variation] in {"keep_control", "remove_route"} and row.verdict == "open":
        return "not shown"
    return VERDICTS[row.verdict]


def tone(readout: FullReadout, row: EffectRow) -> str:
    """Return the verdict whose colour a row has."""
    is_far_worse = isinstance(row, MetricRow) and (row.name, row.variation) in far_worse(readout)
    return "worse" if is_far_worse else row.verdict


def units(total: int, known: float) -> str:
    """Return the number of units with a value, as in "900", or "850 of 900" if some units have none."""
    with_value = round(total * known)
    return f"{total:,}" if with_value == total else f"{with_value:,} of {total:,}"


def own_control(row: MetricRow, shown: MetricRow) -> str:
    """Return a note with control's value in `row`, if the `shown` row has a different value for control.

    This happens if candidates ran at different times, and so were compared with different units of control.
    """
    control_value = format_value(row.control_value, row)
    return "" if control_value == format_value(shown.control_value, shown) else f"against {control_value}"


def notes(row: MetricRow) -> str:
    """Return short notes on a metric, such as its role and its unit. The text is often empty."""
    parts = [_ROLES[row.role]] if row.role in _ROLES else []
    if row.unit:
        parts.append(f"by {row.unit}")
    if row.window > _DAY_S and not row.is_provisional:
        parts.append(f"after {duration(row.window * 1_000_000)}")
    if row.max_window:
        parts.append("with later visits")
    if row.is_final:
        parts.append("final analysis")
    if row.uncovered_units:
        parts.append(f"{count_of(row.uncovered_units, 'unit')} not covered")
    if row.chosen_later:
        parts.append("chosen after the start")
    return ", ".join(parts)


def traces(readout: FullReadout) -> Iterator[tuple[MetricRow, list[TraceRow]]]:
    """Yield the row and the traces of each metric that has traces."""
    rows = {row.name: row for row in readout.metrics}
    for name, metric_traces in groupby(() if is_guessed(readout) else readout.traces, key=lambda trace: trace.metric):
        yield rows[name], [*metric_traces]


def how_chosen(readout: FullReadout, row: MetricRow) -> str:
    """Say how the traces of a metric were chosen."""
    end = "highest" if row.goal == "decrease" else "lowest"
    quantity = "numerator" if row.kind == "ratio" else "value"
    return f"The newest traced {unit_name(row.unit or readout.unit)} with the {end} {quantity}s; not a random sample."


def of_trace(trace: TraceRow, row: MetricRow) -> str:
    """Format the metric value of the unit that an example trace belongs to; empty for a ratio."""
    if trace.value is None:
        return ""
    if is_percentage(row) and trace.value in {0, 1}:
        return "yes" if trace.value else "no"
    return format_value(trace.value, row)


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
