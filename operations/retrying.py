"""Keeps the background work of a long-running command going after errors."""

import threading
from collections.abc import Callable

from signals.failures import Failures


def repeat_in_background(task: str, work: Callable[[], None], pause_s: float, stop: threading.Event) -> None:
    """Call `work` in a new thread until `stop` is set, with a pause after each call. Errors are logged."""

    def repeat() -> None:
        failures = Failures()
        while not stop.is_set():
            with failures.attempt(task):
                work()
            stop.wait(pause_s)

    threading.Thread(target=repeat, name=task, daemon=True).start()
