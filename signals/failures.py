"""Keeps a failure from stopping other work, and logs it without flooding the log."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import msgspec

from contracts.errors import EvidenceError
from contracts.text.one_line import shorten
from contracts.wire.limits import MAX_MESSAGE_LENGTH
from sinks.storage import Storage

log = logging.getLogger(__name__)


_LOG_EVERY: Final = 60
"""A lasting failure is logged once in this many attempts: every 20 minutes for a window rule."""


class _Failure(NamedTuple):
    problem: str
    attempts: int
    error_type: type[Exception]


class Failures:
    """The tasks whose last attempt has failed. A task is named by a phrase that can follow "cannot"."""

    def __init__(self) -> None:
        self._failures: dict[str, _Failure] = {}

    @contextmanager
    def attempt(self, task: str) -> Iterator[None]:
        """Run the block, and keep its error instead of raising it. A block that succeeds clears the task's error."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - logged by `_add`
            if not _is_from_exit(error):
                self._add(task, error)
        else:
            if self._failures.pop(task, None):
                log.info("can %s again", task)

    def problem(self, task: str) -> str:
        """Return the cause and the fix of a task's last failure, in one line; empty if its last attempt succeeded."""
        failure = self._failures.get(task)
        return failure.problem if failure else ""

    def _add(self, task: str, error: Exception) -> None:
        is_bug = not isinstance(error, EvidenceError | OSError)
        cause = " ".join(str(error).split())
        if not isinstance(error, EvidenceError):
            fix = "report this bug with the log" if is_bug else "if this lasts, run: evidence verify"
            cause = f"{type(error).__name__}: {shorten(cause, MAX_MESSAGE_LENGTH)}; {fix}"
        problem = f"cannot {task}: {cause}"

        earlier = self._failures.get(task)
        attempts = earlier.attempts if earlier and earlier.error_type is type(error) else 0
        self._failures[task] = _Failure(problem, attempts + 1, type(error))
        if attempts % _LOG_EVERY == 0:
            log.log(logging.ERROR if is_bug else logging.WARNING, "%s", problem, exc_info=error if is_bug else None)


def read_state[State](storage: Storage, name: str, kind: type[State], consequence: str) -> State | None:
    """Return what a JSON file has; None if it is missing or damaged. Damage is logged with its consequence."""
    try:
        return msgspec.json.decode(storage.read(name), type=kind)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError:
        log.warning("%s is damaged, so %s", name, consequence)
        return None


def _is_from_exit(error: Exception) -> bool:
    """Return whether Python has refused a background task new threads, because the process is exiting."""
    return isinstance(error, RuntimeError) and "interpreter shutdown" in str(error)
