"""Finds everything about a release that needs a person. Pure; times are µs.

Each problem is notified once, shown in the status and on the page, and exported as a metric. While a release has a
problem, its plan approves no stage.
"""

from collections.abc import Iterator
from typing import Final

from contracts.durations import MINUTE
from contracts.flag_files.model_names import model_name_fix
from contracts.releases.commands import command
from contracts.releases.plan import REDUCTIONS
from contracts.releases.planned_flags import describe_route
from contracts.releases.step_log import last_stage_step
from contracts.releases.steps import Split, Step
from contracts.times import to_datetime
from readout.decide.explain.release_steps import WITHDRAWN
from readout.format import join_names, moment, sentence
from readout.release_result import ReleaseProblem
from readout.show import release_words as words
from responder.release.situation import ReleaseSituation

REDUCTION_DEADLINE: Final = MINUTE
"""How long a stop or an exclusion may be pending."""

PROPAGATION_TIME: Final = 10 * MINUTE
"""How long the readout's traffic may differ from a new split."""

_CHECK_THE_SDK: Final = (
    "Check cached flags and overrides, and that the flag's SDK gets the same unit and attributes as the exposures."
)


def find_problems(situation: ReleaseSituation) -> list[ReleaseProblem]:
    """Return the problems of a release, the most urgent first. A text stays the same while its problem does."""
    unapproved = [_unapproved_candidate(situation), *_unapproved_routes(situation)]
    difference = None
    if not any(unapproved):
        difference = _halt(situation) or _differing_traffic(situation)

    problems = [
        _failing_rollback(situation),
        _missing_stop(situation),
        *unapproved,
        *_replaced_models(situation),
        difference,
        _overdue_step(situation) or _stalled_stage(situation),
        _withdrawal(situation),
    ]
    return [problem for problem in problems if problem]


def _missing_stop(situation: ReleaseSituation) -> ReleaseProblem | None:
    if not situation.is_stop_missing:
        return None
    key = situation.flag.file.flag_key
    text = f"The lake has lost the stop of {moment(to_datetime(situation.stopped_at))} UTC, as after a restore."
    go_on = "adopt" if situation.step_log.split.serves_candidate else "advance"
    fix = f"Repeat it ({command('stop', key)}), or go on ({command(f'{go_on} --why REASON', key)})."
    return ReleaseProblem("stop_missing", text, fix)


def _failing_rollback(situation: ReleaseSituation) -> ReleaseProblem | None:
    reached = last_stage_step(situation.step_log.last_attempt)
    if not situation.traffic.failing or reached is None:
        return None
    text = f"Since the rollback, most requests of {join_names(situation.traffic.failing)} fail."
    undo = command(f"advance --to {reached.kind} --why REASON", reached.flag_key)
    return ReleaseProblem("rollback_failing", text, f"To give the candidate to {reached.split} again: {undo}")


def _unapproved_candidate(situation: ReleaseSituation) -> ReleaseProblem | None:
    step_log = situation.step_log
    if step_log.stop and step_log.stop.is_pending and not step_log.stop.detail:  # its first attempt is under way
        return None
    flag_key = situation.flag.file.flag_key
    approval = f"Its route is approved for {step_log.allowed}."
    candidate = situation.flag.candidate
    if audience := situation.unapproved_audiences.get(candidate):
        text = f"The flag serves the candidate to {_describe_audience(audience)}. {approval}"
        return ReleaseProblem("unapproved", text, _adopt_or_stop(flag_key))

    groups = sorted(str(group.segment or "users") for group in situation.unapproved_traffic.get(candidate, ()))
    if groups or situation.is_still_exposed:
        text = f"The exposures of {join_names(groups or ['users'])} show too much of the candidate. {approval}"
        fix = f"To roll back: {command('stop', flag_key)}" if situation.served else _adopt_or_stop(flag_key)
        return ReleaseProblem("unapproved", text, f"{_CHECK_THE_SDK} {fix}")
    return None


