"""Where imported events go: to Kafka, or through a worker without Kafka into a local lake."""

import time
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from itertools import count
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from contracts.dead_letters import DeadLetter
from contracts.durations import Instant
from contracts.errors import NotPermitted, WrongLake
from contracts.flags import ContractBook
from contracts.records import Record
from contracts.wire.columns import KINDS, Kind
from operations.importing.spool import EventSpool, ImportOverlap
from operations.local_worker import LocalWorker
from operations.published_events import STORED_EVENTS, published_events
from operations.publishing import SyntheticMessage, publish
from pipeline.flag_files.in_use import FlagsInUse
from pipeline.validate.decoder import BatchDecoder
from runtime.clock import Clock
from runtime.kafka.topics import create_topics, describe_topics
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import LAKE_FILE, newest_manifests
from sinks.query_streams import stream_batches
from sinks.storage import open_storage
from unit_metrics.files.delimited import BadRow, BadRowHandler
from unit_metrics.lake.connection import translated_errors
from unit_metrics.views import connect

if TYPE_CHECKING:
    from runtime.kafka.producer import OutgoingRecord

EventBatches = Iterable[tuple[Kind, pa.RecordBatch]]
"""Batches of one kind of event, with the columns file, line, unit_id and value."""

_PARTITIONS: Final = 12
_RELOAD_S: Final = 12  # one worker finds a new flag file within 5 s, and the other workers within 5 s more

_MAX_UNREAD: Final = 100_000  # records of a partition; without the workers' lake, whole topics seem unread
_BUFFERED_BYTES: Final = 48 * 2**20
_CLOSE_BYTES: Final = 150 * 10**6


class KafkaDestination:
    """The configured Kafka topics. Workers drop duplicates, and turn refused records into dead letters."""

    def __init__(self, settings: Settings) -> None:
        """Raise KafkaUnavailable now, before files are read."""
        self._settings = settings
        self._topics_exist = describe_topics(settings).keys() >= {*settings.topics}

    def published(self, book: ContractBook, since: Instant, until: Instant) -> Iterator[pa.RecordBatchReader]:
        """Yield the lake's events between two times, and those that no worker has stored, if this user may read."""
        if self._topics_exist:
            with suppress(NotPermitted):
                yield from published_events(self._settings, book, f"time BETWEEN {since} AND {until}", _MAX_UNREAD)

    def write(self, batches: EventBatches, book: ContractBook, reject: BadRowHandler) -> None:
        """Publish the events. First create missing topics, or wait until workers have loaded a new flag file.

        Records get the current time as their Kafka timestamp, since Kafka would expire old records at once.
        """
        settings = self._settings
        if not self._topics_exist:
            create_topics(settings, book, _PARTITIONS, replication=-1)
        elif self._is_new_to_workers(book):
            time.sleep(_RELOAD_S)
        topics: dict[str, str] = dict(zip(KINDS, settings.topics, strict=True))
        publish(settings.librdkafka(), topics, self._messages(batches, book, reject))

    def _messages(self, batches: EventBatches, book: ContractBook, reject: BadRowHandler) -> Iterator[SyntheticMessage]:
        """Yield a message for each event, and pass those that workers will refuse to `reject` as well."""
        decoder = BatchDecoder(book, self._settings.max_value_bytes, self._settings.max_future)
        for kind, rows in batches:
            records = _records(rows, first_offset=0)
            for refusal in decoder.decode(kind, kind, records, Clock().now()).refused:
                reject(_bad_row(rows, refusal.record.offset, refusal.message))
            for record in records:
                yield SyntheticMessage(kind, record.key or b"", record.value, record.timestamp)

    def _is_new_to_workers(self, book: ContractBook) -> bool:
        """Return whether the lake's workers do not know one of the flags yet, and would refuse its events."""
        released = {release.flag_key for release in ContractStore(open_storage(self._settings.lake)).releases()}
        has_had_workers = bool(released)
        return has_had_workers and not released.issuperset(book.flags)


class LocalLake:
    """A lake with one partition, which only imports write to."""

    def __init__(self, settings: Settings) -> None:
        """Raise WrongLake if workers write to the lake."""
        self._settings = settings
        self.storage = open_storage(settings.lake)
        manifests = newest_manifests(self.storage) if self.storage.exists(LAKE_FILE) else []
        self.is_empty = not manifests
        if not all(manifest.is_local for manifest in manifests):
            fix = "leave out --local, or set EVIDENCE_LAKE to a new folder"
            raise WrongLake(f"the lake {settings.lake} is written from Kafka; {fix}")

    def published(self, _book: ContractBook, since: Instant, until: Instant) -> Iterator[pa.RecordBatchReader]:
        """Yield the lake's events between two times."""
        if not self.is_empty:
            with closing(connect(self._settings.lake)) as lake, translated_errors(self._settings.lake):
                query = f"FROM ({STORED_EVENTS}) WHERE time BETWEEN {since} AND {until}"
                yield stream_batches(lake.sql(query), 100_000)

    def drop_known(self, spool: EventSpool) -> ImportOverlap:
        """Remove from the spool the events that the lake already has, and return how the two overlap."""
        if self.is_empty:
            return ImportOverlap()
        with closing(connect(self._settings.lake)) as lake, translated_errors(self._settings.lake):
            return spool.drop_known(stream_batches(lake.sql(STORED_EVENTS), 100_000))

    def flags_with_exposures(self, moments: pa.Table) -> set[str]:
        """Return the flags that have an exposure with the same unit_id and time as a row of `moments`."""
        if self.is_empty:
            return set()
        with closing(connect(self._settings.lake)) as lake, translated_errors(self._settings.lake):
            lake.register("moments", moments)
            query = f"""SELECT DISTINCT flag_key FROM ({STORED_EVENTS}) JOIN moments USING (unit_id, time)
                WHERE kind = 'exposure'"""  # noqa: S608
            return {flag for (flag,) in lake.sql(query).fetchall()}

    def write(self, batches: EventBatches, _book: ContractBook, reject: BadRowHandler) -> None:
        """Store the events and close all windows. Bad records go only to the tables `refused` and `unjoined`."""
        dead_letter_records: list[OutgoingRecord] = []
        worker = LocalWorker(
            self.storage,
            self._settings.model_copy(update={"memory_limit": _CLOSE_BYTES}),
            send=dead_letter_records.append,
        )
        worker.use(FlagsInUse(self._settings.flags, ContractStore(self.storage), Clock().now).read())
        for kind, rows in batches:
            start = worker.next_offsets[kind]
            worker.read(kind, _records(rows, start))
            for record in dead_letter_records:
                letter = DeadLetter.from_record(record.key, record.value, record.headers)
                # Only refusals are bad rows. A letter from a close is about a valid event that found no window.
                if letter is not None and letter.stage != "close":
                    reject(_bad_row(rows, letter.offset - start, letter.message))
            dead_letter_records.clear()
            if worker.partition.unsaved.size >= _BUFFERED_BYTES:
                worker.checkpoint()
        worker.checkpoint("everything")


def _records(rows: pa.RecordBatch, first_offset: int) -> list[Record]:
    """Return the rows as Kafka records with consecutive offsets, keyed by unit and timestamped now."""
    keys = rows["unit_id"].cast(pa.binary()).to_pylist()
    values = rows["value"].to_pylist()
    now_ms = Clock().now() // 1000
    return [Record(offset, now_ms, 0, key, value) for offset, key, value in zip(count(first_offset), keys, values)]


def _bad_row(rows: pa.RecordBatch, index: int, reason: str) -> BadRow:
    return BadRow(rows["file"][index].as_py(), rows["line"][index].as_py(), reason)
