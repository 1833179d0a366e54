"""The commands `evidence release status`, `advance`, `exclude`, `stop` and `freeze`."""

import getpass
from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated

import msgspec
import typer
from rich.table import Table
from rich.text import Text

from cli.console import JsonOption, confirm, decode_argument, print_result, print_table
from cli.progress import delayed_progress
from contracts.errors import SettingsError
from contracts.exclusions import AttributeValue
from contracts.limits import MAX_NAME_LENGTH
from contracts.lookalikes import hidden_in_name
from contracts.planned_flags import PlannedFlag
from contracts.release_plan import Stage
from contracts.release_steps import Step
from contracts.text import safe_text
from operations.new_flag_file import save_flag_file
from operations.release.approvals import StepNotPossible, new_step, split_without, step_to_advance, verify_by_traffic
from operations.release.desk import ReleaseDesk
from pipeline.flag_directory import read_flag_files
from pipeline.runtime.settings import load
from readout.decide.readout import readout as compute
from readout.observe.lake import observe
from readout.release_result import ReleaseProgress
from readout.result import BaseReadout
from readout.show import release_words as words
from sinks.storage import open_storage
from unit_metrics.tasks.choice import engine_for

release_app = typer.Typer(
    name="release",
    add_completion=False,
    no_args_is_help=True,
    help="Take the steps of a release plan. The commands record approvals in the lake; evidence respond applies them.",
)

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
    to: Annotated[Stage | None, typer.Option(help="Take only this stage, which must be the next one.")] = None,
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
    """Roll the candidate back at once. The responder verifies it like any rollback."""
    desk = _desk(flag)
    _say_what_follows(desk, desk.stop(_now(), _user(), _reason(why)))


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
    engine = engine_for(settings.dask_scheduler)
    while True:
        planned = desk.read()
        with delayed_progress() as progress:
            readout = compute(observe(settings.lake, desk.flag_key, _now(), open_engine=engine, progress=progress))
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
        following = "The responder rolls the flag back within seconds, and verifies that."
    elif step.kind != "stop" and any(responder.sets_splits for responder in responders):
        following = "The responder applies it, and verifies it by traffic."
    else:
        following = words.instruction(step.split)
    print_result(safe_text(f"Approved step {step.number}. {following}"))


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