def _unapproved_routes(situation: ReleaseSituation) -> Iterator[ReleaseProblem]:
    """Yield a problem for each other variation that has users without an approval."""
    flag = situation.flag
    audiences = situation.unapproved_audiences
    for name in sorted({*audiences, *situation.unapproved_traffic} - {flag.candidate}):
        route = describe_route(flag.file, name)
        if name == flag.control and flag.retired != name:
            approval = "advance" if situation.step_log.state == "not_started" else "adopt --why REASON"
            text = f"The flag file makes {route} the control, but no step has approved that route."
            fix = (
                f"Revert the edit and test the route in a release, or keep it: {command(approval, flag.file.flag_key)}"
            )
        elif name in audiences:
            text = (
                f"The flag serves {route} to {_describe_audience(audiences[name])}. That route is approved for nobody."
            )
            fix = "In the flag service, give it a fixed share of 0%. If a rule serves testers, add them to exclusions."
        else:
            text = f"The exposures show that users get {route}. That route is approved for nobody."
            fix = "Check the flag, cached flags and the default in your code. Add testers to exclusions."
        yield ReleaseProblem("unapproved", text, fix, name)


def _replaced_models(situation: ReleaseSituation) -> Iterator[ReleaseProblem]:
    """Yield a problem for each variation that runs another model than a step has approved."""
    flag = situation.flag
    if not flag.step_log.taken:
        return
    for name, model in sorted(situation.traffic.replacements.items()):
        text = f"The exposures of {describe_route(flag.file, name)} show the model {model}, which no step has approved."
        yield ReleaseProblem("unapproved", text, model_name_fix(model), name)


def _describe_audience(audience: Split) -> str:
    return str(audience) if audience.serves_candidate else "the users of a rule"


def _halt(situation: ReleaseSituation) -> ReleaseProblem | None:
    """Return the problem that the flag is not as the release has left it."""
    flag = situation.flag
    step_log = situation.step_log
    if step_log.pending or situation.awaits_rollback or situation.has_open_signal:  # the change may be our own
        return None
    if situation.service.refusal:
        # The flag of a complete release may have been cleaned up.
        is_complete = step_log.finish or (flag.next_stage is None and not step_log.split.excluded)
        fix = "Until that is corrected, the release takes no step, and only the traffic shows who gets the candidate."
        return None if is_complete else ReleaseProblem("halted", sentence(situation.service.refusal), fix)

    has_users = step_log.split.serves_candidate or (situation.served and situation.served.serves_candidate)
    takeover = situation.describe_takeover(None)
    if takeover and has_users:
        return ReleaseProblem("halted", sentence(takeover), _adopt_or_stop(flag.file.flag_key))
    if takeover and step_log.state == "not_started":
        return ReleaseProblem("halted", sentence(takeover), "The release waits until you turn the flag on.")
    return None


def _differing_traffic(situation: ReleaseSituation) -> ReleaseProblem | None:
    step = situation.step_log.current
    traffic = situation.progress.traffic if situation.progress else None
    if step is None or situation.now < step.since_us + PROPAGATION_TIME:
        return None
    if traffic is None or traffic.status != "differs" or situation.step_log.pending:
        return None
    if situation.readout and situation.readout.result.silence:  # the guard chain reports it
        return None
    return ReleaseProblem(
        "traffic", f"The traffic does not show {words.describe_split(step.split, step.candidate)}.", _CHECK_THE_SDK
    )


def _overdue_step(situation: ReleaseSituation) -> ReleaseProblem | None:
    step = situation.step_log.pending
    since = situation.step_log.pending_since
    if step is None or since is None:
        return None

    deadline = REDUCTION_DEADLINE if step.kind in REDUCTIONS else situation.max_pending_time
    if situation.now < since + deadline:
        return None
    text = f"Step {step.position}, {step.kind}, was approved on {moment(step.approved_at)} UTC, and is not applied yet."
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
    if deadline is None or not situation.is_past_deadline:
        return None
    if progress is None or progress.ready or progress.pending or progress.is_outdated:
        return None
    if progress.stage == "ab" and situation.recommendation == "continue":  # it only waits for its last values
        return None
    key = flag.file.flag_key
    text = f"The stage {progress.stage} was due on {moment(deadline)} UTC, and has not passed."
    choices = f"go ahead ({command('advance --why REASON', key)}), or roll back ({command('stop', key)})"
    return ReleaseProblem("stalled", text, f"See what it waits for. Then keep waiting, {choices}.")


def _withdrawal(situation: ReleaseSituation) -> ReleaseProblem | None:
    flag = situation.flag
    if not situation.is_withdrawn or situation.step_log.state != "running":
        return None
    return ReleaseProblem("withdrawn", WITHDRAWN, f"Restore the file, or run: {command('stop', flag.file.flag_key)}")


def _adopt_or_stop(flag_key: str) -> str:
    adopt = command("adopt --why REASON", flag_key)
    return f"Restore the split, keep it ({adopt}), or roll back ({command('stop', flag_key)})."
