"""Words the notifications about a release. Pure; the conductor sends each notice once."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from contracts.releases.commands import command
from contracts.releases.plan import REDUCTIONS
from contracts.releases.steps import BY_PLAN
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

_URGENT_PROBLEMS: Final = frozenset({"unapproved", "stop_missing", "rollback_failing"})
"""With these problems, users may be harmed now. The others only hold the release."""


class ReleaseNotice(NamedTuple):
    """A notification about a release."""

    name: str
    """Notices with the same name are sent once. A step's request for approval and its result share a name."""
    title: str
    lines: Sequence[str]
    subject: str | None = None
    """What it asks a person to deal with; None if it asks nothing."""
    is_urgent: bool = False


def problems_directory(flag_key: str) -> str:
    """Return where the subjects of a flag's problems and awaited steps are."""
    return f"releases/{log_id(flag_key)}/problems"


def findings_directory(flag_key: str) -> str:
    """Return where the subjects of the problems are that only the traffic shows. These come and go with chance."""
    return f"releases/{log_id(flag_key)}/findings"


def awaited_steps(situation: ReleaseSituation) -> list[str]:
    """Return the subjects of the steps that are not taken yet: the next step, and a pending step."""
    step_log = situation.step_log
    numbers = [step_log.next_number, *([step_log.pending.number] if step_log.pending else [])]
    return [_step_subject(situation.flag.file.flag_key, number) for number in numbers]


def step_notice(situation: ReleaseSituation) -> ReleaseNotice | None:
    """Return the notice about the flag's last step: its result, or that it must be applied by hand."""
    step = situation.step_log.last
    if step is None or step.kind == "stop":  # its rollback reports a stop
        return None

    action = words.name_action(step)
    name = _name(step.flag_key, step.experiment_key, f"{step.number}-{step.kind}")
    if step.is_taken:
        lines = [
            f"The flag serves {words.describe_split(step.split, step.candidate)}.",
            release_steps.describe_approval(step),
        ]
        if step.kind == "finish" and situation.step_log.finish:
            lines[0] = describe_cleanup(situation.flag, situation.service.audiences)
        return ReleaseNotice(name, f"{release_steps.describe_outcome(step)}: {step.flag_key}", lines)
    # If the plan's approval is dropped, the plan approves the step again when it is due.
    if step.status == "refused" or (step.status == "dropped" and step.by != BY_PLAN):
        lines = [
            f"{action}: {step.detail}",
            f"The flag is unchanged. To try again, approve the step anew: see {command('status', step.flag_key)}.",
        ]
        subject = _step_subject(step.flag_key, situation.step_log.next_number)
        return ReleaseNotice(
            f"{name}-{step.status}", f"Step not taken: {step.flag_key}", lines, subject, step.kind in REDUCTIONS
        )

    progress = situation.progress
    must_be_applied_by_hand = progress and not (situation.sets_splits or progress.has_responder)
    if step.is_pending and step.by == BY_PLAN and must_be_applied_by_hand:
        subject = _step_subject(step.flag_key, step.number)
        lines = [words.instruction(step)]
        return ReleaseNotice(name, f"{action}: {step.flag_key}", lines, subject, step.kind in REDUCTIONS)
    return None


def requests_to_act(situation: ReleaseSituation, problems: Sequence[ReleaseProblem]) -> Iterator[ReleaseNotice]:
    """Yield a notice for each problem, and for a step that awaits approval."""
    file = situation.flag.file
    step_log = situation.step_log
    for problem in problems:
        variation = problem.variation or situation.flag.candidate
        is_in_flag = variation in situation.unapproved_audiences
        is_still_exposed = problem.code == "unapproved" and not (is_in_flag or problem.variation)
        if situation.awaits_rollback and (problem.code == "overdue" or is_still_exposed):
            continue  # the rollback reports that

        name = f"{problems_directory(file.flag_key)}/{log_id(problem.text)}"
        if problem.code in {"unapproved", "rollback_failing", "traffic"} and not is_in_flag:
            name = f"{findings_directory(file.flag_key)}/{problem.code}-{log_id(variation)}"
        title = _PROBLEM_TITLES.get(problem.code) or release_steps.unapproved_headline(problem)
        is_late_reduction = problem.code == "overdue" and step_log.pending and step_log.pending.kind in REDUCTIONS
        is_urgent = problem.code in _URGENT_PROBLEMS or bool(is_late_reduction)
        yield ReleaseNotice(name, f"{title}: {file.flag_key}", [problem.text, problem.fix], name, is_urgent)

    progress = situation.progress
    step = situation.ready_step
    if progress and step and not step.is_automatic and (step.kind in REDUCTIONS or not problems):
        lines = [
            *filter(None, [step.because]),
            f"{words.describe_action(progress, step)} This step needs approval.",
            f"The flag is unchanged; {file.owner or 'a person'} decides:",
            words.approval_command(file.flag_key, step),
        ]
        if step.kind == "stop" and situation.recommendation == "keep_control" and progress.next_stage:
            lines.append(
                f"Or go ahead anyway: {words.approval_command(file.flag_key, progress.next_stage)} --why REASON"
            )
        name = _name(file.flag_key, file.experiment_key, f"{step_log.next_number}-{step.kind}")
        subject = _step_subject(file.flag_key, step_log.next_number)
        # A signal pages by itself. A restart or the next stage can wait, and so can the stop of a harmless loser.
        is_urgent = situation.recommendation in {"roll_back", "exclude_segment"} and not situation.has_open_signal
        yield ReleaseNotice(
            name, f"Approval needed: {file.flag_key}", lines, subject, is_urgent and step.kind in REDUCTIONS
        )


def _step_subject(flag_key: str, number: int) -> str:
    return f"{problems_directory(flag_key)}/step-{number}"


def _name(flag_key: str, experiment_key: str | None, key: str) -> str:
    return f"releases/{log_id(flag_key)}/{log_id(experiment_key or '')}-{key}"
