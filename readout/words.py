"""What a readout says in words, the same on the terminal and on the page. `readout.reasons` has the reasons."""

import math
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from contracts.figures import duration
from contracts.margins import Margin
from readout.format import ahead, day, label, listed, measured, moment, unit_name
from readout.reasons import of_test, of_variation, reasons
from readout.result import EffectRow, FullReadout, MetricRow, NextStep, Readout, SignalRow, TraceRow
from readout.thresholds import LEAST_CONTRAST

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
    "crossover": "Met more than one variation",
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
    "keep_control": "Keep {control}",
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
_WIDEST: Final = 0.5
"""Of control: nobody would choose a wider margin, so none is suggested."""
_FEW_POINTS: Final = 0.02
"""Of a proportion: up to here, a margin in points says more than a share of control."""


def extent(readout: Readout) -> str:
    """Return how many units are compared, and when they came."""
    units = f"{sum(readout.units.values()):,} {unit_name(readout.unit)}"
    if not isinstance(readout, FullReadout):
        return units
    first, last = day(readout.from_), day(readout.until)
    return f"{units}, on {first}" if first == last else f"{units}, {first} to {last}"


def headline(readout: Readout) -> str:
    """Return the next step in one short sentence."""
    if not isinstance(readout, FullReadout):
        return _without_comparison(readout)
    if readout.next_step is None:
        return "No recommendation yet" if readout.imported else "The experiment is offline"
    if readout.next_step == "keep_control" and readout.imported:
        return "The imported test shows no winner"
    if readout.next_step != "continue":
        names = [name for name, step in readout.next_steps.items() if step == readout.next_step]
        return _HEADLINES[readout.next_step].format(listed(names), control=readout.control)

    if any(_has_ended(readout, name) for name, step in readout.next_steps.items() if step == "continue"):
        return "Wait for the last values"
    text = f"Continue {_CONTINUED[readout.compared_state]}"
    ready = _until(readout)
    return f"{text} until about {ahead(ready, readout.as_of)}" if ready and ready != _NEVER else text


def _without_comparison(readout: Readout) -> str:
    if readout.next_step == "start_internal":
        return f"Start internal traffic for {listed(readout.next_steps)}"
    if readout.next_step:
        return "Pause the rollout"
    is_held = readout.gates and all(result.status != "passed" for result in readout.gates)
    return "The offline gate is not passed" if is_held else "Nothing to compare yet"


def summary(readout: Readout) -> str:
    """Say why, in one paragraph."""
    if readout.imported and readout.imported.open_questions:
        return " ".join(readout.imported.open_questions)
    if isinstance(readout, FullReadout):
        return " ".join([*reasons(readout), *_too_late(readout), *_offer_single_look(readout)])
    fired = "A rollback rule has fired. " if any(each.recent for each in readout.signals) else ""
    return fired + (readout.missing or "")


def brief(readout: Readout) -> str:
    """Say why, in one sentence."""
    sentences = reasons(readout) if isinstance(readout, FullReadout) and not is_guessed(readout) else []
    return sentences[0] if sentences else summary(readout)


def of_signal(readout: Readout, signal: SignalRow) -> str:
    """Say what a signal reports. Its figures are left out where the reasons have those of the same rule."""
    harms = readout.harms if isinstance(readout, FullReadout) else ()
    if any((harm.kind, harm.value, harm.variation) == ("threshold", signal.rule, signal.variation) for harm in harms):
        return f"{signal.variation} crossed the threshold of {signal.rule}"
    return signal.summary


def recent_signals(readout: Readout) -> list[tuple[str, SignalRow]]:
    """Return what the recent signals report. Of those that report the same, the first stands for all."""
    signals: dict[str, SignalRow] = {}
    for signal in readout.signals:
        if signal.recent:
            signals.setdefault(of_signal(readout, signal), signal)
    return [*signals.items()]


