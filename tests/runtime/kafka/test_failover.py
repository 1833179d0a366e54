"""Requests to a broker that hangs fail early. tests/chaos/test_replicated.py has a whole cluster."""
# ruff: noqa: SLF001 - these tests pin the private members that the module uses

import asyncio
import socket

import pytest
from aiokafka.conn import create_conn
from aiokafka.consumer.fetcher import Fetcher
from aiokafka.errors import KafkaConnectionError
from aiokafka.protocol.group import HeartbeatRequest, JoinGroupRequest
from aiokafka.protocol.metadata import MetadataResponse_v0

import runtime.kafka.connection  # noqa: F401 - installs the connection class
from runtime.kafka import failover

DAY_MS = 86_400_000


@pytest.fixture
def hung_broker(monkeypatch):
    monkeypatch.setattr(failover, "QUICK_REQUEST_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()


@pytest.mark.asyncio
async def test_connecting_has_the_short_timeout(hung_broker):
    with pytest.raises(TimeoutError):
        await create_conn(*hung_broker, request_timeout_ms=DAY_MS)


@pytest.mark.asyncio
async def test_a_join_request_to_a_hung_broker_fails_only_once_the_broker_leaves_the_cluster(hung_broker, monkeypatch):
    async def assume_versions(connection):
        connection._versions = dict.fromkeys(range(20), (0, 1))

    monkeypatch.setattr("aiokafka.conn.AIOKafkaConnection._do_version_lookup", assume_versions)
    joining, idle = [await create_conn(*hung_broker, request_timeout_ms=DAY_MS) for _ in range(2)]
    consumer = failover.failover_consumer(bootstrap_servers="{}:{}".format(*hung_broker))
    consumer._client._conns |= {(1, 0): idle, (1, 1): joining}

    join = asyncio.ensure_future(joining.send(JoinGroupRequest("group", 1, 1, "", None, "consumer", [])))
    await asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        await idle.send(HeartbeatRequest("group", 1, "member"))
    consumer._client.cluster.update_metadata(MetadataResponse_v0([(1, *hung_broker)], []))
    assert joining.connected()
    assert not join.done()

    consumer._client.cluster.update_metadata(MetadataResponse_v0([(2, *hung_broker)], []))
    with pytest.raises(KafkaConnectionError):
        await join
    await consumer.stop()


@pytest.mark.asyncio
async def test_a_consumer_stops_while_a_fetch_waits_to_retry(hung_broker):
    consumer = failover.failover_consumer(bootstrap_servers="{}:{}".format(*hung_broker))
    consumer._fetcher = Fetcher(consumer._client, consumer._subscription)
    backoff = asyncio.ensure_future(asyncio.sleep(60))
    consumer._fetcher._pending_tasks.add(backoff)

    await consumer.stop()
    assert backoff.cancelled()
