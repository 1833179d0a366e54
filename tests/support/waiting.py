"""Waits until a condition is true, with a deadline instead of a fixed sleep."""

import time
from collections.abc import Callable
from typing import Final

PAUSE_S: Final = 0.05
LONGEST_PAUSE_S: Final = 1.0


def until[T](predicate: Callable[[], T], deadline: float = 60.0, what: str = "") -> T:
    """Call `predicate` for up to `deadline` seconds until it returns a truthy value, and return that.

    Raises AssertionError after the deadline; `what` describes the condition in its message.
    """
    end = time.monotonic() + deadline
    while True:
        began = time.monotonic()
        value = predicate()
        if value:
            return value
        if time.monotonic() >= end:
            raise AssertionError(f"not within {deadline:g} s: {what or getattr(predicate, '__name__', predicate)}")

        # A predicate that queries a lake or starts a command would otherwise take a core from what it waits for.
        cost = time.monotonic() - began
        time.sleep(min(max(PAUSE_S, 2 * cost), LONGEST_PAUSE_S))
