"""Reads the events that were published so far: those in the lake, and those that no worker has stored yet."""

import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Final

import duckdb
import pyarrow as pa

from contracts.flags import ContractBook
from contracts.wire.columns import KINDS
from pipeline.validate.decoder import BatchDecoder
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader, OffsetSpan
from runtime.settings import Settings
from sinks.committing.lineage import LAKE_FILE, newest_manifests
from sinks.query_streams import stream_batches
from sinks.storage import open_storage
from unit_metrics.lake.connection import translated_errors
from unit_metrics.views import connect

_COLUMNS: Final = """
    SELECT kind, nullif(flag_key, '') AS flag_key, event, unit_id, epoch_us(event_time) AS time,
        coalesce(event_id, (checksum & 4294967295) || '@' || epoch_us(event_time)) AS identity,
        variation, model_route, failed
"""
STORED_EVENTS: Final = f"""{_COLUMNS}
    FROM (FROM events UNION ALL BY NAME FROM unjoined
        UNION ALL BY NAME FROM open_events UNION ALL BY NAME FROM unit_events)
"""


def published_events(
    settings: Settings, book: ContractBook, condition: str, max_unread: int = sys.maxsize
) -> Iterator[pa.RecordBatchReader]:
    """Yield the events that meet an SQL condition, with the columns of `STORED_EVENTS`. Raises KafkaError.

    It reads at most the last `max_unread` records of each partition from Kafka.
    """
    storage = open_storage(settings.lake)
    manifests = newest_manifests(storage) if storage.exists(LAKE_FILE) else []
    manifests = [manifest for manifest in manifests if not manifest.is_local]  # a trial has published nothing
    if manifests:
        with closing(connect(settings.lake, flag_views=False)) as lake, translated_errors(settings.lake):
            yield stream_batches(lake.sql(f"FROM ({STORED_EVENTS}) WHERE {condition}"), 100_000)

    stored = {
        (topic.name, manifest.partition): topic.next_offset
        for manifest in manifests
        for topic in manifest.topics.values()
    }
    reader = KafkaReader(settings)
    decoder = BatchDecoder(book, settings.max_value_bytes, settings.max_future)
    with duckdb.connect() as connection:
        for kind, topic in zip(KINDS, settings.topics, strict=True):
            unread = {
                (topic, number): OffsetSpan(max(first, stored.get((topic, number), 0), end - max_unread), end)
                for number, (first, end) in reader.spans(topic).items()
            }
            for _, _, records in reader.read(unread):
                decoded = decoder.decode(kind, topic, records, Clock().now())
                connection.register("decoded", pa.Table.from_batches([decoded.events, decoded.unit_events]))
                yield stream_batches(connection.sql(f"FROM ({_COLUMNS} FROM decoded) WHERE {condition}"), 100_000)
