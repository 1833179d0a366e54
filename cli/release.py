"""The commands `evidence release status`, `advance`, `exclude`, `stop`, `adopt` and `freeze`."""

import getpass
from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated, Final

import msgspec
import typer
from rich.table import Table
from rich.text import Text

from cli.console import ExitCode, JsonOption, confirm, decode_argument, print_result, print_table
from cli.progress import delayed_progress
from contracts.errors import SettingsError
from contracts.exclusions import AttributeValue
from contracts.limits import MAX_NAME_LENGTH
from contracts.lookalikes import hidden_in_name
from contracts.planned_flags import PlannedFlag
from contracts.release_plan import Stage, read_share
from contracts.release_steps import Split, Step
from contracts.text import safe_text
from operations.new_flag_file import save_flag_file
from operations.readouts.compute import compute_readout
from operations.release.approvals import (
    StepNotPossible,
    adoption,
    new_step,
    split_without,
    step_to_advance,
    verify_by_traffic,
)
from operations.release.desk import ReleaseDesk
from pipeline.flag_directory import read_flag_files
from pipeline.runtime.settings import load
from readout.release_result import ReleaseProgress
from readout.result import BaseReadout
from readout.show import release_words as words
from signals.responses import read_presences
from sinks.storage import open_storage

release_app = typer.Typer(
    name="release",
    add_completion=False,
    no_args_is_help=True,
    help="Take the steps of a release plan. The commands record approvals in the lake; evidence respond applies them.",
)

STOP_TIMEOUT_S: Final = 30

FlagArgument = Annotated[str, typer.Argument(help="The key of the flag.")]
WhyOption = Annotated[
    str | None,
    typer.Option(metavar="TEXT", help="The reason. The lake keeps it with your user name, so leave out personal data."),
]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


@release_app.command()
def status(flag: FlagArgument, as_json: JsonOption = False) -> None:
    """Show the steps so far, the split as planned and as observed, and what the next step waits for."""
    _, _, progress = _read(_desk(flag))
    if as_json:
        print_result(msgspec.json.encode(progress).decode())
        return

    stops = (
        f"[{stop.title}]" if stop.position in {"present", "stopped"} else stop.title for stop in words.path(progress)
    )
    print_result(safe_text(f"{flag}  {' → '.join(stops)}") + "\n")
    if progress.steps:
        print_table(_steps_table(progress))
        print_result("")
    summary = Table.grid(padding=(0, 2))
    for title, text in words.summary(flag, progress):
        summary.add_row(Text(title, "bold"), Text(safe_text(text), overflow="fold"))
    print_table(summary)


@release_app.command()
def advance(
    flag: FlagArgument,
    *,
    to: Annotated[
        Stage | None, typer.Option(help="Take only this stage: the next one, or the one that a rollback has ended.")
    ] = None,
    why: WhyOption = None,
    yes: YesOption = False,
) -> None:
    """Take the step that the readout proposes, or restart after a rollback. Going against the readout needs --why."""
    desk = _desk(flag)
    planned, readout, progress = _read(desk)
    if planned.history.pending and (shown := verify_by_traffic(planned.history, progress, _now())):
        desk.record(planned, shown)
        print_result(safe_text(f"{words.describe_record(shown)} For the next step, run the command again."))
        return

    reason = _reason(why)
    step = step_to_advance(progress, to, reason)
    print_result(safe_text(f"{flag}: {words.describe_action(progress, step)}"))
    if step.status != "ready":
        print_result(safe_text(f"That goes against the readout: {step.waits_for}"))
    elif step.because:
        print_result(safe_text(step.because))
    _confirm(yes=yes)
    approval = new_step(planned, step.kind, step.split, _now(), by=_user(), why=reason, readout=readout.next_step)
    desk.record(planned, approval)
    _say_what_follows(desk, approval)


@release_app.command()
def exclude(
    flag: FlagArgument,
    segments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ATTRIBUTE=VALUE]...", help="Such as plan=enterprise. Default: what the readout names."
        ),
    ] = None,
    *,
    why: WhyOption = None,
    yes: YesOption = False,
) -> None:
    """Take a segment out, in the flag service and in the analysis. A segment that is not harmed needs --why."""
    named = [*map(_parse_segment, segments or ())]
    desk = _desk(flag)
    planned, readout, progress = _read(desk)
    excluded = planned.history.split.excluded
    proposed = [*progress.harmed_segments, *(segment for segment in planned.exclusions if segment not in excluded)]
    if not named and not proposed:
        raise StepNotPossible("the readout names no segment to exclude; name one, such as plan=enterprise")

    split = split_without(planned, named or proposed)
    reason = _reason(why)
    unproposed = [segment for segment in named if segment not in {*proposed, *excluded}]
    if unproposed and not reason:
        raise StepNotPossible(f"the readout shows no harm for {unproposed[0]}; to exclude it anyway, add --why REASON")

    print_result(safe_text(f"{flag}: {words.ACTIONS['exclude']}, which leaves {words.describe_split(split)}."))
    _confirm(yes=yes)
    approval = new_step(planned, "exclude", split, _now(), by=_user(), why=reason, readout=readout.next_step)
    desk.record(planned, approval)
    _say_what_follows(desk, approval)


