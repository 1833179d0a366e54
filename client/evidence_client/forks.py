"""Prepares objects for forks: in the child no other thread runs, and a lock that one held stays locked."""

import os
from typing import Protocol
from weakref import WeakSet


class Forked(Protocol):
    """Something with locks or threads."""

    def after_fork(self) -> None:
        """Reset the object; called in the child before anything else."""


class Starting(Protocol):
    """Something whose start takes locks that a child cannot reset."""

    def before_fork(self) -> None:
        """Wait until a start that is under way has ended; called in the parent."""


_living: "WeakSet[Forked]" = WeakSet()
_awaited: "WeakSet[Starting]" = WeakSet()


def renew_in_children(forked: Forked) -> None:
    """Reset the object in every child that this process forks."""
    _living.add(forked)


def await_before_forks(starting: Starting) -> None:
    """Make every fork of this process wait for the object's start."""
    _awaited.add(starting)


def _await() -> None:
    for starting in list(_awaited):
        starting.before_fork()


def _renew() -> None:
    for forked in list(_living):
        forked.after_fork()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(before=_await, after_in_child=_renew)
