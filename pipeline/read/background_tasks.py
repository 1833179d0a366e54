"""Detects that the consumer has stopped, which Faust and aiokafka do not always report.

Both run background tasks. If a task returned early, or held an error that nobody retrieves, the worker would keep its
partitions and read nothing.

This module uses private members, and tests/pipeline/read/test_background_tasks.py fails when an upgrade moves one:

- `mode.Service`: `_futures`, whose tasks have `__wrapped__`
- `faust.transport.drivers.aiokafka.Consumer._thread._consumer`, an `aiokafka.AIOKafkaConsumer`
- of that: `_client._sync_task`, `_fetcher._fetch_task`, `_coordinator._coordination_task` and
  `_coordinator._pending_exception`
"""

import asyncio
from collections.abc import Iterator
from typing import Any

import faust
from aiokafka.errors import GroupAuthorizationFailedError, InvalidSessionTimeoutError, TopicAuthorizationFailedError
from mode import Service

from contracts.errors import EvidenceError, KafkaUnavailable, SettingsError


class BackgroundTasks:
    """Watches the consumer's tasks. A task that `check` has once seen is expected to keep running."""

    def __init__(self, app: faust.App) -> None:
        self._app = app
        self._expected: dict[Service, set[str]] = {}

    def check(self) -> None:
        """Raise an error if reading has stopped. Call this in the app's event loop."""
        if not self._app.started:
            return
        if self._app.crashed:
            raise EvidenceError(f"the consumer ended: {self._app.crash_reason}; see the log, and start again")
        for service in _services(self._app):
            if not service.started or service.should_stop:  # Faust stops some in a rebalance, and starts them again
                self._expected.pop(service, None)
                continue
            running = {_task_name(task) for task in [*service._futures] if not task.done()}  # noqa: SLF001
            expected = self._expected.setdefault(service, set())
            if ended := expected - running:
                raise EvidenceError(f"the consumer ended: {min(ended)} returned; see the log, and start again")
            expected |= running
        consumer = self._app.consumer._thread._consumer  # noqa: SLF001
        if consumer is not None:
            _check_client(consumer)


def explain_refusal(error: Exception) -> EvidenceError:
    """Return why Kafka does not let this worker read, and what to do."""
    match error:
        case GroupAuthorizationFailedError() | TopicAuthorizationFailedError():
            fix = "give the user the permissions that docs/security.md lists, and start again"
            return KafkaUnavailable(f"Kafka rejects access to {error.args[0]}; {fix}")
        case InvalidSessionTimeoutError():
            return SettingsError(
                "EVIDENCE_SESSION_TIMEOUT: the brokers reject it; set at least their group.min.session.timeout.ms, "
                "which is 6s by default, and at most their group.max.session.timeout.ms"
            )
        case _:
            cause = str(error) or type(error).__name__
            fix = "stop other software that uses the group, or set EVIDENCE_GROUP to a new one"
            return KafkaUnavailable(f"Kafka rejects this worker in its group ({cause}); {fix}")


def _check_client(consumer: Any) -> None:  # noqa: ANN401 - aiokafka is untyped
    coordinator = consumer._coordinator  # noqa: SLF001
    if coordinator is None:  # not started yet
        return
    if (error := coordinator._pending_exception) is not None:  # noqa: SLF001 - set until it is retrieved
        raise explain_refusal(error)
    tasks = (consumer._client._sync_task, consumer._fetcher._fetch_task, coordinator._coordination_task)  # noqa: SLF001
    for task in tasks:
        if task.done():
            cause = "cancelled" if task.cancelled() else task.exception() or "returned"
            raise EvidenceError(f"the consumer ended: {_task_name(task)}: {cause}; see the log, and start again")


def _services(app: faust.App) -> Iterator[Service]:
    """Yield the app and all services below it, each once: Faust's tree has loops."""
    pending = [app]
    seen = set[Service]()
    while pending:
        service = pending.pop()
        if isinstance(service, Service) and service not in seen:
            seen.add(service)
            yield service
            pending += [getattr(child, "data", child) for child in service.beacon.children]


def _task_name(task: Any) -> str:  # noqa: ANN401 - a task of asyncio or a coroutine in one of Faust
    part = getattr(task, "__wrapped__", task)
    coroutine: Any = part.get_coro() if isinstance(part, asyncio.Task) else part
    return str(coroutine.__qualname__)
