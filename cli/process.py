"""Settings of the whole process: what makes it start, run and end with less CPU time."""

import atexit
import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

_TRIM_THRESHOLD: Final = -1, 2**31 - 1  # bytes free at the top of the heap before they are returned: never
_MMAP_THRESHOLD: Final = -3, 32 * 2**20  # the largest that glibc accepts: smaller buffers come from the heap


class _WithoutPandas:
    """Hides pandas: pyarrow imports it, where it is installed, only to recognise its types, which takes 0.2 s."""

    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError(name)


def start_faster() -> None:
    """Save 0.4 s of CPU time on imports; call it before importing anything large."""
    sys.meta_path.insert(0, _WithoutPandas)
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # nothing here multiplies matrices; its threads cost 0.2 s


@contextmanager
def leaving() -> Iterator[None]:
    """Exit at the end of the block without interpreter teardown; saves 0.1 s, and 0.3 s in a worker.

    The exit code is that of the block's SystemExit, which must be a number, or 0. Runs `atexit` functions and flushes
    the output, but does not wait for threads. Other exceptions pass, and so does an error of writing the output unless
    its reader has closed the pipe.
    """
    code = 0
    try:
        yield
    except SystemExit as end:
        code = int(end.code or 0)
    atexit._run_exitfuncs()  # noqa: SLF001 - there is no public way
    for stream in sys.stdout, sys.stderr:
        with suppress(BrokenPipeError):
            stream.flush()
    os._exit(code)


def hold_memory() -> None:
    """Keep freed memory in the process, and let Arrow use the same heap.

    Getting a page back from the system takes 1 to 8 µs, since it is filled with zeros. For buffers of a megabyte that
    are allocated with each fetch, that was half of all CPU time spent on decoding. Only glibc supports it; on other
    systems only Arrow's memory pool changes.
    """
    import pyarrow as pa  # noqa: PLC0415 - most commands do not need it

    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        for parameter, value in (_TRIM_THRESHOLD, _MMAP_THRESHOLD):
            mallopt(parameter, value)
    pa.set_memory_pool(pa.system_memory_pool())
