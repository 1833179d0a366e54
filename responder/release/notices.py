"""Words the notifications about a release. Pure; the conductor sends each notice once."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from contracts.release_plan import REDUCTIONS
from contracts.release_steps import BY_PLAN
from readout.decide.explain import release_steps
from readout.decide.release.ending import describe_cleanup
from readout.release_result import ProblemCode, ReleaseProblem
from readout.show import release_words as words
from responder.release.situation import ReleaseSituation
from sinks.committing.step_store import log_id

_PROBLEM_TITLES: Final[Mapping[ProblemCode, str]] = {
    "stop_missing": "A stop is missing",
    "rollback_failing": "Requests fail after the rollback",
    "overdue": "Step overdue",
    "stalled": "Stage undecided",
    "halted": "Release halted",
    "traffic": "The traffic differs from the split",
    "withdrawn": "Plan withdrawn",
}


class ReleaseNotice(NamedTuple):
    """A notification about a release."""

    name: str
    """Notices with the same name are sent once. A step's request for approval and its result share a name."""
    title: str
    lines: Sequence[str]
    needs_action: bool = True


def problems_directory(flag_key: str) -> str:
    """Return where the names of a flag's problems are. Once a problem is solved, its name may be used again."""
    return f"releases/{log_id(flag_key)}/problems"


def step_notice(situation: ReleaseSituation) -> ReleaseNotice | None:
    """Return the notice about the flag's last step: its result, or that it must be applied by hand."""
    step = situation.history.last
    if step is None or step.kind == "stop":  # its rollback reports a stop
        return None

    action = words.name_action(step)
    name = _name(step.flag_key, step.experiment_key, f"{step.number}-{step.kind}")
    if step.is_taken:
        lines = [
            f"The flag serves {words.describe_split(step.split, step.candidate)}.",
            release_steps.describe_approval(step),
        ]
        if step.kind == "finish" and situation.history.finish:
            lines[0] = describe_cleanup(situation.flag, situation.service.audiences)
        title = f"{release_steps.describe_outcome(step)}: {step.flag_key}"
        return ReleaseNotice(name, title, lines, needs_action=False)
    # If the plan's approval is dropped, the plan approves the step again when it is due.
    if step.status == "refused" or (step.status == "dropped" and step.by != BY_PLAN):
        lines = [
            f"{action}: {step.detail}",
            "The flag is unchanged. To try again, approve the step with evidence release.",
        ]
        return ReleaseNotice(f"{name}-{step.status}", f"Step not taken: {step.flag_key}", lines)

    progress = situation.progress
    must_be_applied_by_hand = progress and not (situation.sets_splits or progress.has_responder)
    if step.is_pending and step.by == BY_PLAN and must_be_applied_by_hand:
        return ReleaseNotice(name, f"{action}: {step.flag_key}", [words.instruction(step)])
    return None


def requests_to_act(situation: ReleaseSituation, problems: Sequence[ReleaseProblem]) -> Iterator[ReleaseNotice]:
    """Yield a notice for each problem, and for a step that awaits approval."""
    file = situation.flag.file
    history = situation.history
    for problem in problems:
        variation = problem.variation or situation.flag.candidate
        is_in_flag = variation in situation.unapproved_audiences
        is_still_exposed = problem.code == "unapproved" and not (is_in_flag or problem.variation)
        if situation.awaits_rollback and (problem.code == "overdue" or is_still_exposed):
            continue  # the rollback reports that

        name = f"{problems_directory(file.flag_key)}/{log_id(problem.text)}"
        if problem.code in {"unapproved", "rollback_failing", "traffic"} and not is_in_flag:
            # Findings in the traffic come and go with chance, so they are notified once per step and day.
            name = _name(file.flag_key, problem.text, f"{history.next_number}-{situation.timestamp.date()}")
        title = _PROBLEM_TITLES.get(problem.code) or release_steps.unapproved_headline(problem)
        yield ReleaseNotice(name, f"{title}: {file.flag_key}", [problem.text, problem.fix])

    progress = situation.progress
    step = situation.ready_step
    if progress and step and not step.is_automatic and (step.kind in REDUCTIONS or not problems):
        lines = [
            *filter(None, [step.because]),
            f"{words.describe_action(progress, step)} It waits for approval.",
            f"The flag is unchanged; {file.owner or 'a person'} decides:",
            words.approval_command(file.flag_key, step),
        ]
        if step.kind == "stop" and situation.recommendation == "keep_control" and progress.next_stage:
            lines.append(
                f"Or go ahead anyway: {words.approval_command(file.flag_key, progress.next_stage)} --why REASON"
            )
        name = _name(file.flag_key, file.experiment_key, f"{history.next_number}-{step.kind}")
        yield ReleaseNotice(name, f"Approval needed: {file.flag_key}", lines)


def _name(flag_key: str, subject: str | None, key: str) -> str:
    return f"releases/{log_id(flag_key)}/{log_id(subject or '')}-{key}"