def action(readout: Readout) -> str | None:
    """Return how to stop the harm; None if the next step stops nothing."""
    if readout.proposal not in {"pause", "roll_back"} or readout.imported:
        return None
    scoped = readout.decision.scoped if readout.next_step == "exclude_segment" else None
    return scoped or readout.decision.stop or "The flag file does not say how (rollbackAction.immediate)"


def _offer_single_look(readout: Readout) -> list[str]:
    if readout.imported and not readout.imported.single_look and readout.next_step == "keep_control":
        return ["If the test is over, and was not stopped for its figures, import all its files with --single-look."]
    return []


def is_guessed(readout: Readout) -> bool:
    """Return whether the figures rest on what an import has guessed, so that nothing is called better or worse."""
    return readout.imported is not None and bool(readout.imported.open_questions)


def commands(readout: Readout) -> Sequence[str]:
    """Return the commands that settle what an import has left open."""
    return readout.imported.commands if readout.imported else ()


class Advice(NamedTuple):
    """What to do with one of several variations, and why."""

    variation: str
    step: str
    why: str


def advice(readout: Readout) -> tuple[str, list[Advice]]:
    """Return why the step is proposed, and if there are several variations, what to do with each."""
    if not isinstance(readout, FullReadout) or len(readout.next_steps) == 1 or is_guessed(readout):
        return summary(readout), []
    runners_up = {reason.variation for reason in readout.reasons if reason.rule == "runner_up"}
    no_step = "undecided" if readout.imported else "offline"
    rows = [
        Advice(name, "runner_up" if name in runners_up else step or no_step, " ".join(of_variation(readout, name)))
        for name, step in readout.next_steps.items()
    ]
    return " ".join([*of_test(readout), *_too_late(readout), *_offer_single_look(readout)]), rows if any(
        each.why for each in rows
    ) else []


def _too_late(readout: FullReadout) -> list[str]:
    """Warn if a test that continues will not have its answer when it is to be decided on."""
    date, ready = readout.decision.date, _until(readout)
    if readout.proposal != "continue" or date is None or any(reason.rule == "ended" for reason in readout.reasons):
        return []
    if date < readout.as_of.date():
        return [f"The decision date, {day(date)}, has passed; the test goes on until the state decision begins."]
    if ready and ready.date() > date:
        return [f"The answer will not be complete on {day(date)}, the decision date."]
    return []


def _has_ended(readout: FullReadout, variation: str) -> bool:
    return any(reason.rule == "ended" and reason.variation == variation for reason in readout.reasons)


def _until(readout: FullReadout) -> datetime | None:
    """Return when all will be known that a decision waits for; the end of time if that is not foreseeable.

    None if it waits for nothing, or for something else than more units.
    """
    if readout.compared_state != "ab" or any(proof.status != "shown" for proof in readout.proofs):
        return None
    times = [row.ready_at or _NEVER for row in _undecided(readout, _OPEN)]
    times += [readout.needed.ready_at or _NEVER] if readout.needed else []
    times += [readout.runs_until] if readout.runs_until else []
    return max(times, default=None)


class Unknown(NamedTuple):
    """A metric that could still be worse than is allowed, with the variation for which it could be worst."""

    row: MetricRow
    could_be: str
    """The metric of the variation, at worst."""
    allowed: str
    known: str
    """When it will be known."""


def unknowns(readout: FullReadout) -> Iterator[Unknown]:
    """Yield the metrics that a decision waits for, each once."""
    for row in _worst(readout, _OPEN):
        could_be, allowed = _worse(row, row.could_lose), _worse(row, row.allowed.amount)
        if could_be == allowed and row.could_lose is not None:  # it is worse, but not in these digits
            could_be = f"{'over' if row.goal == 'decrease' else 'under'} {allowed}"
        yield Unknown(row, could_be, allowed, _why_not_in_test(readout, row) or _when_known(readout, row))


