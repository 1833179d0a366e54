"""Shows a command's progress on a terminal, if the command takes more than two seconds."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Timer
from typing import Final

_DELAY_S: Final = 2.0


@contextmanager
def delayed_progress(after: float = _DELAY_S, hint: str = "") -> Iterator[Callable[[str, float | None], None]]:
    """Yield a function that takes the current step and the share of it that is done, if that is known.

    The line appears on stderr after some seconds, and is erased at the end. It ends with the `hint`.
    """
    if not sys.stderr.isatty():
        yield lambda _step, _share: None
        return

    from rich import progress  # noqa: PLC0415 - only for terminals
    from rich.console import Console  # noqa: PLC0415

    step_name = progress.TextColumn("{task.description}", markup=False)  # it may name a user's rule
    columns = progress.SpinnerColumn(), step_name, progress.BarColumn(), progress.TaskProgressColumn()
    ending = progress.TextColumn("{task.fields[hint]}", style="dim", markup=False)
    line = progress.Progress(*columns, ending, console=Console(stderr=True), transient=True, refresh_per_second=4)
    line.add_task("Opening the lake", total=None, hint=hint)

    def show(step: str, share: float | None) -> None:
        [task] = line.tasks
        task.total = None if share is None else 1  # `update` cannot reset the total to None
        line.update(task.id, description=step, completed=share or 0)

    timer = Timer(after, line.start)
    timer.start()
    try:
        yield show
    finally:
        timer.cancel()
        timer.join()
        if line.live.is_started:
            line.stop()
