"""Where tasks run: the interface of an engine, and the default engine, which uses threads of this process."""

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from typing import Any, Final, Protocol, Self

from unit_metrics.tasks.limits import usable_memory

_MEMORY_PER_THREAD: Final = 500_000_000
_MAX_THREADS: Final = 4
_MAX_TASKS_AHEAD: Final = 2 * _MAX_THREADS - 1  # besides the task whose result is awaited


class Closable(Protocol):
    """A result that holds a resource, such as a temporary file."""

    def close(self) -> None: ...


class Engine(Protocol):
    """Runs a function on several inputs at the same time. The function, its inputs and its results must be picklable.

    An engine may run a task twice, as when a machine fails. Both methods raise the error of the first task that fails.
    """

    def run[Result](self, function: Callable[[Any], Result], inputs: Sequence[object]) -> Iterator[Result]:
        """Yield the result for each input, in the order of the inputs."""

    def keep(self, function: Callable[[Any], Closable], inputs: Sequence[object]) -> Iterator[object]:
        """Like `run`, but leave each result where it was computed, until the engine is closed.

        Yields a handle for each finished task. Pass a handle to `run` as an input, and the function gets the result.
        """


OpenEngine = Callable[[], AbstractContextManager[Engine]]
"""Opens an engine for one read of the lake."""


class LocalEngine:
    """Runs tasks in threads, which work in parallel because DuckDB and NumPy release the GIL."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(count_threads(), thread_name_prefix="readout")
        self._kept = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._pool.shutdown(wait=error_type is None, cancel_futures=True)  # Ctrl-C must not wait for running tasks
        self._kept.close()

    def run[Result](self, function: Callable[[Any], Result], inputs: Sequence[object]) -> Iterator[Result]:
        if len(inputs) == 1:
            yield function(inputs[0])
        else:  # without a buffer size, results would pile up behind one slow task
            yield from self._pool.map(function, inputs, buffersize=_MAX_TASKS_AHEAD)

    def keep(self, function: Callable[[Any], Closable], inputs: Sequence[object]) -> Iterator[object]:
        for result in self.run(function, inputs):
            self._kept.callback(result.close)
            yield result


def count_threads() -> int:
    """Return how many tasks run at a time: one per core, as far as memory allows."""
    fitting = max(usable_memory() // _MEMORY_PER_THREAD, 1)
    return min(os.process_cpu_count() or 1, fitting, _MAX_THREADS)
