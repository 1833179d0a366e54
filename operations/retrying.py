"""Keeps the background work of a long-running command going after errors."""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from contracts.errors import EvidenceError

log = logging.getLogger(__name__)


class ErrorLog:
    """Catches the errors of work that will be tried again. An error is logged once, until that work succeeds."""

    def __init__(self) -> None:
        self._last_errors: dict[str, str] = {}

    @contextmanager
    def catching(self, subject: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self._last_errors.get(subject) != str(error):
                is_unforeseen = not isinstance(error, EvidenceError | OSError)
                log.warning("retrying %s: %s", subject, error, exc_info=is_unforeseen)
            self._last_errors[subject] = str(error)
        else:
            self._last_errors.pop(subject, None)


def repeat_in_background(subject: str, work: Callable[[], None], pause_s: float, stop: threading.Event) -> None:
    """Call `work` in a new thread until `stop` is set, with a pause after each call."""

    def repeat() -> None:
        errors = ErrorLog()
        while not stop.is_set():
            with errors.catching(subject):
                work()
            stop.wait(pause_s)

    threading.Thread(target=repeat, name=subject, daemon=True).start()
