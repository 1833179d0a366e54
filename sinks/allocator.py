"""Memory allocation in processes that read many events."""

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pyarrow as pa

_LIBC: Final = ctypes.CDLL(None)

_TRIM_THRESHOLD: Final = -1, 2**31 - 1  # so high that free memory is never returned automatically
_MMAP_THRESHOLD: Final = -3, 32 * 2**20  # the largest that glibc accepts: smaller buffers come from the heap
_ARENA_MAX: Final = -8, 1  # one heap; by default, each thread has its own heap that stays at its peak size


def retain_freed_memory() -> None:
    """Keep freed memory in the process, and let all threads and Arrow use the same heap.

    Getting a page back from the system takes 1 to 8 µs, since it is filled with zeros. For buffers of a megabyte that
    are allocated with each fetch, that was half of all CPU time spent on decoding. Only glibc supports it; on other
    systems only Arrow's memory pool changes.
    """
    mallopt = getattr(_LIBC, "mallopt", None)
    if mallopt is not None:
        for parameter, value in (_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX):
            mallopt(parameter, value)
    pa.set_memory_pool(pa.system_memory_pool())


@contextmanager
def releasing_memory() -> Iterator[None]:
    """Return the free pages of the heap to the system, before and after work that needs buffers of other sizes.

    Reading leaves gaps that are too small for the arrays of a close, so the heap would grow to hold both.
    """
    malloc_trim = getattr(_LIBC, "malloc_trim", lambda _: None)
    malloc_trim(0)
    yield
    malloc_trim(0)
