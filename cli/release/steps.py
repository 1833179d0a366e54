"""The commands that approve a step: `evidence release advance`, `exclude`, `stop`, `adopt` and `finish`."""

from collections.abc import Sequence
from typing import Annotated, Final

import typer

from cli.console import ExitCode, confirm, print_result, print_safely, user_name
from cli.release import session
from cli.release.session import FlagArgument, Freshness, open_desk, read_release
from contracts.errors import SettingsError
from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.plan import STAGES, Milestone, read_share
from contracts.releases.planned_flags import PlannedFlag, describe_route
from contracts.releases.steps import Split, Step
from contracts.text.lookalikes import hidden_in_name
from contracts.text.one_line import safe_text
from contracts.wire.limits import MAX_NAME_LENGTH
from readout.decide.release.ending import describe_cleanup
from readout.decide.release.resumption import describe_evidence, describe_excluded
from readout.result import BaseReadout
from readout.show import release_words as words
from responder.release.approvals import (
    StepNotPossible,
    adoption,
    approve,
    confirmation,
    new_step,
    resume_if_proposed,
    split_without,
    step_to_advance,
    verify_by_traffic,
)
from responder.release.desk import ReleaseDesk
from sinks.responder_presence import read_presences

STOP_TIMEOUT_S: Final = 30

WhyOption = Annotated[
    str | None,
    typer.Option(metavar="TEXT", help="The reason. The lake keeps it with your user name, so leave out personal data."),
]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


def advance(
    flag: FlagArgument,
    *,
    to: Annotated[
        Milestone | None,
        typer.Option(help="Advance only to this stage: the next stage, or the stage that a rollback ended."),
    ] = None,
    why: WhyOption = None,
    yes: YesOption = False,
) -> None:
    """Take the step that the readout proposes, or resume after a rollback. Going against the readout needs --why."""
    desk = open_desk(flag)
    planned, readout, progress = read_release(desk)
    if planned.step_log.pending and (shown := verify_by_traffic(planned.step_log, progress, session.now())):
        desk.record(planned, shown, readout)
        print_safely(f"{words.describe_record(shown)} For the next step, run the command again.")
        return

    reason = _reason(why)
    session.print_age(readout)
    step = step_to_advance(progress, to, reason)
    rests_on_stored = readout.refreshed_at and step.status == "ready" and step.kind in STAGES
    if rests_on_stored and not progress.has_responder:
        print_result("No responder sets this split and checks it first, so all records are read now.")
        planned, readout, progress = read_release(desk, "new")
        step = step_to_advance(progress, to, reason)
    print_safely(f"{flag}: {words.describe_action(progress, step)}")
    if step.status != "ready":
        print_safely(f"This overrides the readout, which says: {step.waits_for}")
    elif step.because:
        print_safely(step.because)
    _confirm(yes=yes)
    approval = approve(planned, step, session.now(), by=user_name(), why=reason, readout=readout.next_step)
    if step.kind == "finish" and not progress.has_responder:  # the split stays, so there is nothing to wait for
        _record_finish(desk, planned, approval.settled("applied", session.now(), ""), readout)
        print_safely(f"Also make {planned.candidate} the default in your flag service.")
        return
    desk.record(planned, approval, readout)
    _say_what_follows(desk, approval)


def exclude(
    flag: FlagArgument,
    segments: Annotated[
        list[str] | None,
        typer.Argument(metavar="ATTRIBUTE=VALUE", help="Such as plan=enterprise. Default: what the readout names."),
    ] = None,
    *,
    why: WhyOption = None,
    yes: YesOption = False,
) -> None:
    """Take a segment out, in the flag service and in the analysis. A segment that is not harmed needs --why."""
    named = [*map(_parse_segment, segments or ())]
    desk = open_desk(flag)
    reason = _reason(why)
    if named and reason:  # the readout only adds what is discarded, so a slow readout is left out
        planned = desk.read()
        split = split_without(planned, named)
        readout = session.readout_at_hand(flag)
        session.print_age(readout)
    else:
        planned, readout, split = _proposed_exclusion(desk, named)

    print_safely(f"{flag}: {words.ACTIONS['exclude']}, which leaves {words.describe_split(split, planned.candidate)}.")
    if readout and (evidence := describe_excluded(planned, readout, split)):
        print_safely(words.describe_loss(evidence))
    _confirm(yes=yes)
    next_step = readout.next_step if readout else None
    approval = new_step(planned, "exclude", split, session.now(), by=user_name(), why=reason, readout=next_step)
    desk.record(planned, approval, readout)
    _say_what_follows(desk, approval)


