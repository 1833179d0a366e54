"""Code that all commands share: exit codes, one-line errors, progress bars, and safe terminal output.

Results go to stdout, everything else to stderr.
"""

import getpass
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from io import TextIOWrapper
from pathlib import Path
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Annotated, Final

import typer
from typer._click.exceptions import NoArgsIsHelpError, UsageError  # typer has no public names for them

from contracts.durations import Duration
from contracts.errors import (
    ContractError,
    EvidenceError,
    KafkaUnavailable,
    RegistryUnavailable,
    SettingsError,
    StorageUnavailable,
    as_disk_full_error,
)
from contracts.text.one_line import safe_text

if TYPE_CHECKING:
    from rich.console import RenderableType


JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]

_MAX_LINE_WIDTH: Final = 10_000  # characters of a line that goes to a file or a pipe

_PRINT_LOCK: Final = threading.Lock()


class ExitCode(IntEnum):
    """The exit codes of all commands."""

    FINE = 0
    WRONG = 1
    USAGE = 2
    UNREACHABLE = 3
    PARTLY = 4


def print_result(text: str) -> None:
    """Print a result."""
    print(text)  # noqa: T201 - the result


def print_safely(line: str) -> None:
    """Print a line that has untrusted text."""
    print_result(safe_text(line))


def warn(line: str) -> None:
    """Print a problem or a note on stderr. It may have untrusted text: DuckDB's errors quote values of records."""
    typer.echo(f"evidence: {safe_text(line)}", err=True)


def output_width() -> int:
    """Return the columns for a report that wraps its text: those of the terminal, or 120 for a file or a pipe."""
    return get_terminal_size().columns if sys.stdout.isatty() else 120


def stop_on_signals(stop: threading.Event, *more: signal.Signals) -> None:
    """Set `stop` on Ctrl-C, SIGTERM or any further signal, instead of ending the process."""
    for number in (signal.SIGINT, signal.SIGTERM, *more):
        signal.signal(number, lambda *_: stop.set())


def print_live(line: str) -> None:
    """Print a line of a command that keeps running, at once. Any thread may call it."""
    with _PRINT_LOCK:
        print_result(line)
        sys.stdout.flush()


def parse_duration_option(option: str, text: str, *, may_be_zero: bool = False) -> Duration:
    """Return the duration. Raises a SettingsError that names the option."""
    from contracts.durations import parse_duration  # noqa: PLC0415 - loads pydantic

    try:
        duration = parse_duration(text)
    except ValueError as error:
        raise SettingsError(f"{option}: {error}") from None
    if not duration and not may_be_zero:
        raise SettingsError(f"{option} must be longer than 0s")
    return duration


def confirm(question: str, alternative: str) -> None:
    """Ask on stderr, and raise SettingsError unless the answer is yes."""
    sys.stdout.flush()
    typer.echo(f"\n{question} [y/N] ", nl=not sys.stdin.isatty(), err=True)
    if sys.stdin.readline().strip().lower() not in {"y", "yes"}:
        raise SettingsError(f"not confirmed, so nothing was changed; answer y, or {alternative}")


def write_output_file(file: Path, text: str) -> None:
    """Write a result to a file that an option names. Raises SettingsError if that is not possible."""
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"cannot write {file}: {error.strerror}; name another file") from None


def print_table(table: RenderableType) -> None:
    """Print a table; if stdout is not a terminal, its lines are as long as they need to be."""
    from rich.console import Console  # noqa: PLC0415 - takes 40 ms

    if sys.stdout.isatty():
        Console(highlight=False).print(table)
        return
    console = Console(width=_MAX_LINE_WIDTH, highlight=False)
    with console.capture() as captured:
        console.print(table)
    print_result("\n".join(line.rstrip() for line in captured.get().splitlines()))


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn an error into one line on stderr and exit with its code."""
    try:
        yield
    except NoArgsIsHelpError as missing:
        missing.show()
        sys.exit(ExitCode.USAGE)
    except UsageError as error:
        command = error.ctx.command_path if error.ctx else "evidence"
        _fail(f"{error.format_message().rstrip('.')}; see: {command} --help", ExitCode.USAGE)
    except (SettingsError, ContractError) as error:
        _fail(error, ExitCode.USAGE)
    except (KafkaUnavailable, RegistryUnavailable, StorageUnavailable) as error:
        _fail(error, ExitCode.UNREACHABLE)
    except EvidenceError as error:
        _fail(error, ExitCode.WRONG)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes stdout once more at exit
        sys.exit(ExitCode.FINE)  # the next program has closed the pipe, as in `evidence query … | head`
    except Exception as error:
        if space_error := as_disk_full_error(error):
            _fail(space_error, ExitCode.UNREACHABLE)
        raise


@contextmanager
def progress_bar(label: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a function that takes the completed and total counts. Shows a bar only if stderr is a terminal."""
    if not sys.stderr.isatty():
        yield lambda _done, _all: None
        return
    from rich.console import Console  # noqa: PLC0415 - takes 40 ms of the 230 that a command needs to start
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn  # noqa: PLC0415

    columns = (TextColumn("{task.completed:,.0f} of {task.total:,.0f} " + label), BarColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("", total=0, visible=False)
        yield lambda done, total: progress.update(task, completed=done, total=total, visible=total > 0)


def use_utf8() -> None:
    """Print UTF-8 in any locale."""
    for stream in sys.stdout, sys.stderr:
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")


def check_arguments() -> None:
    """Raise SettingsError for an argument with bytes that the locale cannot read. It might name another unit."""
    try:
        " ".join(sys.argv[1:]).encode()
    except UnicodeEncodeError:
        raise SettingsError("an argument is not valid text; write it in UTF-8, and set LC_ALL=C.UTF-8") from None


def _fail(error: EvidenceError | str, code: ExitCode) -> None:
    warn(str(error))
    sys.exit(code)


def user_name() -> str:
    """Return the name under which the lake records a person's approvals and acknowledgements."""
    try:
        return getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        return "unknown"
