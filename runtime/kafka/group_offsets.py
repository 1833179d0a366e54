"""Reads the offsets that consumer groups have committed.

This uses aiokafka, because librdkafka (2.16) reads past the end of commit metadata, and its admin client can abort the
process while a group's coordinator is loading.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from aiokafka import errors
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.coordinator.protocol import ConsumerProtocolMemberMetadata
from aiokafka.protocol.commit import OffsetFetchRequest

from contracts.errors import GroupNotPermitted, KafkaUnavailable
from runtime.kafka.connection import aiokafka_options, tls_failure
from runtime.kafka.share_groups import ShareOffsetsRequest
from runtime.settings import Settings

TIMEOUT_S: Final = 30.0
"""The timeout per group. Its coordinator may have to load first, which takes seconds on a newly started cluster."""

_PAUSE_S: Final = 0.2
_ANY_GROUP: Final = "any-other-group"

type _GroupRequest[T] = Callable[[AIOKafkaAdminClient, str], Awaitable[T]]


class CommittedOffset(NamedTuple):
    """A group's offset in one partition."""

    topic: str
    partition: int
    offset: int
    metadata: str


def committed_offsets(
    settings: Settings, group: str, partitions: Mapping[str, int] | None = None
) -> list[CommittedOffset]:
    """Return a group's offsets. Raises KafkaUnavailable. Runs an event loop of its own.

    `partitions` has the partition count of each topic of interest. None asks for all topics, which the embedded broker
    cannot answer.
    """
    return asyncio.run(_request_for_groups(settings, [group], partial(_request_offsets, partitions=partitions)))[group]


def offsets_of_other_groups(
    settings: Settings, partitions: Mapping[str, int]
) -> dict[str, list[CommittedOffset] | None]:
    """Return the offsets of the other groups of all types, like `committed_offsets`. None stands for no permission.

    Kafka silently leaves the groups that this user may not describe out of its list. So this also asks about
    `_ANY_GROUP`, which only a user who may describe all groups gets an answer for.
    """
    listing = asyncio.run(_request_for_groups(settings, ["*"], lambda client, _: client.list_consumer_groups()))
    protocols = {_ANY_GROUP: "", **dict(listing["*"])}

    async def request(client: AIOKafkaAdminClient, group: str) -> list[CommittedOffset] | None:
        try:
            if protocols[group] == "share":
                return await _request_share_offsets(client, group)
            return await _request_offsets(client, group, partitions)
        except errors.GroupAuthorizationFailedError:
            return None

    return asyncio.run(_request_for_groups(settings, sorted(protocols.keys() - {settings.group}), request))


def subscribed_topics(settings: Settings, group: str) -> set[str] | None:
    """Return the topics of a group's members; None if there is no such group. Otherwise like `committed_offsets`.

    Unlike the group's offsets, the result includes topics that this user is not permitted to describe.
    """
    return asyncio.run(_request_for_groups(settings, [group], _request_topics))[group]


async def _request_for_groups[T](settings: Settings, groups: list[str], request: _GroupRequest[T]) -> dict[str, T]:
    client = AIOKafkaAdminClient(**aiokafka_options(settings))
    responses: dict[str, T] = {}
    try:
        await client.start()
        for group in groups:
            async with asyncio.timeout(TIMEOUT_S):
                responses[group] = await _request_with_retries(client, group, request)
    except errors.GroupAuthorizationFailedError:
        problem = f"cannot read the offsets of group {groups[len(responses)]}"
        raise GroupNotPermitted(f"{problem}: Kafka rejects access; give this user Describe on the group") from None
    except (errors.KafkaError, OSError) as error:
        raise await asyncio.to_thread(tls_failure, settings) or KafkaUnavailable(
            f"cannot read the offsets of group {groups[len(responses)]}: {str(error) or 'timed out'}; "
            "check that the brokers are up"
        ) from None
    finally:
        await client.close()
    return responses


async def _request_with_retries[T](client: AIOKafkaAdminClient, group: str, request: _GroupRequest[T]) -> T:
    while True:
        try:
            return await request(client, group)
        except errors.KafkaError as error:
            if not error.retriable:
                raise
        await asyncio.sleep(_PAUSE_S)


async def _request_topics(client: AIOKafkaAdminClient, group: str) -> set[str] | None:
    [response] = await client.describe_consumer_groups([group])
    code, _, state, _, _, members, *_ = response.groups[0]
    if state == "Dead" or code == errors.GroupIdNotFound.errno:
        return None
    if code:
        raise errors.for_code(code)
    subscriptions = (ConsumerProtocolMemberMetadata.decode(metadata) for *_, metadata, _ in members if metadata)
    return {topic for member in subscriptions for topic in member.subscription}


async def _request_offsets(
    client: AIOKafkaAdminClient, group: str, partitions: Mapping[str, int] | None
) -> list[CommittedOffset]:
    """Send the request directly, because aiokafka's method reports a group-level error as a group without offsets."""
    topic_partitions = None if partitions is None else [(topic, [*range(count)]) for topic, count in partitions.items()]
    coordinator = await client.find_coordinator(group)
    response = await client._send_request(OffsetFetchRequest(group, topic_partitions), coordinator)  # noqa: SLF001
    rows = [(topic, *row) for topic, topic_rows in response.topics for row in topic_rows]
    code = response.error_code or next((row[-1] for row in rows if row[-1]), 0)
    if code == errors.GroupIdNotFound.errno:
        return []
    if code:
        raise errors.for_code(code)
    return [
        CommittedOffset(topic, partition, offset, (metadata or "").rstrip("\0"))  # confluent-kafka appends a NUL
        for topic, partition, offset, metadata, _ in rows
        if offset >= 0
    ]


async def _request_share_offsets(client: AIOKafkaAdminClient, group: str) -> list[CommittedOffset]:
    """Return the start offsets of a share group. A partition to which it has only subscribed has the offset -1."""
    response = await client._send_request(ShareOffsetsRequest(group), await client.find_coordinator(group))  # noqa: SLF001
    [(_, topics, code, *_)] = response.groups
    if code:
        raise errors.for_code(code)
    return [CommittedOffset(topic, number, start, "") for topic, _, _, rows, *_ in topics for number, start, *_ in rows]
