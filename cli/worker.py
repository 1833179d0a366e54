"""`evidence worker`: runs one worker."""

import asyncio
from typing import Annotated

import typer

from cli.console import progress_bar
from contracts.errors import SettingsError
from pipeline.worker import Worker
from runtime.logs import configure
from runtime.settings import load
from sinks.allocator import retain_freed_memory


def worker(
    stop_at_end: Annotated[
        bool, typer.Option("--stop-at-end", help="Read up to the end offsets found at the start, then exit.")
    ] = False,
    close_windows: Annotated[
        bool, typer.Option("--close-windows", help="At the end, treat the input as complete and close all windows.")
    ] = False,
    trust_clock: Annotated[
        bool, typer.Option("--trust-clock", help="Confirm the time once, so that overdue rows expire after a pause.")
    ] = False,
) -> None:
    """Read the topics and write the lake, until SIGTERM or the end of input."""
    if close_windows and not stop_at_end:
        raise SettingsError(
            "--close-windows needs --stop-at-end, because windows can be closed early only when the input has ended"
        )
    settings = load()
    configure(settings)
    retain_freed_memory()
    with progress_bar("offsets") as progress:
        instance = Worker(
            settings, stop_at_end=stop_at_end, close_windows=close_windows, trust_clock=trust_clock, progress=progress
        )
        asyncio.run(instance.run())
