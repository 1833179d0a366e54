"""Makes aiokafka fail over when a broker hangs with its connections open, for example after its machine is lost.

aiokafka has one timeout for all requests, and it must outlast a rebalance. Here, only requests that can be slow get
that timeout, and even these fail as soon as their broker has left the cluster or moved. If no known broker answers, a
consumer asks the bootstrap servers again, as librdkafka does.

This module uses private members of aiokafka. tests/runtime/kafka/test_failover.py fails when one moves:

- `AIOKafkaConnection`: `_request_timeout`, `_requests`, `_writer`
- `AIOKafkaConsumer._client`, and its `_conns` and `_metadata_update`
"""

import asyncio
import sys
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

from aiokafka import AIOKafkaClient, AIOKafkaConsumer
from aiokafka.cluster import ClusterMetadata
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaError
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.group import JoinGroupRequest, SyncGroupRequest

QUICK_REQUEST_S: Final = 6.0
"""The timeout for connecting, metadata and heartbeats. A broker answers a commit within 5 s, even if that fails."""

METADATA_MS: Final = 5_000
"""How often a consumer asks for the brokers and the leaders of its partitions."""

_CONNECTION_OPTIONS: Final = ("bootstrap_", "security_", "ssl_", "sasl_")
_REBALANCE_APIS: Final = {JoinGroupRequest.API_KEY, SyncGroupRequest.API_KEY}
_SLOW_APIS: Final = {FetchRequest.API_KEY, *_REBALANCE_APIS}


class FailoverConnection(AIOKafkaConnection):  # type: ignore[misc]
    """A connection with a short timeout for the requests that a healthy broker answers at once."""

    _request_timeout: float

    async def connect(self) -> object:
        self._slow_timeout = self._request_timeout
        self._request_timeout = QUICK_REQUEST_S
        return await super().connect()

    def send(self, request: Any, expect_response: bool = True) -> object:  # noqa: ANN401, FBT001, FBT002 - aiokafka's signature
        # A broker answers the requests of a connection in order.
        is_behind_rebalance = any(pending and pending.API_KEY in _REBALANCE_APIS for _, pending, _ in self._requests)
        is_slow = request.API_KEY in _SLOW_APIS or is_behind_rebalance
        self._request_timeout = self._slow_timeout if is_slow else QUICK_REQUEST_S
        return super().send(request, expect_response)

    def abort(self) -> None:
        """Fail all pending requests, and close without waiting for the broker's part of a TLS shutdown."""
        if self._writer is not None:
            self._writer.transport.abort()
        self.close()


class _StoppableConsumer(AIOKafkaConsumer):  # type: ignore[misc]
    """A consumer that can be stopped at any time.

    aiokafka's `stop` cancels pending fetches. If a fetch is just waiting to retry, `stop` raises that fetch's
    CancelledError, and leaves the connections open.
    """

    async def stop(self) -> None:
        try:
            await super().stop()
        except asyncio.CancelledError:
            await self._client.close()
            task = asyncio.current_task()
            if task and task.cancelling():  # the caller itself was cancelled
                raise

    def __del__(self) -> None:
        if not sys.is_finalizing():  # a background thread may still read when the process exits, which is no leak
            super().__del__()


def failover_consumer(**options: object) -> AIOKafkaConsumer:
    """Return a consumer that disconnects from brokers that have left the cluster, and finds brokers that have moved."""
    consumer = _StoppableConsumer(**options, metadata_max_age_ms=METADATA_MS)
    client = consumer._client  # noqa: SLF001
    ask_known_brokers = client._metadata_update  # noqa: SLF001
    connection_options = {name: value for name, value in options.items() if name.startswith(_CONNECTION_OPTIONS)}

    async def update_metadata(cluster: ClusterMetadata, topics: Collection[str]) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * QUICK_REQUEST_S):  # each address that hangs takes its own timeout
                if await ask_known_brokers(cluster, topics):
                    return True
        return await _ask_bootstrap_servers(AIOKafkaClient(**connection_options), cluster, topics)

    def disconnect_lost_brokers(cluster: ClusterMetadata) -> None:
        for (node, _), connection in client._conns.items():  # noqa: SLF001
            broker = cluster.broker_metadata(node)
            if broker is None or (broker.host, broker.port) != (connection.host, connection.port):
                connection.abort()

    client._metadata_update = update_metadata  # noqa: SLF001
    client.cluster.add_listener(disconnect_lost_brokers)
    return consumer


async def _ask_bootstrap_servers(new_client: AIOKafkaClient, cluster: ClusterMetadata, topics: Collection[str]) -> bool:
    """Update `cluster`, and return whether that has worked. The consumer's own client would forget its topics."""
    try:
        await new_client.bootstrap()
        return bool(await new_client._metadata_update(cluster, topics))  # noqa: SLF001
    except KafkaError:
        return False
    finally:
        await new_client.close()
