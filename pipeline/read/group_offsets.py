"""Reads the offsets that a consumer group has committed.

This uses aiokafka. The same request of librdkafka (2.16) can abort the process when the group's coordinator restarts.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from aiokafka import errors
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.protocol.commit import OffsetFetchRequest

from contracts.errors import KafkaUnavailable
from pipeline.read.connection import connection
from pipeline.read.topics import TIMEOUT_S
from pipeline.settings import Settings

_NO_GROUP: Final = (errors.GroupAuthorizationFailedError, errors.GroupIdNotFound, errors.IncompatibleBrokerVersion)
_NOT_READY: Final = (
    errors.GroupCoordinatorNotAvailableError,
    errors.GroupLoadInProgressError,
    errors.NotCoordinatorForGroupError,
)


class Commit(NamedTuple):
    """A group's offset in one partition."""

    topic: str
    partition: int
    offset: int
    metadata: str


def committed_offsets(settings: Settings, group: str) -> list[Commit]:
    """Return a group's offsets; none if this user may not see it. Raises KafkaUnavailable."""
    with ThreadPoolExecutor(1) as thread:  # the caller's may have an event loop
        try:
            return thread.submit(asyncio.run, _read(settings, group)).result()
        except _NO_GROUP:
            return []
        except (errors.KafkaError, OSError) as error:
            problem = f"cannot read the offsets of the group {group}: {str(error) or 'timed out'}"
            raise KafkaUnavailable(f"{problem}; see whether the brokers are up") from None


async def _read(settings: Settings, group: str) -> list[Commit]:
    client = AIOKafkaAdminClient(**connection(settings))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await client.start()
            while True:
                try:
                    return await _ask(client, group)
                except _NOT_READY:
                    await asyncio.sleep(0.2)
    finally:
        await client.close()


async def _ask(client: AIOKafkaAdminClient, group: str) -> list[Commit]:
    """Send the request ourselves: aiokafka's method takes an error of the whole group for a group without offsets."""
    coordinator = await client.find_coordinator(group)
    answer = await client._send_request(OffsetFetchRequest(group, None), coordinator)  # noqa: SLF001
    rows = [(topic, *row) for topic, partitions in answer.topics for row in partitions]
    if code := answer.error_code or next((row[-1] for row in rows if row[-1]), 0):
        raise errors.for_code(code)
    return [
        Commit(topic, partition, offset, (metadata or "").rstrip("\0"))  # confluent-kafka commits a C string's end too
        for topic, partition, offset, metadata, _ in rows
        if offset >= 0
    ]
