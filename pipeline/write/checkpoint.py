"""The checkpoint: makes offsets, open events and output of one partition durable together.

The lake has the only durable state. Between checkpoints a worker holds in memory what it has read since the last one,
so a crash at any point costs time and nothing else. The steps, and what a crash after each of them leaves:

1. *freeze* (`PartitionReader.freeze`): copies the events, next offsets and watermark of one instant.
2. *stage*: everything the checkpoint adds is written and synced (`staging`), but no manifest names it. A crash leaves
   files that a later prune deletes.
3. *flush*: the brokers have acknowledged every dead letter and rerouted copy of a record before the frozen offsets, and
   every dead letter of the close. A crash leaves dead letters that the next attempt sends again; their headers name the
   record, so they can be told apart.
4. *commit*: the manifest exists. From this instant the checkpoint is in effect.
5. *publish*: see `sinks.committing.commit`, which compactions use too. After a crash, the next owner finishes it.
6. *prune*: likewise.
7. *report*: the offsets are committed to Kafka, for tools that show lag (`OwnedPartitions.report_offsets`).

Recovery only reads the newest manifest.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import KW_ONLY, dataclass
from typing import Literal

import pyarrow as pa

from contracts.durations import Duration, Instant
from pipeline.join.close import DEFAULT_CLOSE_MEMORY
from pipeline.write.dead_letters import DeadLetterFactory
from pipeline.write.partition_buffer import PartitionBuffer
from pipeline.write.staging import FailureHandler, StagedCheckpoint
from runtime.kafka.producer import OutgoingRecord
from sinks.committing.archives import archive_long_lists
from sinks.committing.commit import ManifestCommitter, detect_fencing
from sinks.committing.contract_store import ContractStore
from sinks.committing.manifest import Manifest, TopicState
from sinks.formats.parquet import FileOrigin
from sinks.storage import Storage

CloseMode = Literal["nothing", "due", "everything"]
"""Which windows a checkpoint closes. `due` means the windows that the watermark has passed."""


@dataclass
class CheckpointWriter:
    """Runs steps 2 to 6 for any partition. Calls block for as long as disks and brokers take.

    Use one partition from one thread at a time; different partitions may run at once.
    """

    storage: Storage
    contracts: ContractStore
    _: KW_ONLY
    send: Callable[[OutgoingRecord], None]
    flush: Callable[[], None]
    """Blocks until the brokers have acknowledged every record that was sent."""
    clock: Callable[[], Instant]
    new_id: Callable[[], str]
    """Returns a new hexadecimal name for each attempt."""
    allowed_lateness: Duration
    memory: int = DEFAULT_CLOSE_MEMORY
    """The approximate memory limit of a close, in bytes."""
    on_step: Callable[[str], None] = lambda _: None
    """Called with the name of each step as it begins, such as "stage" or "flush"."""
    on_close: Callable[[pa.Table], None] = lambda _: None
    """Called with flag key, marks and record counts of the facts of a close, once they are committed."""
    on_events: Callable[[Sequence[pa.RecordBatch], int], None] = lambda _events, _partition: None
    """Called with the new events and the partition, before they are committed; again if an attempt is repeated."""
    tolerated: FailureHandler = lambda _step, _partition: nullcontext()
    """Decides whether a failed merge or archive fails the checkpoint; by default it does."""
    must_postpone_close: Callable[[], bool] = lambda: False
    """Returns whether a running close must make way for other checkpoints."""

    def __post_init__(self) -> None:
        """Create the committer, which remembers failed attempts whose manifest may exist."""
        self._committer = ManifestCommitter(self.storage, self.on_step)

    def checkpoint(self, base: Manifest, unsaved: PartitionBuffer, closes: CloseMode = "nothing") -> Manifest:
        """Make `unsaved` durable on top of `base`, and close windows.

        Returns the new manifest. After StorageUnavailable, call it again with the same arguments. Raises Fenced if
        another writer has committed first: then nothing of `unsaved` is in the lake, and the partition must continue
        from the newest manifest. Raises KafkaUnavailable if `flush` gave up, or ClosePostponed; then nothing is
        committed.
        """
        already_committed = self._committer.finish_failed_commit(base)
        if already_committed is not None:
            return already_committed
        offsets = {topic: (first, unsaved.next_offsets[topic]) for topic, first in base.next_offsets.items()}
        stamp = FileOrigin.after(base, self.new_id(), offsets)
        self.on_events(unsaved.events, base.partition)
        self.on_step("stage")
        staging = StagedCheckpoint(
            self.storage, self.contracts, base, unsaved, stamp, self.tolerated, self.must_postpone_close
        )
        watermark = None if closes == "nothing" else unsaved.watermark
        if closes == "due" and watermark is not None:
            watermark = min(watermark, unsaved.close_limit) or None  # 0 if another partition is not read yet
        if closes == "everything" and watermark is None and (unsaved.events or base.segments):
            watermark = 0  # an empty topic can leave the watermark unknown, but all windows must still close
        with detect_fencing(self.storage, base):
            if watermark is None:
                staging.write_events()
            else:
                everything = closes == "everything"
                staging.write_close(
                    watermark, self.allowed_lateness, self.memory, everything=everything, now=self.clock()
                )
            staging.write_records()
        self.on_step("flush")
        dead_letters = DeadLetterFactory(base.group, base.pipeline_version)
        logs = {kind: base.log(topic.name) for kind, topic in base.topics.items()}
        # The dead letters are read lazily from segments, which another writer may have deleted.
        with detect_fencing(self.storage, base):
            for table in staging.dead_letters:
                for batch in table.to_batches(max_chunksize=1_000):
                    now = self.clock()
                    for row in batch.to_pylist():
                        self.send(dead_letters.for_unjoined(row, logs[row["kind"]], now))
                self.flush()
        self.flush()
        manifest = staging.manifest(self.clock())
        with self.tolerated("archive", base.partition):
            manifest = archive_long_lists(self.storage, manifest, stamp)

        def count_facts() -> None:
            for facts in staging.facts:
                self.on_close(facts)

        self._committer.commit(manifest, count_facts)
        return manifest


def first_manifest(
    *, partition: int, lake_id: str, group: str, version: str, topics: Mapping[str, TopicState]
) -> Manifest:
    """Return manifest number 0, on which a partition's first checkpoint builds; it is never stored."""
    return Manifest(
        seq=0,
        lake_id=lake_id,
        partition=partition,
        pipeline_version=version,
        group=group,
        writer="",
        committed_at=0,
        topics=dict(topics),
        first_windows={},
    )
