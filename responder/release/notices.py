"""Words the notifications about a release. Pure; the conductor sends each notice once."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from contracts.release_plan import REDUCTIONS
from contracts.release_steps import BY_PLAN, Step
from readout.decide.explain import release_steps
from readout.decide.release.ending import describe_cleanup
from readout.release_result import ProblemCode, ReleaseProblem
from readout.show import release_words as words
from responder.notifications.updates import STATUS_TITLES, IncidentStatus, IncidentUpdate, response_name
from responder.release.problems import is_overdue
from responder.release.rollbacks import is_requested, stop_as_signal
from responder.release.situation import ReleaseSituation
from sinks.committing.step_store import log_id

_PROBLEM_TITLES: Final[Mapping[ProblemCode, str]] = {
    "unapproved": release_steps.UNAPPROVED,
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
    update: IncidentUpdate | None = None
    """For a stop: the line to print, which has the same form as for a rule's rollback."""


def problems_directory(flag_key: str) -> str:
    """Return where the names of a flag's problems are. Once a problem is solved, its name may be used again."""
    return f"releases/{log_id(flag_key)}/problems"


def step_notice(situation: ReleaseSituation) -> ReleaseNotice | None:
    """Return the notice about the flag's last step: its result, or that it must be applied by hand."""
    step = situation.history.last
    if step is None:
        return None
    if step.kind == "stop":
        return _stop_notice(situation, step) if is_requested(step) else None  # an incident reports a rule's rollback

    action = words.ACTIONS[step.kind]
    name = _name(step.flag_key, step.experiment_key, f"{step.number}-{step.kind}")
    if step.is_taken:
        lines = [
            f"The flag serves {words.describe_split(step.split, step.candidate)}.",
            release_steps.describe_approval(step),
        ]
        if step == situation.history.finish:
            lines[0] = describe_cleanup(situation.flag)
        return ReleaseNotice(name, f"{words.RESULTS[step.kind]}: {step.flag_key}", lines, needs_action=False)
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
        is_about_stop = problem.code == "overdue" or (problem.code == "unapproved" and not situation.has_excess)
        if history.open_stop and history.open_stop is history.last and is_about_stop:
            continue  # the stop's own notices report that
        name = f"{problems_directory(file.flag_key)}/{log_id(problem.text)}"
        if problem.code in {"unapproved", "rollback_failing", "traffic"} and not situation.service_exceeds:
            # Findings in the traffic come and go with chance, so they are notified once per step and day.
            name = _name(file.flag_key, problem.text, f"{history.next_number}-{situation.now.date()}")
        yield ReleaseNotice(name, f"{_PROBLEM_TITLES[problem.code]}: {file.flag_key}", [problem.text, problem.fix])

    progress = situation.progress
    step = situation.ready_step
    if progress and step and not step.is_automatic and (step.kind in REDUCTIONS or not problems):
        lines = [
            *filter(None, [step.because]),
            f"{words.describe_action(progress, step)} It waits for approval.",
            f"The flag is unchanged; {file.owner or 'a person'} decides:",
            words.approval_command(file.flag_key, step),
        ]
        if situation.recommendation == "keep_control" and progress.next_stage:
            lines.append(
                f"Or go ahead anyway: {words.approval_command(file.flag_key, progress.next_stage)} --why REASON"
            )
        name = _name(file.flag_key, file.experiment_key, f"{history.next_number}-{step.kind}")
        yield ReleaseNotice(name, f"Approval needed: {file.flag_key}", lines)


def _stop_notice(situation: ReleaseSituation, stop: Step) -> ReleaseNotice | None:
    news = _stop_status(situation, stop)
    if news is None:
        return None
    status, detail = news
    signal = stop_as_signal(situation.flag, stop, situation.now)
    return ReleaseNotice(
        response_name(signal.id, "closed" if status == "rolled_back" else status),
        f"{STATUS_TITLES[status]}: {signal.variation} of {stop.flag_key}",
        [f"The release was {signal.summary}.", detail],
        needs_action=status != "rolled_back",
        update=IncidentUpdate(signal, status, detail),
    )


def _stop_status(situation: ReleaseSituation, stop: Step) -> tuple[IncidentStatus, str] | None:
    """Return how far a stop has got, if people should know that."""
    if stop.status == "verified":
        return "rolled_back", f"{stop.detail} The traffic shows it."
    if stop.is_taken:
        verdict = situation.traffic.stop_verdict
        is_bad_news = verdict and verdict.status != "rolled_back"
        return (verdict.status, verdict.describe(stop.detail.rstrip("."))) if verdict and is_bad_news else None

    by_hand = words.by_hand(stop, situation.flag)
    if not situation.rolls_back:
        return "needs_action", f"No automatic rollback: this responder runs without --apply. {by_hand}"
    attempt = situation.rollback
    if attempt is None or not stop.detail:
        return None
    detail = f"{stop.detail} The responder keeps trying. {by_hand}"
    if attempt.needs_person:
        return "needs_action", detail
    return ("retrying", detail) if is_overdue(situation) else None


def _name(flag_key: str, subject: str | None, key: str) -> str:
    return f"releases/{log_id(flag_key)}/{log_id(subject or '')}-{key}"
