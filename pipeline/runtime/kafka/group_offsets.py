"""Reads the offsets that consumer groups have committed.

This uses aiokafka. librdkafka (2.16) reads metadata beyond their end, and its admin client can abort the process while
a group's coordinator is loading.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple, TypeVar

from aiokafka import errors
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.coordinator.protocol import ConsumerProtocolMemberMetadata
from aiokafka.protocol.commit import OffsetFetchRequest

from contracts.errors import GroupNotPermitted, KafkaUnavailable
from pipeline.runtime.kafka.connection import connection, tls_failure
from pipeline.runtime.settings import Settings

TIMEOUT_S: Final = 30.0
"""For each group. Its coordinator may have to load first, which takes seconds on a cluster that has just started."""

_PAUSE_S: Final = 0.2

_T = TypeVar("_T")
_Question = Callable[[AIOKafkaAdminClient, str], Awaitable[_T]]


class Commit(NamedTuple):
    """A group's offset in one partition."""

    topic: str
    partition: int
    offset: int
    metadata: str


def committed_offsets(settings: Settings, group: str, partitions: Mapping[str, int] | None = None) -> list[Commit]:
    """Return a group's offsets, as `offsets_of_groups` does."""
    return offsets_of_groups(settings, [group], partitions)[group]


def offsets_of_groups(
    settings: Settings, groups: Iterable[str], partitions: Mapping[str, int] | None = None
) -> dict[str, list[Commit]]:
    """Return each group's offsets. Raises KafkaUnavailable. Runs an event loop of its own.

    `partitions` has the partition count of each topic of interest. None asks for all topics, which the embedded broker
    cannot answer.
    """
    asked = None if partitions is None else [(topic, [*range(count)]) for topic, count in partitions.items()]
    return asyncio.run(_ask_each(settings, [*groups], partial(_ask, asked=asked)))


def subscribed_topics(settings: Settings, group: str) -> set[str] | None:
    """Return the topics of a group's members; None if there is no such group. Otherwise like `offsets_of_groups`.

    Unlike its offsets, these include topics that this user may not describe.
    """
    return asyncio.run(_ask_each(settings, [group], _ask_topics))[group]


async def _ask_each(settings: Settings, groups: list[str], ask: _Question[_T]) -> dict[str, _T]:
    client = AIOKafkaAdminClient(**connection(settings))
    answers: dict[str, _T] = {}
    try:
        await client.start()
        for group in groups:
            async with asyncio.timeout(TIMEOUT_S):
                answers[group] = await _ask_until_ready(client, group, ask)
    except errors.GroupAuthorizationFailedError:
        problem = f"cannot read the offsets of group {groups[len(answers)]}"
        raise GroupNotPermitted(f"{problem}: Kafka refuses access; give this user Describe on the group") from None
    except (errors.KafkaError, OSError) as error:
        raise await asyncio.to_thread(tls_failure, settings) or KafkaUnavailable(
            f"cannot read the offsets of group {groups[len(answers)]}: {str(error) or 'timed out'}; "
            "see whether the brokers are up"
        ) from None
    finally:
        await client.close()
    return answers


async def _ask_until_ready(client: AIOKafkaAdminClient, group: str, ask: _Question[_T]) -> _T:
    while True:
        try:
            return await ask(client, group)
        except errors.KafkaError as error:
            if not error.retriable:
                raise
        await asyncio.sleep(_PAUSE_S)


async def _ask_topics(client: AIOKafkaAdminClient, group: str) -> set[str] | None:
    [answer] = await client.describe_consumer_groups([group])
    code, _, state, _, _, members, *_ = answer.groups[0]
    if state == "Dead" or code == errors.GroupIdNotFound.errno:
        return None
    if code:
        raise errors.for_code(code)
    subscriptions = (ConsumerProtocolMemberMetadata.decode(metadata) for *_, metadata, _ in members if metadata)
    return {topic for each in subscriptions for topic in each.subscription}


async def _ask(client: AIOKafkaAdminClient, group: str, asked: list[tuple[str, list[int]]] | None) -> list[Commit]:
    """Send the request ourselves: aiokafka's method takes an error of the whole group for a group without offsets."""
    coordinator = await client.find_coordinator(group)
    answer = await client._send_request(OffsetFetchRequest(group, asked), coordinator)  # noqa: SLF001
    rows = [(topic, *row) for topic, partitions in answer.topics for row in partitions]
    code = answer.error_code or next((row[-1] for row in rows if row[-1]), 0)
    if code == errors.GroupIdNotFound.errno:
        return []
    if code:
        raise errors.for_code(code)
    return [
        Commit(topic, partition, offset, (metadata or "").rstrip("\0"))  # confluent-kafka commits a C string's end too
        for topic, partition, offset, metadata, _ in rows
        if offset >= 0
    ]
