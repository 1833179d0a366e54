"""The headline of a readout, and the sentences below it that explain the next step."""

from collections.abc import Mapping
from typing import Final

from contracts.formatting import amount
from contracts.release_steps import Step
from readout.decide.explain.reasons import reasons
from readout.decide.explain.release_steps import describe_approval, stop_headline
from readout.decide.explain.rollbacks import explain_rollback, leading_rollback, rollback_headline, stopped_variations
from readout.decide.explain.undecided import (
    NEVER,
    expected_decision_time,
    far_worse,
    has_ended,
)
from readout.format import (
    change,
    day,
    format_value,
    future_day,
    is_percentage,
    join_names,
    plain,
    shortlist,
)
from readout.result import STOP_STEPS, BaseReadout, FullReadout, MetricRow, NextStep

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


def headline(readout: BaseReadout) -> str:
    """Return the rollback that was made, or else the next step, in one short sentence."""
    if rollback := leading_rollback(readout):
        return rollback_headline(rollback, readout.as_of)
    if stop := manual_stop(readout):
        return stop_headline(stop)

    stopped = stopped_variations(readout)
    unstopped = [name for name, step in readout.next_steps.items() if step in STOP_STEPS and name not in stopped]
    if stopped and unstopped:
        return _HEADLINES["pause"].format(join_names(unstopped))
    return _describe_next_step(readout)


def summary(readout: BaseReadout) -> str:
    """Explain the next step in one paragraph."""
    if rollback := leading_rollback(readout):
        return explain_rollback(readout, rollback)
    if stop := manual_stop(readout):
        return f"{describe_approval(stop)} {stop.detail}".strip()
    if readout.imported and readout.imported.open_questions:
        return " ".join(readout.imported.open_questions)
    if isinstance(readout, FullReadout):
        return " ".join([*reasons(readout), *warn_of_decision_date(readout), *offer_single_look(readout)])
    fired = "A rollback rule has fired. " if any(signal.recent for signal in readout.signals) else ""
    return fired + (readout.missing or "")


def brief(readout: BaseReadout) -> str:
    """Explain the next step in one sentence."""
    sentences = reasons(readout) if isinstance(readout, FullReadout) and not is_guessed(readout) else []
    return sentences[0] if sentences and not leading_rollback(readout) else summary(readout)


def manual_stop(readout: BaseReadout) -> Step | None:
    """Return the stop of a release plan that is in effect, unless it was the response to a signal."""
    stop = readout.release.stop if readout.release else None
    return stop if stop and all(signal.id != stop.signal_id for signal in readout.signals) else None


def is_guessed(readout: BaseReadout) -> bool:
    """Return whether the figures rest on what an import has guessed, so that nothing is called better or worse."""
    return readout.imported is not None and bool(readout.imported.open_questions)


def warn_of_decision_date(readout: FullReadout) -> list[str]:
    """Warn if a running test will not have its answer by the decision date."""
    date = readout.decision.date
    ready = expected_decision_time(readout)
    if readout.proposal != "continue" or date is None or any(reason.rule == "ended" for reason in readout.reasons):
        return []
    if date < readout.as_of.date():
        passed = f"The decision date, {day(date)}, has passed; the test goes on until its state is set to decision."
        has_later_visits = any(row.counts_later_visits for row in readout.metrics)
        return [passed, "Later visits count only up to that date."] if has_later_visits else [passed]
    if ready and ready.date() > date:
        return [f"The answer will not be complete on {day(date)}, the decision date."]
    return []


def offer_single_look(readout: BaseReadout) -> list[str]:
    if readout.imported and not readout.imported.single_look and readout.next_step == "keep_control":
        return [
            "If the test is over, and was not stopped because of its results, import all its files with --single-look."
        ]
    return []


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
    if any(has_ended(readout, name) for name, step in readout.next_steps.items() if step == "continue"):
        return "Wait for the last values"
    text = f"Continue {_CONTINUED[readout.compared_state]}"
    ready = expected_decision_time(readout)
    return f"{text} until about {future_day(ready, readout.as_of)}" if ready and ready != NEVER else text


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
