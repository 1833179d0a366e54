"""The engine that runs tasks on the workers of a Dask scheduler."""

import operator
import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any, Self
from uuid import uuid4

from dask.task_spec import Task, TaskRef
from distributed import Future, KilledWorker

from contracts.errors import OutOfMemory, SettingsError
from sinks.event_loop import EventLoopThread
from unit_metrics.tasks.dask.connection import SchedulerConnection, WorkerLost
from unit_metrics.tasks.dask.on_worker import VERSION, install_fix, pickle_result, run_task
from unit_metrics.tasks.engine import Closable
from unit_metrics.tasks.reader import PartTask


class DaskEngine:
    """Runs the tasks of one read, through a connection of its own.

    A task whose input was kept is pinned to the worker that has this input. Otherwise an idle worker would take the
    task, and copy hundreds of megabytes for milliseconds of work. If that worker is lost, Dask recomputes the input.
    A task that reads the lake prefers the worker of its partition, whose cache has the files.

    Workers drop kept results when the connection ends. They do not call `close`, so a result must also free its
    resources when it is garbage collected.
    """

    def __init__(self, address: str) -> None:
        """Connect to a scheduler. Raises ClusterUnavailable or SettingsError."""
        self._kept: list[Future] = []
        with ExitStack() as resources:
            self._loop = resources.enter_context(closing(EventLoopThread()))
            self._scheduler = self._loop.run(SchedulerConnection.open(address))
            resources.callback(lambda: self._loop.run(self._scheduler.close()))
            self._resources = resources.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    def run[Result](self, function: Callable[[Any], Result], inputs: Sequence[object]) -> Iterator[Result]:
        finished = 0
        with _translated_errors():
            try:
                for result in self._run_on(self._find_holders(inputs), function, inputs):
                    finished += 1
                    yield result
            except WorkerLost:
                remaining = inputs[finished:]
                yield from self._run_on([None] * len(remaining), function, remaining)

    def keep(self, function: Callable[[Any], Closable], inputs: Sequence[object]) -> Iterator[object]:
        futures = self._submit(function, inputs, [None] * len(inputs))
        self._kept += futures
        with _translated_errors():
            for future in futures:
                self._loop.run(self._scheduler.finish(future))
                yield future

    def _submit(
        self, function: Callable[[Any], object], inputs: Sequence[object], pinned_to: Sequence[str | None]
    ) -> list[Future]:
        tasks = _make_tasks(function, inputs)
        parts = [task_input.part for task_input in inputs if isinstance(task_input, PartTask)]
        workers = sorted(self._loop.run(self._scheduler.usable_workers())) if parts else []
        if not workers:
            return self._loop.run(self._scheduler.submit(tasks, pinned_to, may_move=False))

        partitions = (min((manifest.partition for manifest in part.snapshot.manifests), default=0) for part in parts)
        preferred = [workers[partition % len(workers)] for partition in partitions]
        return self._loop.run(self._scheduler.submit(tasks, preferred, may_move=True))

    def _find_holders(self, inputs: Sequence[object]) -> list[str | None]:
        """Return for each input the address of the worker that keeps it, or None."""
        kept = [task_input for task_input in inputs if isinstance(task_input, Future)]
        holders = self._loop.run(self._scheduler.find_holders(kept)) if kept else {}
        return [holders.get(task_input.key) if isinstance(task_input, Future) else None for task_input in inputs]

    def _run_on[Result](
        self, workers: Sequence[str | None], function: Callable[[Any], Result], inputs: Sequence[object]
    ) -> Iterator[Result]:
        """Like `run`, with each task on its worker, or on any worker if that is None. Raises WorkerLost."""
        futures = self._submit(partial(pickle_result, function), inputs, workers)
        pinned_to = {*filter(None, workers)}
        while futures:
            # Summaries of kept results are small, but a task that reads the lake may return all its rows.
            wanted = futures if pinned_to else futures[:1]
            results = self._loop.run(self._scheduler.fetch_first(wanted, pinned_to))
            del futures[: len(results)]
            yield from map(pickle.loads, results)


def _make_tasks(function: Callable[[Any], object], inputs: Sequence[object]) -> list[Task]:
    """Return a task for each input, in which Dask sees only bytes and functions of the standard library.

    So the scheduler does not need this package. A worker without it fails the task, not its connection.
    """
    load_runner = Task(None, pickle.loads, pickle.dumps(partial(run_task, VERSION, pickle.dumps(function))))
    name = f"evidence-{uuid4().hex}"
    arguments = (TaskRef(item.key) if isinstance(item, Future) else pickle.dumps(item) for item in inputs)
    return [Task((name, number), operator.call, load_runner, argument) for number, argument in enumerate(arguments)]


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except KilledWorker as error:
        raise OutOfMemory(
            f"the same task has killed {error.allowed_failures + 1} Dask workers, the last at "
            f"{error.last_worker.address}; check their logs, and give each worker 2 GB of memory per thread"
        ) from None
    except ImportError as error:
        raise SettingsError(f"a Dask worker cannot import {error.name}; {install_fix(VERSION)}") from None
