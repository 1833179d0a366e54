"""Finds everything about a release that needs a person. Pure.

Each problem is notified once, shown in the status and on the page, and exported as a metric. While a release has a
problem, its plan approves no stage.
"""

from datetime import timedelta
from typing import Final

from contracts.release_history import last_stage_step
from contracts.release_plan import REDUCTIONS
from contracts.release_steps import Step
from readout.decide.explain.release_steps import WITHDRAWN, command
from readout.format import capitalize_first, join_names, moment
from readout.release_result import ReleaseProblem
from readout.show import release_words as words
from responder.release.situation import ReleaseSituation

STAGE_DEADLINE: Final = timedelta(minutes=15)
"""How long a stage may be pending. It waits for a checkpoint and a readout, which take minutes for a large flag."""

REDUCTION_DEADLINE: Final = timedelta(minutes=1)
"""How long a stop or an exclusion may be pending."""

PROPAGATION_TIME: Final = timedelta(minutes=10)
"""How long the readout's traffic may differ from a new split."""

_CHECK_THE_SDK: Final = (
    "Check cached flags and overrides, and that the flag's SDK gets the same unit and attributes as the exposures."
)


def find_problems(situation: ReleaseSituation) -> list[ReleaseProblem]:
    """Return the problems of a release, the most urgent first. A text stays the same while its problem does."""
    difference = _unapproved_users(situation) or _halt(situation) or _differing_traffic(situation)
    delay = _overdue_step(situation) or _stalled_stage(situation)
    return [*filter(None, [_failing_rollback(situation), difference, delay, _withdrawal(situation)])]


def is_overdue(situation: ReleaseSituation) -> bool:
    """Return whether a step has been pending beyond its deadline."""
    history = situation.history
    deadline = REDUCTION_DEADLINE if history.pending and history.pending.kind in REDUCTIONS else STAGE_DEADLINE
    return history.pending_since is not None and situation.now >= history.pending_since + deadline


def sentence(clause: str) -> str:
    return f"{capitalize_first(clause)}."


def _failing_rollback(situation: ReleaseSituation) -> ReleaseProblem | None:
    reached = last_stage_step(situation.history.last_attempt)
    if not situation.traffic.failing or reached is None:
        return None
    text = f"Since the rollback, most requests of {join_names(situation.traffic.failing)} fail."
    undo = command(f"advance --to {reached.kind} --why REASON", reached.flag_key)
    return ReleaseProblem("rollback_failing", text, f"To give the candidate to {reached.split} again: {undo}")


def _unapproved_users(situation: ReleaseSituation) -> ReleaseProblem | None:
    history = situation.history
    if history.pending_stop and not history.pending_stop.detail:  # its first attempt is under way
        return None
    flag_key = situation.flag.file.flag_key
    approval = f"Its route is approved for {history.allowed}."
    if situation.service_exceeds:
        text = f"The flag serves the candidate to {situation.served}. {approval}"
        return ReleaseProblem("unapproved", text, _adopt_or_stop(flag_key))

    verdict = situation.traffic.stop_verdict
    groups = sorted(str(group.segment or "users") for group in situation.traffic.excess)
    if groups or (verdict and verdict.status == "still_exposed"):
        text = f"The exposures of {join_names(groups or ['users'])} show too much of the candidate. {approval}"
        fix = f"To roll back: {command('stop', flag_key)}" if situation.served else _adopt_or_stop(flag_key)
        return ReleaseProblem("unapproved", text, f"{_CHECK_THE_SDK} {fix}")
    return None


def _halt(situation: ReleaseSituation) -> ReleaseProblem | None:
    """Return the problem that the flag is not as the release has left it."""
    flag = situation.flag
    history = situation.history
    if history.pending or situation.has_open_signal:  # the change may be that step, or a rule's rollback
        return None
    if situation.service.refusal:
        # The flag of a complete release may have been cleaned up.
        is_complete = history.finish or (flag.next_stage is None and not history.split.excluded)
        fix = "Until that is corrected, the release takes no step, and only the traffic shows who gets the candidate."
        return None if is_complete else ReleaseProblem("halted", sentence(situation.service.refusal), fix)

    is_served = history.split.serves_candidate or (situation.served and situation.served.serves_candidate)
    if is_served and (takeover := situation.describe_takeover(None)):
        return ReleaseProblem("halted", sentence(takeover), _adopt_or_stop(flag.file.flag_key))
    return None


def _differing_traffic(situation: ReleaseSituation) -> ReleaseProblem | None:
    step = situation.history.current
    traffic = situation.progress.traffic if situation.progress else None
    if step is None or step.since is None or situation.now < step.since + PROPAGATION_TIME:
        return None
    if traffic is None or traffic.status != "differs" or situation.history.pending:
        return None
    return ReleaseProblem(
        "traffic", f"The traffic does not show {words.describe_split(step.split, step.candidate)}.", _CHECK_THE_SDK
    )


def _overdue_step(situation: ReleaseSituation) -> ReleaseProblem | None:
    step = situation.history.pending
    if step is None or not is_overdue(situation):
        return None
    text = f"Step {step.number}, {step.kind}, was approved on {moment(step.approved_at)} UTC, and is not applied yet."
    return ReleaseProblem("overdue", text, _explain_delay(situation, step))


def _explain_delay(situation: ReleaseSituation, step: Step) -> str:
    """Say what a pending step waits for, and what a person can do."""
    by_hand = words.by_hand(step, situation.flag)
    if step.kind == "stop" or not situation.sets_splits:
        return f"{step.detail} {by_hand}".strip()
    if situation.service.outage or step.begun_at:
        return f"{sentence(situation.service.outage or 'the flag service has not confirmed the change')} {by_hand}"
    if situation.readout is None:
        return "It waits for a readout, which has failed or is slow; see the responder's log."
    return "It waits until the workers have stored all events up to the approval; see evidence status."


def _stalled_stage(situation: ReleaseSituation) -> ReleaseProblem | None:
    """Return the problem that a stage has reached its deadline, and its readout proposes no step."""
    flag = situation.flag
    progress = situation.progress
    deadline = flag.stage_deadline
    if deadline is None or situation.now < deadline or progress is None or progress.ready or progress.pending:
        return None
    if progress.stage == "ab" and situation.recommendation == "continue":  # it only waits for its last values
        return None
    key = flag.file.flag_key
    text = f"The stage {progress.stage} was due on {moment(deadline)} UTC, and has not passed."
    choices = f"go ahead ({command('advance --why REASON', key)}), or roll back ({command('stop', key)})"
    return ReleaseProblem("stalled", text, f"See what it waits for. Then keep waiting, {choices}.")


def _withdrawal(situation: ReleaseSituation) -> ReleaseProblem | None:
    flag = situation.flag
    if not situation.is_withdrawn or flag.next_stage is None or not situation.history.split.serves_candidate:
        return None
    return ReleaseProblem("withdrawn", WITHDRAWN, f"Restore the file, or run: {command('stop', flag.file.flag_key)}")


def _adopt_or_stop(flag_key: str) -> str:
    adopt = command("adopt --why REASON", flag_key)
    return f"Restore the split, keep it ({adopt}), or roll back ({command('stop', flag_key)})."