def stop(
    flag: FlagArgument,
    *,
    why: WhyOption = None,
    _yes: Annotated[bool, typer.Option("--yes", "-y", help="Has no effect: a rollback never asks.")] = False,
) -> None:
    """Roll the candidate back, and wait for the flag to change. Exits 4 if the responder has not changed it."""
    desk = open_desk(flag)
    step = desk.stop(session.now(), user_name(), _reason(why))
    if all(presence.mode != "rolls_back" for presence in read_presences(desk.storage)):  # people change this flag
        instruction = words.instruction(step, is_control_retired=desk.read_to_stop().step_log.is_control_retired)
        print_safely(f"Approved step {step.position}. The flag is unchanged. {instruction}")
        return

    is_running = any(responder.mode == "rolls_back" for responder in desk.responders(session.now()))
    step = desk.await_attempt(step, STOP_TIMEOUT_S if is_running else 0)
    if step.is_taken:
        print_safely(f"Approved step {step.position}. {step.detail} The responder verifies that by traffic.")
        return
    cause = (
        f"{step.detail} The responder keeps trying."
        if step.detail
        else "No responder has answered; check that it runs."
    )
    by_hand = words.by_hand(step, desk.read_to_stop())
    print_safely(f"Approved step {step.position}, but it has not taken effect. {cause} {by_hand}")
    raise typer.Exit(ExitCode.PARTLY)


def adopt(
    flag: FlagArgument,
    *,
    why: WhyOption = None,
    share: Annotated[
        str | None,
        typer.Option(metavar="PERCENT", help="The candidate's share, such as 20%, if no responder can read the flag."),
    ] = None,
    yes: YesOption = False,
) -> None:
    """Approve the split that the flag has now, and go on from there. Use it after an edit by hand, or in a new lake."""
    reason = _reason(why)
    if reason is None:
        raise SettingsError("no readout has proposed this split, so it needs a reason; add --why REASON")
    desk = open_desk(flag)
    planned, readout, progress = read_release(desk)
    session.print_age(readout)
    split = _split_to_adopt(planned, progress.served, share)
    has_same_users = str(split) == str(planned.step_log.split)
    if has_same_users and (progress.is_stop_missing or not planned.is_baseline(planned.control)):
        step = confirmation(planned, session.now(), by=user_name(), why=reason)
        print_safely(f"{flag}: Approve {describe_route(planned.file, planned.control)} as the control.")
    else:
        step = adoption(planned, split, session.now(), by=user_name(), why=reason)
        step = resume_if_proposed(step, progress)
    print_safely(f"{flag}: Adopt {words.describe_split(step.split, step.candidate)}, as the step {step.kind}.")
    if step.resumes:
        print_safely(step.because)
    elif step.kind in {"canary", "ab"}:
        print_result("That stage begins now, so earlier units do not count.")
    is_new_attempt = len(PlannedFlag(planned.file, (*planned.records, step)).step_log.attempt) == 1
    if is_new_attempt and (evidence := describe_evidence(planned, readout)):
        print_safely(words.describe_loss(evidence))
    _confirm(yes=yes)
    desk.record(planned, step, readout)
    print_result(f"Recorded step {step.position}. The responder will check the split in live traffic.")


