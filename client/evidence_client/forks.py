"""Makes objects safe across forks.

A child process inherits only the thread that forked. Any lock that another thread held stays locked in the child.
"""

import os
from typing import Protocol
from weakref import WeakSet


class ResetsAfterFork(Protocol):
    """An object whose locks or threads must be reset in a forked child."""

    def after_fork(self) -> None:
        """Reset the object; called in the child before anything else."""


class DelaysFork(Protocol):
    """An object whose startup takes locks that a forked child cannot reset."""

    def before_fork(self) -> None:
        """Wait until the object's startup has finished, if it has begun. Called in the parent."""


reset_after_fork: WeakSet[ResetsAfterFork] = WeakSet()
"""Each object in it is reset in every child that this process forks."""
awaited_before_fork: WeakSet[DelaysFork] = WeakSet()
"""Every fork of this process waits until each object in it has finished starting up."""


def _before_fork() -> None:
    for starting in list(awaited_before_fork):
        starting.before_fork()


def _after_fork() -> None:
    for forked in list(reset_after_fork):
        forked.after_fork()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
