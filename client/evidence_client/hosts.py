"""Adapts to the servers that host the client, if the service has imported them.

Two servers end a process without running its exit handlers: Celery's prefork pool calls `os._exit`, and uvicorn raises
SIGTERM again after a graceful shutdown. Celery has a signal for that moment. uvicorn has none, so `Server.shutdown` is
wrapped.
"""

import functools
import logging
import sys
from collections.abc import Callable
from typing import Any, Final, Protocol
from weakref import WeakSet

from evidence_client.imports import ImportWatch


class SendsAtShutdown(Protocol):
    """An object with events that would be lost with the process."""

    def on_shutdown(self) -> None:
        """Send the events, or report their loss. The process may continue, as after a server in a test."""


_senders: WeakSet[SendsAtShutdown] = WeakSet()


def notify_of_shutdown(sender: SendsAtShutdown) -> None:
    """Call the sender when one of the servers that are imported by now shuts down."""
    _senders.add(sender)
    _servers.check()


def warn_of_termination() -> None:
    """Say how a daemonic child of `multiprocessing`, such as a pool's, keeps its events.

    A handler for SIGTERM could send them. But it would keep a child alive that is stuck in C code with the GIL.
    """
    processes = sys.modules.get("multiprocessing.process")
    if processes and processes.current_process().daemon:
        logging.getLogger("evidence_client").warning(
            "queued events are lost if this process is terminated, as when `with Pool():` ends; "
            "call pool.close() and pool.join() before that, or evidence.flush() at the end of each task"
        )


def call_blocking[Result](function: Callable[[], Result]) -> Result:
    """Call a function that waits in C code. Under gevent it gets a real thread, so that other greenlets continue."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return function()
    result: Result = sys.modules["gevent"].get_hub().threadpool.apply(function)
    return result


def _notify_senders(**_: object) -> None:
    for sender in list(_senders):
        sender.on_shutdown()


async def _notify_senders_in_thread() -> None:
    """Let the event loop run meanwhile, so that the requests that uvicorn has cancelled can end their runs.

    The thread is not from the loop's default pool, which the service may have closed or filled.
    """
    import asyncio  # noqa: PLC0415 - slow to import, and other hosts do not need it

    try:
        from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415 - even the import fails during an exit

        pool = ThreadPoolExecutor(1)
        sending = pool.submit(_notify_senders)
    except RuntimeError:  # the interpreter is exiting, or has no thread left
        _notify_senders()
    else:
        pool.shutdown(wait=False)
        await asyncio.wrap_future(sending)


def _watch_celery(signals: Any) -> None:  # noqa: ANN401 - the module
    signals.worker_process_shutdown.connect(_notify_senders)


def _watch_uvicorn(server: Any) -> None:  # noqa: ANN401 - the module
    shutdown = server.Server.shutdown

    @functools.wraps(shutdown)
    async def shut_down_and_send(*args: object, **kwargs: object) -> None:
        try:
            await shutdown(*args, **kwargs)
        finally:
            await _notify_senders_in_thread()

    server.Server.shutdown = shut_down_and_send


_servers: Final = ImportWatch({"celery.signals": _watch_celery, "uvicorn.server": _watch_uvicorn})
