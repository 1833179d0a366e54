"""A lab's lake under audit: its logs as topics, and damage done to its files and manifests."""

from collections.abc import Callable
from io import BytesIO
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.dead_letters import DLQ_SUFFIX
from contracts.records import Record
from operations.audit.audit import audit
from operations.audit.report import AuditReport
from operations.audit.topics import AuditedTopics
from sinks.committing.lineage import Lineage, open_lake
from sinks.committing.manifest import FileRef, Manifest
from sinks.formats.parquet import FileOrigin, write_parquet
from sinks.formats.tables import TABLES
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import NOON, TOPICS, Lab, exposure, outcome, unit_event


def busy_lab() -> Lab:
    """Return a lab whose lake has a row of every kind: facts, mismatches, late and open events, refusals, a segment."""
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 0), exposure("u2", 1, "candidate"), b"{", exposure("u3", 1))
    lab.publish("outcomes", outcome("u1", 2), outcome("u2", 3), outcome("nobody", 3), outcome("u1", 30))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    lab.publish("exposures", exposure("u4", 70))
    lab.publish("outcomes", outcome("u4", 71))
    lab.publish("guardrails", None, b"{}")
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    lab.publish("outcomes", outcome("u1", 4), unit_event("u1", 90, score=3, other=1, eventId="1"))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    return lab


def reader_of(lab: Lab) -> MemoryReader:
    """Return a reader of the lab's logs, and of the dead letters that it sent."""
    logs = {
        topic: {0: [Record(offset, NOON // 1000, 0, None, value) for offset, value in enumerate(log)]}
        for topic, log in lab.logs.items()
    }
    for topic in TOPICS:
        letters = [letter for letter in lab.sent if letter.topic == topic + DLQ_SUFFIX]
        logs[topic + DLQ_SUFFIX] = {
            0: [
                Record(offset, letter.timestamp, 0, letter.key, letter.value, tuple(letter.headers))
                for offset, letter in enumerate(letters)
            ]
        }
    return MemoryReader(logs, batch=7)


def topics_of(lab: Lab, **starts: int) -> AuditedTopics:
    """Return the lab's topics, to be read from the offsets `starts`."""
    return AuditedTopics(reader_of(lab), {(topic, 0): first for topic, first in starts.items()})


def audited(lab: Lab) -> AuditReport:
    """Audit the lab's lake with its topics."""
    return audit(lab.storage, topics_of(lab))


def wrong(found: AuditReport) -> dict[str, dict[str, int]]:
    """Return the number of faults by kind, for each check that found any."""
    return {check.name: check.wrong for check in found.checks if check.wrong}


def newest(storage: MemoryStorage) -> Manifest:
    manifest = Lineage(storage, 0).newest()
    assert manifest is not None
    return manifest


def replace_manifest(storage: MemoryStorage, manifest: Manifest) -> None:
    """Replace the manifest that has the same number; the checksum is valid."""
    name = Lineage(storage, manifest.partition).name(manifest.seq)
    storage.delete(name)
    storage.create_once(name, manifest.to_bytes())


def rewrite(lab: Lab, table: str, change: Callable[[list[dict[str, Any]]], list[dict[str, Any]]]) -> None:
    """Change the rows of the table's first file as a faulty pipeline would have: file and manifest agree."""
    manifest = newest(lab.storage)
    file = next(file for file in manifest.files if file.table == table)
    schema = TABLES[table]
    rows = pq.read_table(BytesIO(lab.storage.read(file.name))).to_pylist()
    lab.storage.delete(file.name)
    seq, writer = file.name.removesuffix(".parquet").rsplit("-", 2)[1:]
    stamp = FileOrigin(manifest.lake_id, 0, int(seq), writer, manifest.pipeline_version, {})
    written = write_parquet(lab.storage, file.name, pa.Table.from_pylist(change(rows), schema=schema), schema, stamp)
    changed = file.model_copy(update={"rows": written.rows, "size": written.size, "crc32": written.crc32})
    replace_manifest(lab.storage, with_file(manifest, file, changed))


def with_file(manifest: Manifest, file: FileRef, changed: FileRef) -> Manifest:
    files = tuple(changed if each == file else each for each in manifest.files)
    return manifest.model_copy(update={"files": files})
