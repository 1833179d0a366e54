"""Says whether one release has reached a step, for `evidence release wait`. Pure."""

from typing import Literal, NamedTuple

from contracts.releases.plan import STAGES, Milestone
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.step_log import since_resumption
from readout.decide.explain import explanation
from readout.decide.explain.release_steps import describe_approval
from readout.result import STOP_STEPS, BaseReadout
from readout.show import release_words as words


class WaitAnswer(NamedTuple):
    """Where a release is. The field names are those of the JSON, and must not change."""

    status: Literal["reached", "stopped", "needs_person", "not_yet"]
    detail: str


def answer_from_log(flag: PlannedFlag, expected: PlannedFlag | str, goal: Milestone) -> WaitAnswer | None:
    """Return the answer if the steps settle it; None if the expected release is under way.

    `expected` is the flag file that CI has deployed, or an experiment key.
    """
    key = expected if isinstance(expected, str) else expected.file.experiment_key
    step_log = flag.step_log
    has_same_key = key == step_log.experiment_key
    if not has_same_key and any(step.experiment_key == key for step in flag.records):
        return WaitAnswer(
            "needs_person", f"{step_log.experiment_key} has replaced {key}; see evidence release history."
        )
    has_same_candidate = isinstance(expected, str) or flag.terms.has_same_candidate(expected.terms)
    if not (has_same_key and has_same_candidate):
        return WaitAnswer("not_yet", f"The workers do not use this flag file of {key} yet.")

    # The attempt has only steps for the present route, so an earlier candidate's result does not count.
    # A resumed attempt must reach its stage again.
    steps = [step for step in since_resumption(step_log.attempt) if step_log.covers(step)]
    stop = next((step for step in reversed(step_log.steps) if step.kind == "stop"), None)
    is_stopped = step_log.is_stopped or flag.winner == flag.control
    if stop and is_stopped and stop.experiment_key == key and step_log.covers(stop):
        is_restarting = step_log.pending and step_log.pending.stage
        return None if is_restarting else WaitAnswer("stopped", f"{key} was stopped. {describe_approval(stop)}")

    order = [*STAGES, "finish"]
    reached = [step for step in steps if step.kind in order[order.index(goal) :]]
    if reached and (step_log.finish or any(step.status == "verified" for step in steps[steps.index(reached[0]) :])):
        split = words.describe_split(step_log.split, step_log.terms.candidate)
        return WaitAnswer("reached", f"{key} has reached {goal}, and now runs with {split}.")
    return None


def answer_from_readout(readout: BaseReadout) -> WaitAnswer:
    """Return whether a release that is under way goes on by itself."""
    progress = readout.release
    if progress is None:
        return WaitAnswer("not_yet", "The readout is not about the plan yet.")
    if progress.problems:
        return WaitAnswer("needs_person", " ".join(f"{problem.text} {problem.fix}" for problem in progress.problems))

    following = words.describe_next(progress)
    is_unverified = progress.steps and progress.steps[-1].status == "applied"
    if progress.pending or not progress.is_current:
        return WaitAnswer("not_yet", following)
    step = progress.ready or progress.finish
    if step and step.status == "ready":
        return WaitAnswer("not_yet" if step.is_automatic or is_unverified else "needs_person", following)

    has_failed_gate = progress.stage is None and any(gate.status != "passed" for gate in readout.gates)
    if readout.next_step in {*STOP_STEPS, "resume"} or has_failed_gate:
        return WaitAnswer("needs_person", f"{explanation.headline(readout)}. {explanation.summary(readout)}")
    return WaitAnswer("not_yet", following)
