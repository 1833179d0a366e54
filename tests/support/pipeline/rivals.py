"""Writers that compete for one partition, the faults that they meet, and what must hold in spite of these."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from contracts.dead_letters import DeadLetter
from contracts.errors import Fenced, KafkaUnavailable, StorageUnavailable
from pipeline.write.checkpoint import CloseMode
from tests.support.lake.compacting import Died, assert_published
from tests.support.lake.failing_storage import Effect, FailingStorage
from tests.support.pipeline.lab import FLAG, Lab, contract

if TYPE_CHECKING:
    from pipeline.write.partition_buffer import PartitionBuffer

STEPS: Final = ("commit", "publish", "prune", "flush", "stage", "begin")
"""The steps of a checkpoint, the most delicate first. A retry begins by looking for its earlier manifest."""

FLAGS: Final = {"route": "24h", "short": "2h", "long": "36h"}
_CONTRACTS: Final = tuple(
    contract(FLAG.replace("key: route", f"key: {flag}").replace("24h", window)) for flag, window in FLAGS.items()
)


@dataclass(frozen=True)
class Fault:
    """Strikes at a call to the storage, counted from 1 at the start of a step."""

    step: str
    call: int
    effect: Effect
    error: type[Exception] | None
    """`Died`, `StorageUnavailable`, or None if the call is only slow."""


def failing_lab() -> Lab:
    """Return a lab with three flags. Its `sent` has only the records that the brokers have acknowledged."""
    return Lab(storage=FailingStorage(), contracts=_CONTRACTS)


class Writer:
    """Acts as the owner of the partition: it retries after an outage, and starts again if it dies or is fenced."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.reaches_brokers = True
        self.faults_met = 0
        self.restart()

    def restart(self) -> None:
        """Lose all that is in memory, such as dead letters that are not yet acknowledged, and recover."""
        self._unacknowledged = []
        self._attempt: tuple[PartitionBuffer, CloseMode] | None = None
        self.worker = replace(self.lab, sent=self._unacknowledged).writer(on_step=self._begin)
        self.worker.checkpointer.flush = self._flush

    def checkpoint(
        self, closes: CloseMode, fault: Fault | None = None, meanwhile: Callable[[], object] = lambda: None
    ) -> None:
        """Make one attempt; after a failed attempt, repeat that one. `meanwhile` runs when the fault strikes."""
        self._attempt = self._attempt or (self.worker.freeze(), closes)
        self._fault = fault
        self._meanwhile = meanwhile
        try:
            self._commit(*self._attempt)
        except StorageUnavailable, KafkaUnavailable:
            assert fault or not self.reaches_brokers, "an attempt has failed without a cause"
        except Died, Fenced:
            self.restart()

    def catch_up(self, closes: CloseMode) -> None:
        """Take the partition over, and commit all its records."""
        self.restart()
        self.lab.read_all(self.worker)
        self.checkpoint(closes)

    def finish(self) -> None:
        """Decide all records. Restart only if fenced, since a restart would hide a wrong state in memory."""
        if self._attempt:
            self.checkpoint("nothing")
        self.checkpoint("nothing")
        self.lab.read_all(self.worker)
        self.checkpoint("everything")

    def _commit(self, unsaved: PartitionBuffer, closes: CloseMode) -> None:
        self._begin("begin")
        try:
            self.worker.commit(unsaved, closes)
        finally:
            self.lab.storage.repair()
        self._attempt = None
        assert self.worker.base.next_offsets == unsaved.next_offsets

    def _begin(self, step: str) -> None:
        if self._fault and self._fault.step == step:
            self.lab.storage.interrupt(self._fault.call, self._fault.effect, self._strike)

    def _strike(self) -> None:
        self.faults_met += 1
        self._meanwhile()
        if self._fault.error:
            raise self._fault.error("injected")

    def _flush(self) -> None:
        if self._unacknowledged and not self.reaches_brokers:
            raise KafkaUnavailable("injected")
        self.lab.sent += self._unacknowledged
        self._unacknowledged.clear()


def assert_consistent(lab: Lab) -> None:
    """Assert that the tables match the manifest, no record has two fates, and the brokers have each dead letter."""
    assert_published(lab)
    assert [record for record, fates in lab.fates().items() if len(fates) > 1] == []

    dead = [*lab.rows("refused"), *(row for row in lab.rows("unjoined") if row["is_dead_letter"])]
    letters = [DeadLetter.from_record(record.key, record.value, record.headers) for record in lab.sent]
    assert {(row["topic"], row["offset"]) for row in dead} <= {(letter.topic, letter.offset) for letter in letters}


def assert_complete(lab: Lab, expected: list[dict[str, Any]]) -> None:
    """Let the pending writes take effect. Then assert that each record has one fate, and the tables these rows."""
    for write in lab.storage.pending:
        write()
    assert_consistent(lab)
    assert set(lab.fates()) == {(topic, offset) for topic, log in lab.logs.items() for offset in range(len(log))}
    assert _sorted_rows(lab) == expected


def rows_without_faults(lab: Lab) -> list[dict[str, Any]]:
    """Return the rows of a lake whose only writer reads the same logs, and closes once."""
    other = Lab(logs=lab.logs, contracts=lab.contracts)
    other.checkpoint(other.reader(), close=True, everything=True)
    return _sorted_rows(other)


def _sorted_rows(lab: Lab) -> list[dict[str, Any]]:
    """Return all rows, without the number of the checkpoint that published them."""
    tables = ("facts", "events", "unjoined", "unit_events", "refused")
    return sorted((row | {"table": table, "checkpoint": None} for table in tables for row in lab.rows(table)), key=repr)