def _why_not_in_test(readout: FullReadout, row: MetricRow) -> str | None:
    """Say why a metric is not gaining the units of a running A/B test; None if it is."""
    if row.problem:
        return "not read"
    if readout.imported:
        return f"with about {float(f'{row.units_needed:.2g}'):,.0f} units" if row.units_needed else "not in this test"
    if halted := _HALTED.get(readout.next_steps[row.variation]):
        return halted
    if row.is_provisional:
        return "in the test"
    return "with the last values, if at all" if _has_ended(readout, row.variation) else None


def _when_known(readout: FullReadout, row: MetricRow) -> str:
    if row.ready_at:
        return ahead(row.ready_at, readout.as_of)
    if not row.units or not row.control_units:
        return f"after {day(readout.from_ + timedelta(seconds=row.window))}"
    if row.contrast < LEAST_CONTRAST:
        return "never: too diluted"
    return "not within a year" if row.allowed.amount else "never: name a margin"


def unknowns_title(readout: FullReadout) -> str:
    is_over = readout.next_step == "keep_control"
    return "Harm that could be hiding" if readout.compared_state == "canary" or is_over else "Not known yet"


def margins(readout: FullReadout) -> list[str]:
    """Say what counts where the flag file names no margin, and which would hold today."""
    rows = [row for row in _worst(readout, (*_OPEN, "worse")) if row.margin_is_default and row.role == "guardrail"]
    if not rows:
        return []
    found = [f"{row.name} {margin}" for row in rows if (margin := _holding(row))]
    default = "Where the flag file names no margin, a metric may be 10% worse, but only while no harm is shown."
    return [default, *([f"The smallest margins that hold today: {listed(found)}."] if found else [])]


def _holding(row: MetricRow) -> Margin | None:
    """Return the smallest margin that the metric would be within today, unless nobody would choose it."""
    if row.could_lose is None or row.low is None or row.high is None or row.could_lose <= 0:
        return None
    control, is_relative = abs(row.control_value or 0), row.allowed.is_relative
    worst = max(row.high if row.goal == "decrease" else -row.low, row.could_lose * (control if is_relative else 1))
    in_points = row.kind == "proportion" and worst <= _FEW_POINTS
    if control and worst > _WIDEST * control and not in_points:
        return None
    value = worst if in_points or not is_relative else row.could_lose
    step = 10.0 ** (math.floor(math.log10(value)) - 1)  # two digits, and no smaller
    return Margin(float(f"{math.ceil(value / step) * step:.2g}"), is_relative and not in_points)


def _worst(readout: FullReadout, verdicts: tuple[str, ...]) -> Iterator[MetricRow]:
    """Yield each metric with one of these verdicts for the variation for which it could be worst."""
    for _, rows in groupby(_undecided(readout, verdicts), key=lambda row: row.name):
        yield max(rows, key=lambda row: math.inf if row.could_lose is None else row.could_lose)


def _undecided(readout: FullReadout, verdicts: tuple[str, ...]) -> Iterator[MetricRow]:
    """Yield the metrics with one of these verdicts that count for a decision and could be worse than is allowed."""
    for row in readout.metrics:
        is_undecided = readout.next_steps[row.variation] in _UNDECIDED
        counts = row.role != "other" and is_undecided and readout.compared_state != "internal"
        if counts and row.verdict in verdicts and (row.could_lose is None or row.could_lose >= row.allowed.amount):
            yield row


def _worse(row: MetricRow, change: float | None) -> str:
    """Return control's value, made worse by a change in the unit of the margin."""
    if row.control_value is None or change is None:
        return "–"
    scale = abs(row.control_value) if row.allowed.is_relative else 1
    worst = row.control_value + change * scale * (1 if row.goal == "decrease" else -1)
    return measured(min(max(worst, 0), 1) if row.kind == "proportion" else worst, row)


def verdict(readout: FullReadout, row: EffectRow) -> str:
    """Return the verdict on a metric; before the test, only harm is in question."""
    if is_guessed(readout):
        return ""
    if readout.compared_state == "internal":
        return "no values" if isinstance(row, MetricRow) and row.value is None else "has values"
    if readout.compared_state == "canary" and row.verdict in _OPEN and row.effect is not None:
        return "no harm shown"
    if readout.next_steps[row.variation] in {"keep_control", "remove_route"} and row.verdict == "open":
        return "not shown"
    return VERDICTS[row.verdict]


