"""The program of a child process: calls the functions that its parent sends, and returns their results."""

import gc
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from contracts.errors import EvidenceError, ReadoutAborted, as_disk_full_error
from operations.libraries import trim_libraries

MODULE: Final = __spec__.name


class Reply(NamedTuple):
    """The result of a call, or its error."""

    value: Any = None
    error: EvidenceError | None = None
    traceback: str = ""
    """Only for an unforeseen error."""


def answer_calls(parent: Connection) -> None:
    """Answer calls until the parent closes the connection. Each reply comes with the CPU time so far, in seconds."""
    from sinks.allocator import releasing_memory, retain_freed_memory  # noqa: PLC0415 - loads Arrow

    retain_freed_memory()
    gc.set_threshold(50_000)  # as for commands: most objects belong to imported modules
    with suppress(EOFError, ConnectionError):
        while True:
            with releasing_memory():
                reply = call_for_reply(parent.recv())
                gc.collect()
            # Send a plain tuple: here the class is `__main__.Reply`, which the parent could not unpickle.
            parent.send((tuple(reply), time.process_time()))


def call_for_reply(function: Callable[[], object]) -> Reply:
    """Return a function's result, or whatever it raises as an EvidenceError that the parent can show."""
    try:
        return Reply(function())
    except EvidenceError as error:
        return Reply(error=error.with_traceback(None))  # its frames would keep the readout's memory
    except MemoryError:
        return Reply(error=ReadoutAborted("the readout ran out of memory; give the command more memory"))
    except Exception as error:  # noqa: BLE001 - the parent logs it
        if disk_full := as_disk_full_error(error):
            return Reply(error=disk_full)
        unforeseen = EvidenceError(f"an internal error occurred ({type(error).__name__}); see the log")
        return Reply(error=unforeseen, traceback=traceback.format_exc())


def _exit_with_parent(parent_id: int) -> None:
    """End this process, also during a call, once the parent was killed."""
    while os.getppid() == parent_id:
        time.sleep(1)
    os._exit(1)


if __name__ == "__main__":
    descriptor, parent_id = map(int, sys.argv[1:])
    threading.Thread(target=_exit_with_parent, args=(parent_id,), daemon=True).start()
    trim_libraries()
    answer_calls(Connection(descriptor))
