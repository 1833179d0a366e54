"""The result of a command that ran in the test's own process."""

from collections.abc import Callable
from typing import NamedTuple


class Ended(NamedTuple):
    """A command that has ended."""

    code: int
    out: str
    err: str


Run = Callable[..., Ended]


def complaint(ended: Ended) -> str:
    """Return the one line on stderr; nothing is on stdout."""
    assert ended.out == ""
    [line] = ended.err.splitlines()
    assert line.startswith("evidence: ")
    return line
