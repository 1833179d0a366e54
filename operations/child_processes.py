"""Child processes that never outlive their parent, even if the parent is killed."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any


@contextmanager
def child_process(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[Any]]:  # noqa: ANN401
    """Start a program with the options of `Popen`, and kill it when the block or this process ends."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, **options) as process:  # noqa: S603 - our own commands
        try:
            with _watchdog(process.pid):
                yield process
        finally:
            process.kill()


@contextmanager
def _watchdog(process_id: int) -> Iterator[None]:
    """Run a shell that kills a process if this process dies during the block, which closes the shell's input.

    The shell has its own session, so that a signal to the whole process group does not end it first.
    """
    command = ["/bin/sh", "-c", f"read line; kill -KILL {process_id} 2> /dev/null"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as shell:  # noqa: S603
        try:
            yield
        finally:
            shell.kill()
