"""Lets a restored lake repeat the deletions that its backup lacks, although nobody has kept their IDs.

Tombstones survive a restore in the damaged lake, and in a topic to which `evidence forget` copies them. They are
hashes, but an ID that has come back is in the lake again. So hashing the lake's texts finds it.
"""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import batched
from typing import Final, NamedTuple

import msgspec
import pyarrow as pa

from contracts.errors import KafkaError
from operations.forget.subjects import partition_rows, units_in_any_case
from operations.publishing import SyntheticMessage, publish
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from runtime.kafka.topics import create_forgotten_topic
from runtime.settings import Settings
from sinks.committing.lineage import lineages, read_lake_id
from sinks.formats.arrays import as_array
from sinks.maintenance.mentions import MentionEraser, possible_ids
from sinks.maintenance.tombstones import NOT_FORGOTTEN, TombstoneCutoff, TombstoneStore, any_case_id, salted_digest
from sinks.storage import Storage, open_storage
from unit_metrics.tasks.progress import Progress

_TOMBSTONES_PER_RECORD: Final = 5_000  # 360 kB


class Tombstones(NamedTuple):
    """Tombstones by digest, and the ID of the lake that has salted them. As JSON, it is a record of the topic."""

    lake_id: str
    cutoffs: dict[str, TombstoneCutoff]


def read_tombstones(lake: str) -> Tombstones:
    storage = open_storage(lake)
    lake_id = read_lake_id(storage)
    return Tombstones(lake_id, TombstoneStore(storage, lake_id).by_digest)


def read_copies(settings: Settings, *, only_with_key: bool = False) -> list[Tombstones]:
    """Return the tombstones in Kafka, of all lakes that read these topics. Raises KafkaError."""
    topic = settings.forgotten_topic
    reader = KafkaReader(settings)
    spans = {(topic, number): span for number, span in reader.spans(topic).items()}
    records = [record for _, _, batch in reader.read(spans) for record in batch]
    values = [record.value or b"" for record in records if record.key or not only_with_key]
    try:
        return [msgspec.json.decode(value, type=Tombstones) for value in values]
    except msgspec.DecodeError:
        raise KafkaError(f"{topic} has a record of another program; delete it with kafka-delete-records") from None


def copy_tombstones(settings: Settings) -> None:
    """Publish the lake's tombstones that Kafka lacks, so also those of earlier versions. Raises KafkaError.

    A record's key is the hash of its value, so compaction loses nothing. Records with the empty key of version 0.15.0
    and before are published again.
    """
    topic = settings.forgotten_topic
    own = read_tombstones(settings.lake)
    unpublished = {*own.cutoffs.items()}
    if not create_forgotten_topic(settings).made:
        unpublished.difference_update(*(copy.cutoffs.items() for copy in read_copies(settings, only_with_key=True)))

    messages = []
    for cutoffs in batched(unpublished, _TOMBSTONES_PER_RECORD, strict=False):
        value = msgspec.json.encode(Tombstones(own.lake_id, dict(cutoffs)))
        messages.append(SyntheticMessage(topic, sha256(value).hexdigest().encode(), value, Clock().now() // 1_000))
    publish(settings.librdkafka(), {topic: topic}, messages)


def lost_tombstones(own: Tombstones, copies: Iterable[Tombstones]) -> list[Tombstones]:
    """Return the tombstones of which a lake has an earlier cutoff or none, in one item per salt."""
    lost: dict[str, Tombstones] = {}
    for lake_id, cutoffs in copies:
        for digest, cutoff in cutoffs.items():
            known = own.cutoffs.get(digest, NOT_FORGOTTEN)
            if cutoff.union(known) != known:
                of_lake = lost.setdefault(lake_id, Tombstones(lake_id, {})).cutoffs
                of_lake[digest] = cutoff.union(of_lake.get(digest, known))
    return [*lost.values()]


def recover_ids(storage: Storage, lost: Sequence[Tombstones], progress: Progress) -> set[str]:
    """Return the IDs of these tombstones that occur anywhere in the lake's rows. Raises DamagedFile."""

    def is_lost(key: str) -> bool:
        return any(salted_digest(lake_id, key) in cutoffs for lake_id, cutoffs in lost)

    ids = set[str]()
    partitions = lineages(storage) if lost else []
    for done, lineage in enumerate(partitions):
        progress("Searching for forgotten IDs", done / len(partitions))
        for rows in partition_rows(storage, lineage, MentionEraser.searched_columns):
            texts = {text for column in rows.columns for text in _distinct_texts(as_array(column))}
            parts = texts.union(*map(possible_ids, texts))
            ids.update(part for part in parts if is_lost(part) or is_lost(any_case_id(part)))

    # A unit in other capitals may be another user, who has come since the request.
    return ids - {unit for unit in units_in_any_case(storage, ids) if not is_lost(unit)}


def _distinct_texts(array: pa.Array) -> Iterator[str]:
    """Yield the texts and numbers in a column of any depth."""
    if pa.types.is_dictionary(array.type):
        yield from _distinct_texts(array.dictionary)
    elif pa.types.is_struct(array.type):
        for child in array.flatten():
            yield from _distinct_texts(child)
    elif pa.types.is_nested(array.type):
        yield from _distinct_texts(array.values)
    elif pa.types.is_floating(array.type):
        yield from (str(number).removesuffix(".0") for number in array.unique().drop_null().to_pylist())
    else:
        yield from (text.decode(errors="replace") for text in array.cast(pa.binary()).unique().drop_null().to_pylist())
