"""Lets the parts of one refresh share their requests to a bucket.

A readout asks for the lake's small directories in many places, and five readouts that are due together ask for the same
directories. Within `sharing_reads`, a bucket lists each directory once, and downloads a listed file only if its version
is new to the process and its children. So the requests grow neither with the readers nor with the files of past
releases.

Use it only for work that reads: a write does not change the shared listings. The conductor and the rollbacks do not
use it.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final
from uuid import uuid4


@dataclass(frozen=True, slots=True)
class SharedReads:
    """Names one refresh. Its answers are in the file cache, so a child process can join it."""

    id: str = field(default_factory=lambda: uuid4().hex)
    began_at: float = field(default_factory=time.monotonic)

    def or_new(self, max_age_s: float) -> SharedReads:
        """Return this refresh if it is recent enough for further work to join it, and else a new refresh."""
        return self if time.monotonic() - self.began_at < max_age_s else SharedReads()

    def run[T](self, work: Callable[[], T]) -> T:
        with sharing_reads(self):
            return work()


@dataclass(slots=True)
class ReadScope:
    """One block of `sharing_reads`."""

    reads: SharedReads | None
    """None once the listings are known to be outdated."""
    versions: dict[str, str] = field(default_factory=dict)
    """The version of each file that the block has seen in a listing, by URL."""


_scope: Final = ContextVar[ReadScope | None]("scope", default=None)


@contextmanager
def sharing_reads(reads: SharedReads) -> Iterator[None]:
    """Share the reads of this thread, and of its calls of `parallel_map`, with all other work of a refresh."""
    token = _scope.set(ReadScope(reads))
    try:
        yield
    finally:
        _scope.reset(token)


def current_scope() -> ReadScope:
    """Return the block that this thread is in. Outside of a block, the result has no `reads`."""
    return _scope.get() or ReadScope(None)


def stop_sharing() -> None:
    """Send all further reads of the block to the bucket. Call it before a retry that needs a newer listing."""
    current_scope().reads = None
