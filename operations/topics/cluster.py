"""Connects `evidence topics adopt` to the configured Kafka cluster and lake."""

from functools import partial
from uuid import uuid4

from contracts.dead_letters import DLQ_SUFFIX
from contracts.wire.columns import KINDS
from operations.topics.adoption import TopicAdoption
from pipeline.checks.preflight import truncated_partitions
from pipeline.flag_files.in_use import known_flags
from pipeline.read.continuity import check_group, partition_count
from pipeline.validate.decoder import BatchDecoder
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from runtime.kafka.topics import create_topics, describe_topics, extend_dead_letter_topics, topic_offsets
from runtime.settings import Settings
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.storage import open_storage


def open_adoption(settings: Settings) -> TopicAdoption:
    """Return a `TopicAdoption` for the configured topics.

    Raises WrongLake if their consumer group writes to another lake.
    """
    storage = open_storage(settings.lake)
    lake_id = read_lake_id(storage)
    manifests = newest_manifests(storage)
    topics = topic_offsets(settings)
    check_group(settings, lake_id, partition_count(topics))
    return TopicAdoption(
        storage=storage,
        reader=KafkaReader(settings),
        names=dict(zip(KINDS, settings.topics, strict=True)),
        topic_offsets=partial(topic_offsets, settings),
        truncated={name for name, _ in truncated_partitions(settings, manifests, topics)},
        decoder=BatchDecoder(
            known_flags(settings.flags, storage).usable_contracts(), settings.max_value_bytes, settings.max_future
        ),
        allowed_lateness=settings.allowed_lateness,
        clock=Clock().now,
        new_id=lambda: uuid4().hex[:12],
    )


def unfit_dead_letter_topics(settings: Settings) -> list[str]:
    """Return the dead-letter topics that are missing or have too few partitions."""
    topics = describe_topics(settings)
    unfit = []
    for source in settings.topics:
        name = source + DLQ_SUFFIX
        if name not in topics or topics[name].partitions < topics[source].partitions:
            unfit.append(name)
    return unfit


def fit_dead_letter_topics(settings: Settings) -> None:
    """Create missing topics, and give each dead-letter topic as many partitions as its input topic has."""
    count = partition_count(topic_offsets(settings))
    topics = create_topics(settings, (), count, replication=-1)
    extend_dead_letter_topics(settings, [topic.topic for topic in topics if topic.problem], count)
