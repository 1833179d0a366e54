"""The headline of a readout, and the sentences below it that explain the next step."""

from collections.abc import Mapping
from typing import Final

from contracts.releases.commands import command
from contracts.releases.steps import Step
from contracts.releases.summaries import ReleaseSummary
from contracts.text.formatting import amount, verb_for
from readout.decide.explain.pauses import describe_accepted_prices, pause_headline, stops_harm
from readout.decide.explain.questions import ask_in_one_paragraph, mention_questions
from readout.decide.explain.reasons import reasons
from readout.decide.explain.release_steps import (
    describe_approval,
    describe_decision,
    describe_result,
    stop_headline,
    unapproved_headline,
)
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
from readout.release_result import ReleaseProblem
from readout.result import STOP_STEPS, BaseReadout, FullReadout, MetricRow, NextStep

_HEADLINES: Final[Mapping[NextStep, str]] = {
    "start_internal": "Start internal traffic for {}",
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

DELETED: Final = "The result is unknown, because retention has deleted data of this test."
OUTDATED: Final = (
    "The figures predate a release step, an edit of the flag file or a deletion, so they decide nothing. "
    "The responder is computing new figures."
)

_CONTINUED: Final = {"internal": "with internal traffic", "canary": "the canary", "ab": "the test"}


def headline(readout: BaseReadout) -> str:
    """Return the headline of a readout: the rollback that was made, or else the next step.

    If one candidate was rolled back and another still causes harm, the headline asks to pause that other candidate.
    """
    if problem := unapproved_traffic(readout):
        return unapproved_headline(problem)
    if decided := decided_release(readout):
        return f"Finished: {describe_result(decided)}" if decided.is_finished else f"{decided.candidate} has all users"
    if rollback := leading_rollback(readout):
        return rollback_headline(rollback, readout.now)
    if stop := manual_stop(readout):
        return stop_headline(stop)

    stopped = stopped_variations(readout)
    still_harmful = [name for name, step in readout.next_steps.items() if step in STOP_STEPS and name not in stopped]
    if stopped and still_harmful:
        return _HEADLINES["pause"].format(join_names(still_harmful))
    is_finished = readout.release and readout.release.is_finished
    step = _describe_next_step(readout) + _name_winners(readout) + mention_questions(readout)
    return "Finished, but a rule has fired since" if is_finished else step


def summary(readout: BaseReadout) -> str:
    """Explain the headline in one paragraph, which ends with the open questions."""
    return " ".join([lead(readout), *ask_in_one_paragraph(readout)]).strip()


def lead(readout: BaseReadout) -> str:
    """Explain the headline without the open questions: the rollback that was made, or the next step's reasons."""
    if problem := unapproved_traffic(readout):
        return problem.text
    if decided := decided_release(readout):
        history = command("history", readout.flag_key)
        kept = f" Data of this test was deleted since; see {history}." if is_deleted(readout) else ""
        return describe_decision(decided) + kept
    if rollback := leading_rollback(readout):
        return explain_rollback(readout, rollback)
    if stop := manual_stop(readout):
        return f"{describe_approval(stop)} {stop.detail}".strip()
    return _explain_next_step(readout)


def first_stage_ready(readout: BaseReadout) -> str | None:
    """Name the first stage of a release plan, if only its approval is missing and nothing is failing."""
    release = readout.release
    if not release or release.steps or release.problems or not release.ready:
        return None
    if readout.pipeline_problem or (readout.right_now and readout.right_now.outages):
        return None
    return "internal traffic" if release.ready.kind == "internal" else "the canary"


def is_deleted(readout: BaseReadout) -> bool:
    """Return whether a readout has no result because of retention."""
    if isinstance(readout, FullReadout):
        return any(reason.rule == "deleted" for reason in readout.reasons)
    return readout.why_no_comparison == DELETED


def _explain_next_step(readout: BaseReadout) -> str:
    if is_deleted(readout):
        return DELETED

    signal_note = "A rollback rule has fired. " if any(signal.holds_release for signal in readout.signals) else ""
    if readout.is_outdated:
        if isinstance(readout, FullReadout) and readout.next_step and not signal_note:
            return " ".join(reasons(readout))  # a warning, and that it is outdated
        return signal_note + OUTDATED
    if readout.imported and readout.imported.open_questions:
        proofs = readout.proofs if isinstance(readout, FullReadout) else ()
        # Missing rows may be what has raised a question.
        problems = {proof.text: None for proof in proofs if proof.name == "evidence" and proof.blocks}
        return " ".join([*readout.imported.open_questions, *problems])
    if isinstance(readout, FullReadout):
        return " ".join([*reasons(readout), *closing_remarks(readout)])
    return signal_note + (readout.why_no_comparison or "")


def brief(readout: BaseReadout) -> str:
    """Return the first reason for the next step. After a rollback, or without such a reason, return the summary.

    That a test has ended is no result, so it is the reason only while the test waits for its last values.
    """
    is_settled = leading_rollback(readout) or decided_release(readout)
    if isinstance(readout, FullReadout) and not (is_guessed(readout) or is_settled or unapproved_traffic(readout)):
        endings = {reason.text for reason in readout.reasons if reason.rule == "ended" and reason.text}
        sentences = reasons(readout)
        if readout.next_step != "continue":
            sentences.sort(key=lambda sentence: sentence.endswith((*endings,)))
        if readout.questions and not (sentences and stops_harm(readout)):
            return f"{readout.questions[0].findings[0]} {readout.questions[0].text}"
        if sentences:
            return sentences[0]
    return summary(readout)


def closing_remarks(readout: FullReadout) -> list[str]:
    """Return the sentences that follow the reasons: the effect over time, a winner's price, the date, a single look."""
    changes = [*describe_changed_effects(readout), *_describe_unchanged_gains(readout)]
    prices = describe_accepted_prices(readout)
    return [*changes, *prices, *_warn_of_decision_date(readout), *_offer_single_look(readout)]


def describe_changed_effects(readout: FullReadout) -> list[str]:
    """Return one sentence for each candidate whose effect has changed, about the first metric that shows it."""
    sentences: dict[str, str] = {}
    for effect in readout.over_time:
        if effect.change:
            sentences.setdefault(effect.variation, effect.change.text)
    return [*sentences.values()]


def _describe_unchanged_gains(readout: FullReadout) -> list[str]:
    """Say of each winner's gain on the primary metric that it is steady, or that it was not checked."""
    rows = (row for row in readout.metrics if readout.proposals[row.variation] == "expand")
    gains = {(row.name, row.variation) for row in rows if row.role == "primary" and row.verdict == "better"}
    return [
        effect.text for effect in readout.over_time if (effect.name, effect.variation) in gains and not effect.change
    ]


def unapproved_traffic(readout: BaseReadout) -> ReleaseProblem | None:
    """Return the responder's finding that a variation has more users than its release allows."""
    problems = readout.release.problems if readout.release else ()
    return next((problem for problem in problems if problem.code == "unapproved"), None)


def decided_release(readout: BaseReadout) -> ReleaseSummary | None:
    """Return the release if it needs no more advice: it has ended, or its candidate has all users and shows no harm."""
    progress = readout.release
    is_expanded = progress and progress.finish and readout.next_step not in STOP_STEPS
    return progress.releases[-1] if progress and is_expanded else readout.ended


def manual_stop(readout: BaseReadout) -> Step | None:
    """Return the rollback of a release plan that is in effect, unless it was the response to a signal."""
    stop = readout.release.stop if readout.release else None
    if stop is None:
        return None
    was_signalled = any(signal.id == stop.signal_id for signal in readout.signals)
    return None if was_signalled else stop


def is_guessed(readout: BaseReadout) -> bool:
    """Return whether the figures rest on what an import has guessed, so that nothing is called better or worse."""
    return readout.imported is not None and bool(readout.imported.open_questions)


def _warn_of_decision_date(readout: FullReadout) -> list[str]:
    """Warn if a running test has passed its decision date, or will not have its answer by then."""
    date = readout.decision.date
    expected_at = expected_decision_time(readout)
    has_test_ended = any(reason.rule == "ended" for reason in readout.reasons)
    if readout.proposal != "continue" or date is None or has_test_ended:
        return []
    if date < readout.as_of.date():
        passed = f"The decision date, {day(date)}, has passed; the test goes on until its state is set to decision."
        has_later_visits = any(row.counts_later_visits for row in readout.metrics)
        return [passed, "Later visits count only up to that date."] if has_later_visits else [passed]
    if expected_at and expected_at.date() > date:
        return [f"The answer will not be complete on {day(date)}, the decision date."]
    return []


def _offer_single_look(readout: FullReadout) -> list[str]:
    """Suggest `--single-look`, whose intervals are narrower, for an imported test that shows no winner."""
    lacks_power = readout.next_step == "keep_control" and all(reason.rule != "faded" for reason in readout.reasons)
    if readout.imported and not readout.imported.single_look and lacks_power:
        return [
            "If the test is over, and was not stopped because of its results, import all its files with --single-look."
        ]
    return []


def _describe_next_step(readout: BaseReadout) -> str:
    """Return the headline for the next step, such as "Expand candidate"."""
    if is_deleted(readout):
        return "Unknown: data was deleted"
    if not isinstance(readout, FullReadout):
        return _describe_step_without_comparison(readout)
    if readout.next_step is None:
        return "No recommendation yet" if readout.imported or readout.is_outdated else "The experiment is offline"
    if readout.next_step == "keep_control":
        no_winner = "The imported test shows no winner" if readout.imported else f"Keep {readout.control}"
        return _describe_choice(readout) or no_winner
    if readout.next_step in {"pause", "continue"}:
        return pause_headline(readout) if readout.next_step == "pause" else _describe_waiting(readout)
    names = [name for name, step in readout.next_steps.items() if step == readout.next_step]
    is_unproven = any(reason.rule == "unproven" for reason in readout.reasons)
    return _HEADLINES[readout.next_step].format(join_names(names)) + (", unproven" if is_unproven else "")


def _name_winners(readout: BaseReadout) -> str:
    """Return the end of a headline that stops one candidate, if another has won."""
    winners = [name for name, step in readout.next_steps.items() if step in {"expand", "make_default"}]
    if not winners or readout.next_step not in STOP_STEPS:
        return ""
    return f"; {join_names(winners)} {verb_for(len(winners), 'win')}"


def _describe_waiting(readout: FullReadout) -> str:
    """Return the headline for the step `continue`: a warning of far worse values, or what to wait for."""
    if far_worse_metrics := far_worse(readout):
        metrics = dict.fromkeys(plain(metric) for metric, _ in far_worse_metrics)
        names = dict.fromkeys(name for _, name in far_worse_metrics)
        return f"Check {join_names(names)}: far worse on {shortlist([*metrics])} so far"
    if any(has_ended(readout, name) for name, step in readout.next_steps.items() if step == "continue"):
        return "Wait for the last values"
    text = f"Continue {_CONTINUED[readout.compared_state]}"
    expected_at = expected_decision_time(readout)
    if expected_at is None or expected_at == NEVER or readout.questions:
        return text
    return f"{text} until about {future_day(expected_at, readout.as_of)}"


def _describe_choice(readout: FullReadout) -> str | None:
    """Describe a candidate's gain and its possible losses, if only open guardrails prevent its win."""
    name = next((reason.variation for reason in readout.reasons if reason.rule == "open_guardrail"), None)
    if name is None:
        is_undecided = any(reason.rule == "undecided" for reason in readout.reasons)
        return "Your choice: the test has ended undecided" if is_undecided else None
    rows = [row for row in readout.metrics if row.variation == name]
    gain = next((row for row in rows if row.verdict == "better"), rows[0])
    merit = "wins" if gain.verdict == "better" else "is as good"
    risks = [
        f"{plain(row.name)} could be {_format_possible_loss(row)} worse"
        for row in rows
        if row.role == "guardrail" and row.verdict == "open"
    ]
    return f"Your choice: {name} {merit} on {plain(gain.name)} ({change(gain)}), but {shortlist(risks)}"


def _format_possible_loss(row: MetricRow) -> str:
    """Format how much worse a metric could be: in percent for a relative margin, else in points or in its unit."""
    if row.allowed.is_relative and row.relative is not None:
        return amount(row.could_lose, "relative")
    if not is_percentage(row) or row.could_lose is None or row.control_value is None:
        return format_value(row.could_lose, row)
    largest_loss = row.control_value if row.goal == "increase" else 1 - row.control_value
    return amount(min(row.could_lose, largest_loss), "points")


def _describe_step_without_comparison(readout: BaseReadout) -> str:
    """Return the headline of a readout that has nothing to compare yet."""
    if readout.next_step == "pause":
        has_not_begun = readout.release and not readout.release.steps
        return "Do not start the release yet" if has_not_begun else "Pause the rollout"
    if readout.next_step == "continue" and readout.state in _CONTINUED:
        return f"Continue {_CONTINUED[readout.state]}"
    if readout.next_step and readout.next_step in _HEADLINES:
        return _HEADLINES[readout.next_step].format(join_names(readout.next_steps))
    if stage := first_stage_ready(readout):
        has_requests = readout.right_now and readout.right_now.variations
        return f"Events are arriving: {stage} can start" if has_requests else "Waiting for events"
    is_stopped_by_gate = readout.gates and all(result.status != "passed" for result in readout.gates)
    return "The offline gate is not passed" if is_stopped_by_gate else "Nothing to compare yet"
