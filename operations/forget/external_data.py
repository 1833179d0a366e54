"""Handles data outside the lake: waits for records that are still in Kafka, and lists the copies that remain."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from contracts.dead_letters import DLQ_SUFFIX
from contracts.errors import KafkaError, NotPermitted
from contracts.flags import Metric
from contracts.records import TopicOffsets
from contracts.text.formatting import duration, noun_for
from operations.source_directory import source_texts
from operations.source_files.fields import check_sources
from operations.status import partition_states
from runtime.clock import Clock
from runtime.kafka.relay_progress import read_relay_progress
from runtime.kafka.topic_checks import TopicDescription
from runtime.kafka.topics import await_brokers, topic_offsets
from runtime.settings import Settings
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.exports import TablesExport, read_exports
from sinks.folders import Folder
from sinks.relay_losses import RelayLosses, read_relay_losses
from sinks.storage import is_bucket, open_storage
from unit_metrics.tasks.progress import Progress

_WORKER_TIMEOUT_S: Final = 60.0  # give up after this long without a new checkpoint; a rebalance takes less
_RELAY_TIMEOUT_S: Final = 15.0  # give up after this long without progress; a relay commits every two seconds
_POLL_INTERVAL_S: Final = 0.5


class ExternalCopy(msgspec.Struct, frozen=True):
    """A place outside the lake that may still have the forgotten units."""

    place: str
    what_to_do: str


def await_workers(settings: Settings, progress: Progress) -> str:
    """Wait until the lake has all records published so far. Return why it gave up, or an empty string."""
    progress("Waiting for workers", None)
    try:
        relay_problem = _await_relays(settings)
        ends = topic_offsets(settings)
    except KafkaError as error:
        return f"{error}, and run this again: workers may still read records of the units"

    storage = open_storage(settings.lake)
    partitions = max(topic.partitions for topic in ends.values())
    timeout_s = _WORKER_TIMEOUT_S + 2 * settings.checkpoint_interval / 1_000_000
    manifests: list[Manifest] = []
    changed_at = time.monotonic()
    while True:
        newest = newest_manifests(storage)
        if newest != manifests:
            changed_at = time.monotonic()
        manifests = newest

        unread = unread_partitions(manifests, ends)
        progress("Waiting for workers", (partitions - len(unread)) / partitions)
        if not unread:
            return relay_problem
        if time.monotonic() - changed_at >= timeout_s:
            where = f"{noun_for(len(unread), 'partition')} {', '.join(map(str, unread))}"
            return f"no worker reads {where}, which may have records of the units: start a worker, then run this again"
        time.sleep(_POLL_INTERVAL_S)


def source_topics(settings: Settings) -> list[str]:
    """Return the topics that relays have read, and the topics of the local source files."""
    definitions, _ = check_sources(source_texts(settings), settings.topics)
    topics = {topic for definition in definitions.values() for topic in definition.topics}
    topics.update((read_relay_losses(open_storage(settings.lake)) or RelayLosses()).sources)
    return sorted(topics)


def _await_relays(settings: Settings) -> str:
    """Wait until relays have caught up with their sources. Return an empty string, or the reason for giving up."""
    began = Clock().now()
    admin = await_brokers(settings.librdkafka())
    previous_lagging: dict[str, int] = {}
    changed_at = time.monotonic()
    while time.monotonic() - changed_at < _RELAY_TIMEOUT_S:
        try:
            relayed = read_relay_progress(admin, settings, Clock().now())
        except NotPermitted as error:
            return f"{error}, and run this again: a relay may still read records of the units"
        sources = relayed.sources if relayed else ()
        # By source topic: the time through which it was relayed, if that is before this request.
        lagging = {source.topic: source.through for source in sources if source.through < began}
        if not lagging:
            return ""
        if lagging != previous_lagging:
            previous_lagging = lagging
            changed_at = time.monotonic()
        time.sleep(_POLL_INTERVAL_S)
    topics = ", ".join(previous_lagging)
    return f"no relay reads {topics}, which may have records of the units: start a relay, then run this again"


def unread_partitions(manifests: Iterable[Manifest], ends: Mapping[str, TopicOffsets]) -> list[int]:
    """Return the partitions whose manifests do not reach the ends of the topics."""
    partitions = partition_states({manifest.partition: manifest for manifest in manifests}, ends)
    return [partition.number for partition in partitions if any(partition.lag.values())]


def copies_outside(
    settings: Settings, metrics: Iterable[Metric], topics: Mapping[str, TopicDescription]
) -> Iterator[ExternalCopy]:
    """Yield the places outside the lake that may have copies. `topics` lacks any topic that could not be described."""
    expiry = _describe_expiry(settings.topics, topics)
    yield ExternalCopy(f"records in {', '.join(settings.topics)}", f"{expiry}; until then, a new lake reads them")
    dlq_topics = [topic + DLQ_SUFFIX for topic in settings.topics]
    expiry = _describe_expiry(dlq_topics, topics)
    yield ExternalCopy(f"dead letters in {', '.join(dlq_topics)}", f"{expiry}; evidence dlq replay skips them")

    storage = open_storage(settings.lake)
    if sources := source_topics(settings):
        remedy = "ask their owners to delete them; until then, a relay would copy them into any new lake"
        yield ExternalCopy(f"records in the source topics {', '.join(sources)}", remedy)
    for export in read_exports(storage):
        if isinstance(export, TablesExport):
            yield _describe_tables(export)
        else:
            yield ExternalCopy(f"the results in {export.place}", "delete the flags' folders, which no command updates")
    if any("/_delta_log/" in name for name in storage.list(Folder.TABLES)):
        yield ExternalCopy(
            "the Delta log", "run: evidence export delta; delete the units where its tables were copied to"
        )
    if is_bucket(settings.lake):
        yield ExternalCopy("old versions of objects", "if the bucket keeps them, let a lifecycle rule delete them")
    if settings.lake.startswith("gs://"):
        yield ExternalCopy("soft-deleted objects", "Google Cloud Storage keeps them for 7 days by default")
    for path in sorted({metric.table.path for metric in metrics if metric.table}):
        yield ExternalCopy(f"the table {path}", "delete the units in the system that writes it")
    yield ExternalCopy(
        "backups, exports, saved readouts and notebooks",
        "delete the units from these copies; after a restore of the lake, run: evidence forget --restored",
    )


def _describe_tables(export: TablesExport) -> ExternalCopy:
    if not export.is_running(Clock().now()):
        remedy = f"no export is running; run: {export.command}"
    elif export.problem:
        remedy = f"its export is running, but reports: {export.problem}. Fix that, and run: {export.command}"
    else:
        remedy = "nothing: its export is running, and removes them within an hour"
    return ExternalCopy(f"the tables in {export.place}", remedy)


def _describe_expiry(names: Sequence[str], topics: Mapping[str, TopicDescription]) -> str:
    """Say when the records of the named topics expire, by the longest of their retention times."""
    if any(name not in topics for name in names):
        return "they expire as retention.ms says"
    retentions_ms = [topics[name].retention_ms for name in names]
    if None in retentions_ms:
        return "some topics keep them forever: run kafka-delete-records"
    longest_ms = max(filter(None, retentions_ms), default=0)
    return f"they expire after {duration(1_000 * longest_ms)}"
