"""The commands that only read: `evidence release status`, `history` and `wait`."""

from collections.abc import Sequence
from time import monotonic, sleep
from typing import Annotated, Final

import msgspec
import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from cli.console import JsonOption, parse_duration_option, print_result, print_safely, print_table
from cli.release import session
from cli.release.session import FlagArgument, local_file, open_desk, read_release
from contracts.errors import SettingsError, UnknownExperiment
from contracts.releases.plan import Milestone
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from contracts.text.one_line import safe_text
from operations.readout_jobs.compute import recent_readout
from readout.observe.release.step_readouts import read_release_readouts
from readout.result import FullReadout
from readout.show import evidence_words
from readout.show import release_words as words
from readout.show.live_words import comparison_time
from responder.release.desk import ReleaseDesk
from responder.release.waiting import WaitAnswer, answer_from_log, answer_from_readout
from runtime.settings import load

_EXIT_CODES: Final = {"reached": 0, "stopped": 5, "needs_person": 6, "not_yet": 7}
_RELEASES_IN_FULL: Final = 3
_POLL_S: Final = 2
_READOUT_PAUSE_FACTOR: Final = 10
"""While it waits, the command spends at most a tenth of the time on readouts."""


def status(flag: FlagArgument, as_json: JsonOption = False) -> None:
    """Show the steps so far, the split as planned and as observed, and what the next step waits for."""
    _, readout, progress = read_release(open_desk(flag), "any")
    if as_json:
        print_result(msgspec.json.encode(progress).decode())
        return

    stops = (
        f"[{stop.title}]" if stop.position in {"present", "stopped"} else stop.title for stop in words.path(progress)
    )
    print_result(safe_text(f"{flag}  {' → '.join(stops)}") + "\n")
    if progress.steps:
        print_table(_steps_table(progress.steps))
        print_result("")
    summary = Table.grid(padding=(0, 2))
    if problem := readout.pipeline_problem:
        summary.add_row(Text("Pipeline", "bold red"), Text(f"{problem.title}. {problem.impact}"))
    if readout.refreshed_at:
        summary.add_row(Text("Compared", "bold"), f"{comparison_time(readout)}.")
    for title, text in words.summary(flag, progress):
        summary.add_row(Text(title, "bold"), Text(safe_text(text), overflow="fold"))
    print_table(summary)


def history(
    flag: FlagArgument,
    *,
    experiment: Annotated[str | None, typer.Option(metavar="KEY", help="Show only this release, in full.")] = None,
    as_json: JsonOption = False,
) -> None:
    """List all releases of the flag with their results. The last three also show their steps, approvals and metrics."""
    desk = open_desk(flag)
    releases = [release for release in desk.releases() if experiment in {None, release.experiment_key}]
    if experiment is not None and not releases:
        raise UnknownExperiment(f"{flag} has no release {experiment}; to list its releases, leave out --experiment")

    readouts = read_release_readouts(desk.storage, releases)
    with_readouts = [*zip(releases, readouts, strict=True)]
    if as_json:
        entries = [msgspec.structs.asdict(release) | {"readout": readout} for release, readout in with_readouts]
        print_result(msgspec.json.encode(entries).decode())
        return

    if not releases:
        print_safely(f"{flag} has taken no step yet.")
    if len(releases) > _RELEASES_IN_FULL:
        _print_overview(evidence_words.overview(releases, readouts))
        print_result("\nThe last three releases follow. For another release, add --experiment KEY.\n")
    for release, readout in with_readouts[-_RELEASES_IN_FULL:]:
        print_safely(f"{release.experiment_key}  {words.describe_release(release)}")
        print_table(_steps_table(release.steps))
        _print_figures(readout)
        print_result("")


def wait(
    flag: FlagArgument,
    *,
    to: Annotated[Milestone, typer.Option("--to", "--for", help="The step to wait for.")] = "expand",
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="How long to wait; 0s looks once.")] = "30m",
    experiment: Annotated[
        str | None, typer.Option(metavar="KEY", help="The release. Default: that of the flag file in EVIDENCE_FLAGS.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Wait until the traffic shows a step of one release.

    Exits 0 if the step is reached, 5 if the release was stopped, 6 if it needs a person, and 7 at the timeout.
    """
    deadline = monotonic() + parse_duration_option("--timeout", timeout, may_be_zero=True) / 1e6
    answer = _await_answer(open_desk(flag), experiment or _local_plan(flag), to, deadline)
    print_result(msgspec.json.encode(answer._asdict()).decode() if as_json else safe_text(answer.detail))
    raise typer.Exit(_EXIT_CODES[answer.status])


def _local_plan(flag_key: str) -> PlannedFlag:
    local = local_file(flag_key)
    if local is None or local.plan is None:
        raise SettingsError(f"EVIDENCE_FLAGS has no release plan of {flag_key}; name the release with --experiment KEY")
    return PlannedFlag(local)


def _await_answer(desk: ReleaseDesk, expected: PlannedFlag | str, goal: Milestone, deadline: float) -> WaitAnswer:
    """Read the log every few seconds, and the readout less often, until they give an answer or the time is over."""
    answer = WaitAnswer("not_yet", "The workers have no release plan of this flag yet.")
    readout_due_at = 0.0
    while True:
        planned = desk.find()
        if planned and (settled := answer_from_log(planned, expected, goal)):
            answer = settled
        elif planned and (began := monotonic()) >= readout_due_at:
            readout = recent_readout(load(), desk.flag_key, session.now(), may_be_outdated=True)
            if desk.find() != planned:
                continue
            answer = answer_from_readout(readout)
            readout_due_at = began + _READOUT_PAUSE_FACTOR * (monotonic() - began)
        if answer.status != "not_yet" or monotonic() >= deadline:
            return answer
        sleep(_POLL_S)


def _print_overview(overview: evidence_words.ReleaseOverview) -> None:
    """Print a line for each release. In a narrow terminal, the intervals get a second line."""
    table = _overview_table(overview, separator=" ")
    console = Console()
    if console.is_terminal and console.measure(table).maximum >= console.width:
        table = _overview_table(overview, separator="\n")
    print_table(table)


def _overview_table(overview: evidence_words.ReleaseOverview, separator: str) -> Table:
    table = Table(box=None, pad_edge=False)
    for title in (*evidence_words.OVERVIEW_COLUMNS, *overview.metrics):
        table.add_column(Text(safe_text(title.lower())), overflow="fold")
    for line in overview.lines:
        cells = [str(line.release.experiment_key), line.date, line.candidate, line.release.result]
        intervals = [f"{separator}({safe_text(metric.interval)})" if metric.interval else "" for metric in line.changes]
        figures = [safe_text(metric.change) + text for metric, text in zip(line.changes, intervals, strict=True)]
        if overview.metrics and not figures:
            figures = [evidence_words.NO_FIGURES]
        table.add_row(*map(Text, (*map(safe_text, cells), *figures)))
    return table


def _print_figures(readout: FullReadout | None) -> None:
    if readout is None:
        print_result(evidence_words.NO_READOUT)
        return

    print_result(evidence_words.describe_source(readout))
    table = Table(*evidence_words.COLUMNS, box=None, pad_edge=False)
    for row in readout.metrics:
        table.add_row(*(Text(safe_text(cell)) for cell in evidence_words.metric_cells(readout, row)))
    print_table(table)


def _steps_table(steps: Sequence[Step]) -> Table:
    table = Table(*words.STEP_COLUMNS, box=None, pad_edge=False)
    for position, step in enumerate(steps, 1):
        table.add_row(*(Text(safe_text(cell)) for cell in words.step_cells(step, position)))
    return table