def units(of: int, known: float) -> str:
    """Return how many units a value rests on, and of how many if some have none."""
    with_value = round(of * known)
    return f"{of:,}" if with_value == of else f"{with_value:,} of {of:,}"


def own_control(row: MetricRow, shown: MetricRow) -> str:
    """Return a variation's value of control if it is not the one shown, as when it ran at other times; else nothing."""
    own = measured(row.control_value, row)
    return "" if own == measured(shown.control_value, shown) else f"against {own}"


def notes(row: MetricRow) -> str:
    """Say what a reader should know of a metric besides its figures; often nothing."""
    found = [
        _ROLES.get(row.role),
        f"by {row.unit}" if row.unit else None,
        f"after {duration(row.window * 1_000_000)}" if row.window > _DAY_S and not row.is_provisional else None,
        "final analysis" if row.is_final else None,
        f"{row.uncovered_units:,} units not covered" if row.uncovered_units else None,
        "chosen after the start" if row.chosen_later else None,
    ]
    return ", ".join(filter(None, found))


def traces(readout: FullReadout) -> Iterator[tuple[MetricRow, list[TraceRow]]]:
    """Yield each metric that has traces, with these."""
    rows = {row.name: row for row in readout.metrics}
    for name, own in groupby(() if is_guessed(readout) else readout.traces, key=lambda trace: trace.metric):
        yield rows[name], [*own]


def how_chosen(readout: FullReadout, row: MetricRow) -> str:
    """Say how the traces of a metric were chosen."""
    end = "highest" if row.goal == "decrease" else "lowest"
    what = "numerator" if row.kind == "ratio" else "value"
    return f"The newest traced {unit_name(row.unit or readout.unit)} with the {end} {what}s; not a random sample."


def of_trace(trace: TraceRow, row: MetricRow) -> str:
    """Return the value of a trace's unit; nothing for a ratio."""
    if trace.value is None:
        return ""
    if row.kind == "proportion" and trace.value in {0, 1}:
        return "yes" if trace.value else "no"
    return measured(trace.value, row)


def remarks(readout: Readout) -> list[str]:
    """Say what a reader should know about the units that count: what is left out, corrected or missing."""
    corrections = [
        f"Edited afterwards, around {moment(each.at)} UTC, with effect on the past. {each.text}."
        for each in readout.timeline.milestones
        if each.kind == "correction"
    ]
    if not isinstance(readout, FullReadout):
        return [*readout.notes, *corrections]

    unread: dict[str, dict[str, None]] = {}  # the proofs name those of deciding metrics
    for row in readout.metrics:
        if row.problem and row.role == "other":
            unread.setdefault(row.problem, {})[label(row.name).lower()] = None
    problems = [f"No figures for {listed(names)}: {why}." for why, names in unread.items()]
    return [*readout.notes, *corrections, *problems, *readout.deleted]


def has_segments(readout: FullReadout) -> bool:
    """Return whether segments are compared."""
    return bool(readout.segments) and readout.compared_state != "internal" and not is_guessed(readout)


def segments(readout: FullReadout) -> str:
    """Say in which segments a variation is shown to be worse than control."""
    harmed = [(row.attribute, row.value, row.variation) for row in readout.segments if row.verdict == "worse"]
    harmed += [(harm.attribute or "", harm.value, harm.variation) for harm in readout.harms if harm.kind == "segment"]
    several = len(readout.proposals) > 1
    names = {f"{attribute} {value}" + (f" with {name}" if several else ""): None for attribute, value, name in harmed}
    if names:
        return f"Harmed: {listed(names)}"
    if any(reason.rule == "segment" for reason in readout.reasons):
        return "A segment is worse, probably by more than the margin"
    if any(row.verdict == "worse" and row.role != "other" for row in readout.metrics):
        return "No single segment explains the harm"
    return "No segment is shown to be harmed"