def finish(flag: FlagArgument, *, why: WhyOption = None, yes: YesOption = False) -> None:
    """End the release. The variation with all users becomes the baseline, and no rollback goes to the other one."""
    desk = open_desk(flag)
    planned = desk.read()
    step_log = planned.step_log
    if not step_log.is_stopped or step_log.finish:
        advance(flag, to="finish", why=why, yes=yes)
        return
    if step_log.state == "stopping" or step_log.pending:
        raise StepNotPossible("the rollback is not verified yet, or a restart is pending; see: evidence release status")

    _, readout, _ = read_release(desk)
    print_safely(f"{flag}: Finish the release, and keep {planned.control}.")
    _confirm(yes=yes)
    step = new_step(planned, "finish", step_log.split, session.now(), by=user_name(), why=_reason(why))
    _record_finish(desk, planned, step.settled("verified", session.now(), ""), readout)


def _proposed_exclusion(
    desk: ReleaseDesk, named: Sequence[AttributeValue], freshness: Freshness = "any"
) -> tuple[PlannedFlag, BaseReadout, Split]:
    """Return the split without the named or all harmed segments. Raises StepNotPossible if no such harm is shown.

    Signals and the flag file name segments without a comparison, so a new comparison is awaited only if they do not.
    """
    planned, readout, progress = read_release(desk, freshness)
    excluded = planned.step_log.split.excluded
    proposed = [*progress.harmed_segments, *(segment for segment in planned.exclusions if segment not in excluded)]
    unproposed = [segment for segment in named if segment not in {*proposed, *excluded}]
    if readout.is_outdated and (unproposed or not proposed):
        return _proposed_exclusion(desk, named, "new")

    session.print_age(readout)
    if not named and not proposed:
        raise StepNotPossible("the readout names no segment to exclude; name one, such as plan=enterprise")
    split = split_without(planned, named or proposed)
    if unproposed:
        raise StepNotPossible(f"the readout shows no harm for {unproposed[0]}; to exclude it anyway, add --why REASON")
    return planned, readout, split


def _record_finish(desk: ReleaseDesk, planned: PlannedFlag, step: Step, readout: BaseReadout) -> None:
    desk.record(planned, step, readout)
    finished = PlannedFlag(planned.file, (*planned.records, step))
    cleanup = describe_cleanup(finished, readout.release.audiences if readout.release else None)
    print_safely(f"Recorded step {step.position}. {cleanup}")


def _say_what_follows(desk: ReleaseDesk, step: Step) -> None:
    responders = desk.responders(session.now())
    if step.kind == "stop" and any(responder.mode_for(step.flag_key) == "rolls_back" for responder in responders):
        following = "The responder rolls the flag back; evidence release status shows the result."
    elif step.kind != "stop" and any(responder.sets_splits for responder in responders):
        following = "The responder will change the flag, and check the split in live traffic."
    else:
        following = words.instruction(step)
    print_safely(f"Approved step {step.position}. {following}")


def _split_to_adopt(flag: PlannedFlag, served: Split | None, share: str | None) -> Split:
    """Return the split that the flag service reports, or else the release's segments with the given share."""
    if share is None:
        if served is None:
            raise StepNotPossible("no responder can read the flag's split now; name its share, such as --share 20%")
        return served
    try:
        stated = 0 if share == "0%" else read_share(share)
    except ValueError as error:
        raise SettingsError(f"--share {error}") from None
    if served and served.share != stated:
        raise StepNotPossible(f"the flag serves {flag.candidate} to {served}; leave out --share, or change the flag")
    segments = flag.split_of("canary") if stated else flag.step_log.split
    return served or Split.of(stated, segments.included, segments.excluded)


def _parse_segment(text: str) -> AttributeValue:
    attribute, _, value = text.partition("=")
    if not attribute or not value or hidden_in_name(attribute) or len(attribute) > MAX_NAME_LENGTH:
        raise SettingsError(
            f"{text[:64]!r} is not a segment; write an attribute and its value, such as plan=enterprise"
        )
    return AttributeValue(attribute, value)


def _confirm(*, yes: bool) -> None:
    if not yes:
        confirm("Approve this step?", "add --yes")


def _reason(why: str | None) -> str | None:
    return safe_text((why or "").strip()) or None
