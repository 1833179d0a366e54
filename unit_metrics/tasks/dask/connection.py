"""A connection to a Dask scheduler that never waits forever, as Dask does for a silent scheduler or missing workers."""

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, Self
from weakref import WeakSet

import dask
from dask.task_spec import Task
from dask.utils import parse_timedelta
from distributed import Client, Future, Security
from distributed.client import ClosedClientError

from contracts.errors import ClusterUnavailable, SettingsError
from unit_metrics.tasks.supervision import report_progress

CONNECT_TIMEOUT_S: Final = 10.0

CHECK_INTERVAL_S: Final = 1.0
"""How often to check the cluster while waiting for a task."""

_CLIENT_LOGGERS: Final = ("distributed.client", "distributed.batched", "distributed.core", "distributed.utils")

_TLS_FIX: Final = "check Dask's TLS settings; see docs/large-flags.md"


class WorkerLost(Exception):
    """A worker cannot run the tasks that were pinned to it."""


class SchedulerConnection:
    """A Dask client that is not the process's default client. Use it in one event loop, and close it after use.

    Methods raise ClusterUnavailable once the scheduler is lost.
    """

    def __init__(self, address: str, client: Client) -> None:
        self._address = address
        self._client = client
        self._unfinished = WeakSet[Future]()
        self._thread = threading.get_ident()
        for name in _CLIENT_LOGGERS:
            logging.getLogger(name).addFilter(self._is_of_other_client)
        self._patience_s = parse_timedelta(dask.config.get("distributed.comm.timeouts.connect"))

    @classmethod
    async def open(cls, address: str) -> Self:
        """Connect with Dask's own configuration. Raises ClusterUnavailable or SettingsError."""
        client = Client(
            address, security=_load_security(address), name="evidence", set_as_default=False, asynchronous=True
        )
        connection = cls(address, client)
        try:
            await asyncio.wait_for(client, CONNECT_TIMEOUT_S)
        except OSError as error:
            await connection.close()
            raise ClusterUnavailable(_explain_no_answer(address)) from error
        return connection

    async def close(self) -> None:
        """Disconnect. The scheduler then cancels our tasks, and releases their results."""
        with suppress(OSError):
            await self._client.close(CONNECT_TIMEOUT_S)
        for name in _CLIENT_LOGGERS:
            logging.getLogger(name).removeFilter(self._is_of_other_client)

    async def submit(self, tasks: Sequence[Task], workers: Sequence[str | None], *, may_move: bool) -> list[Future]:
        """Start each task on its worker, or on any worker if that is None. With `may_move`, an idle worker may take it.

        Few tasks go before many, so a smaller flag waits only for the running tasks of a larger flag.
        """
        self._check_connected()
        futures: dict[object, Future] = {}
        for worker in dict.fromkeys(workers):
            graph = {task.key: task for task, placed_on in zip(tasks, workers, strict=True) if placed_on == worker}
            placement = {"workers": worker, "allow_other_workers": may_move} if worker else {}
            started = self._client.get(graph, [*graph], priority=-len(tasks), sync=False, **placement)
            futures |= zip(graph, started, strict=True)
        self._unfinished.update(futures.values())
        return [futures[task.key] for task in tasks]

    async def find_holders(self, futures: Iterable[Future]) -> Mapping[object, str]:
        """Return by key the worker that has each task's result. Results that are being computed again are left out."""
        holders = await self._ask("who_has", keys=[future.key for future in futures])
        return {key: min(workers) for key, workers in holders.items() if workers}

    async def finish(self, future: Future) -> None:
        """Wait for a task, without fetching its result. Raises the task's error."""
        if error := await self._watch(future.exception()):
            raise error
        if future.cancelled():
            raise self._lost()

    async def fetch_first(self, futures: Sequence[Future], pinned_to: Collection[str]) -> list[Any]:
        """Wait for the first task. Return its result, and the results of the finished tasks directly after it.

        Raises the error of a task, or WorkerLost if one of the workers `pinned_to` is lost.
        """
        await self._watch(futures[0].exception(), pinned_to)
        finished = [futures[0], *takewhile(Future.done, futures[1:])]
        return list(await self._watch(self._client.gather(finished), pinned_to))

    async def _watch[Result](self, request: Awaitable[Result], pinned_to: Collection[str] = ()) -> Result:
        """Return the result of a request that needs workers. Meanwhile, check that the cluster has some."""
        pending = asyncio.ensure_future(request)
        last_worker_seen = time.monotonic()
        try:
            while not (await asyncio.wait([pending], timeout=CHECK_INTERVAL_S))[0]:
                self._note_progress()
                workers = await self.usable_workers()
                if not workers.issuperset(pinned_to):
                    raise WorkerLost
                if workers:
                    last_worker_seen = time.monotonic()
                elif time.monotonic() - last_worker_seen > self._patience_s:
                    raise ClusterUnavailable(
                        f"the Dask scheduler {self._address} has had no worker with free memory for "
                        f"{self._patience_s:g} s; start a worker: dask worker {self._address}"
                    )
            report_progress()
            return pending.result()
        except CancelledError, ClosedClientError:
            raise self._lost() from None
        finally:
            pending.cancel()

    def _note_progress(self) -> None:
        """Report progress if any task has finished, even if the awaited task has not."""
        if finished := [future for future in self._unfinished if future.done()]:
            self._unfinished.difference_update(finished)
            report_progress()

    async def usable_workers(self) -> set[str]:
        """Return the addresses of all workers, except those that are paused for lack of memory and run nothing."""
        cluster = await self._ask("identity", n_workers=-1)
        return {
            address
            for address, worker in cluster["workers"].items()
            if worker["status"] == "running" or worker["metrics"].get("task_counts", {}).get("executing")
        }

    async def _ask(self, handler: str, **arguments: object) -> Any:  # noqa: ANN401 - whatever the scheduler answers
        self._check_connected()
        try:
            return await asyncio.wait_for(getattr(self._client.scheduler, handler)(**arguments), self._patience_s)
        except OSError:
            raise self._lost() from None

    def _is_of_other_client(self, record: logging.LogRecord) -> bool:
        """Filter out the tracebacks that Dask logs for a lost connection, which we report in one line."""
        return record.thread != self._thread

    def _check_connected(self) -> None:
        if self._client.status != "running":
            raise self._lost()

    def _lost(self) -> ClusterUnavailable:
        return ClusterUnavailable(
            f"lost the connection to the Dask scheduler {self._address}; check that it runs, and try again"
        )


def _load_security(address: str) -> Security:
    """Return Dask's TLS settings. Raises SettingsError if they do not fit the address, or name unusable files."""
    try:
        security = Security()
        has_tls = security.get_connection_args("client")["ssl_context"] is not None
    except (OSError, ValueError) as error:
        raise SettingsError(f"cannot load Dask's TLS files ({error}); {_TLS_FIX}") from None

    if address.startswith("tls://") and not has_tls:
        raise SettingsError(f"{address} needs a certificate authority and a client certificate; {_TLS_FIX}")
    if not address.startswith("tls://") and security.require_encryption:
        raise SettingsError(f"Dask is set to require encryption, but {address} has none; use a tls:// address")
    return security


def _explain_no_answer(address: str) -> str:
    if address.startswith("tls://"):  # Dask retries a failed handshake like a refused connection
        return f"no Dask scheduler answers at {address}, or the TLS handshake fails; start it, or {_TLS_FIX}"
    return f"no Dask scheduler answers at {address}; start it, or unset EVIDENCE_DASK_SCHEDULER to use this machine"