@release_app.command()
def stop(
    flag: FlagArgument,
    *,
    why: WhyOption = None,
    _yes: Annotated[bool, typer.Option("--yes", "-y", help="Has no effect: a rollback never asks.")] = False,
) -> None:
    """Roll the candidate back, and wait for the flag to change. Exits 4 if the responder has not changed it."""
    desk = _desk(flag)
    step = desk.stop(_now(), _user(), _reason(why))
    if all(presence.mode != "rolls_back" for presence in read_presences(desk.storage)):  # people change this flag
        print_result(safe_text(f"Approved step {step.number}. The flag is unchanged. {words.instruction(step.split)}"))
        return

    is_running = any(responder.mode == "rolls_back" for responder in desk.responders(_now()))
    step = desk.await_attempt(step, STOP_TIMEOUT_S if is_running else 0)
    if step.is_taken:
        print_result(safe_text(f"Approved step {step.number}. {step.detail} The responder verifies that by traffic."))
        return
    cause = (
        f"{step.detail} The responder keeps trying."
        if step.detail
        else "No responder has answered; check that it runs."
    )
    print_result(
        safe_text(f"Approved step {step.number}, but it has not taken effect. {cause} {words.by_hand(step.split)}")
    )
    raise typer.Exit(ExitCode.PARTLY)


@release_app.command()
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
    desk = _desk(flag)
    planned, _, progress = _read(desk)
    step = adoption(planned, _split_to_adopt(planned, progress.served, share), _now(), by=_user(), why=reason)
    print_result(safe_text(f"{flag}: Adopt {words.describe_split(step.split)}, as the step {step.kind}."))
    if step.kind in {"canary", "ab"}:
        print_result("That stage begins now, so earlier units do not count.")
    _confirm(yes=yes)
    desk.record(planned, step)
    print_result(f"Recorded step {step.number}. The responder verifies it by traffic.")


@release_app.command()
def freeze(
    flag: FlagArgument,
    *,
    only_print: Annotated[bool, typer.Option("--print", help="Print the new flag file, and write nothing.")] = False,
) -> None:
    """Replace the plan in the flag file by the states, the split and the exclusions that its steps have set."""
    planned = _desk(flag).read()
    if only_print:
        print_result(planned.contract().text.rstrip("\n"))
        return

    if pending := planned.history.pending:
        raise StepNotPossible(f"step {pending.number} is not applied yet; wait for it, or stop the release")
    local = read_flag_files(load().flags).contracts.flags.get(flag)
    if local is None or local.version != planned.file.version:
        raise SettingsError(f"EVIDENCE_FLAGS lacks the file of {flag} that workers use; update it, or add --print")
    save_flag_file(replace(planned.contract(), file=local.file), overwrite=True)
    print_result(
        safe_text(f"Wrote {local.file} with states. From now on, edit that file and the flag service by hand.")
    )


def _desk(flag: str) -> ReleaseDesk:
    return ReleaseDesk(open_storage(load().lake), flag)


def _read(desk: ReleaseDesk) -> tuple[PlannedFlag, BaseReadout, ReleaseProgress]:
    """Return the release, and its readout under the flag file that workers use."""
    settings = load()
    while True:
        planned = desk.read()
        with delayed_progress() as progress:
            readout = compute_readout(settings, desk.flag_key, now=_now(), progress=progress)
        release = readout.release
        if release and release.version == planned.file.version and planned.history.has_same_outcomes(release.steps):
            return planned, readout, release
        if desk.read() == planned:
            raise StepNotPossible(f"the readout of {desk.flag_key} is not about its plan yet; see: evidence status")


def _steps_table(progress: ReleaseProgress) -> Table:
    table = Table(*words.STEP_COLUMNS, box=None, pad_edge=False)
    for step in progress.steps:
        table.add_row(*(Text(safe_text(cell)) for cell in words.step_cells(step)))
    return table


def _say_what_follows(desk: ReleaseDesk, step: Step) -> None:
    responders = desk.responders(_now())
    if step.kind == "stop" and any(responder.mode_for(step.flag_key) == "rolls_back" for responder in responders):
        following = "The responder rolls the flag back; evidence release status shows the result."
    elif step.kind != "stop" and any(responder.sets_splits for responder in responders):
        following = "The responder applies it, and verifies it by traffic."
    else:
        following = words.instruction(step.split)
    print_result(safe_text(f"Approved step {step.number}. {following}"))


def _split_to_adopt(flag: PlannedFlag, served: Split | None, share: str | None) -> Split:
    """Return the split that the flag service reports, or else the release's segments with the given share."""
    if share is None:
        if served is None:
            raise StepNotPossible("no responder can read the flag's split now; name its share, such as --share 20%")
        return served
    try:
        stated = read_share(share)
    except ValueError as error:
        raise SettingsError(f"--share {error}") from None
    if served and served.share != stated:
        raise StepNotPossible(f"the flag serves {words.describe_split(served)}; leave out --share, or change the flag")
    segments = flag.split_of("canary")
    return served or Split.of(stated, segments.included, segments.excluded)


def _parse_segment(text: str) -> AttributeValue:
    attribute, _, value = decode_argument(text).partition("=")
    if not attribute or not value or hidden_in_name(attribute) or len(attribute) > MAX_NAME_LENGTH:
        raise SettingsError(
            f"{text[:64]!r} is not a segment; write an attribute and its value, such as plan=enterprise"
        )
    return AttributeValue(attribute, value)


def _confirm(*, yes: bool) -> None:
    if not yes:
        confirm("Approve this step?", "add --yes")


def _reason(why: str | None) -> str | None:
    return safe_text(decode_argument(why or "").strip()) or None


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        return "unknown"


def _now() -> datetime:
    return datetime.now(UTC)
