"""A state machine of reading, checkpoint, close, crash and recovery, with two writers of one partition.

A crash may come at any call to the storage, and a bucket may still execute that call after another writer has taken
over. After every step the published tables match the newest manifest. At the end every record has one fate, and the
facts equal those of a run without crashes. Event times ascend over all topics, so that no event is late and the facts
depend on the events alone.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from contracts.errors import Fenced
from sinks.storage import Storage
from tests.support.lake.compacting import assert_published
from tests.support.pipeline.lab import TOPICS, Lab, exposure, outcome, unit_event

if TYPE_CHECKING:
    from operations.local_worker import LocalWorker

UNITS = st.sampled_from(["u1", "u2", "u3"])
VARIATIONS = st.sampled_from(["control", "candidate"])
WRITERS = st.sampled_from(["first", "second"])


class Died(Exception):
    """Raised by a call of the storage, as if the process had died."""


class CrashingStorage:
    """A writer's storage that raises `Died` at a chosen call, and keeps that call in `pending` if it is a write."""

    def __init__(self, storage: Storage, pending: list[Callable[[], object]]) -> None:
        self.calls_left = 0
        self._storage = storage
        self._pending = pending

    def __getattr__(self, name: str) -> Any:
        """Return a method that counts its calls."""
        attribute = getattr(self._storage, name)
        return partial(self._call, attribute) if callable(attribute) else attribute

    def create_once(self, name: str, data: bytes) -> bool:
        return bool(self._call(self._storage.create_once, name, data, changes=True))

    def copy(self, sources: Mapping[str, str]) -> None:
        for name, source in sources.items():
            self._call(self._storage.copy, {name: source}, changes=True)

    def delete(self, *names: str) -> None:
        for name in names:
            self._call(self._storage.delete, name, changes=True)

    def _call(self, method: Callable[..., object], *arguments: object, changes: bool = False) -> object:
        self.calls_left -= 1
        if self.calls_left == 0:
            if changes:
                self._pending.append(partial(method, *arguments))
            raise Died
        return method(*arguments)


class Checkpoints(RuleBasedStateMachine):
    """Two writers of one partition, each acting as its owner."""

    def __init__(self) -> None:
        super().__init__()
        self.lab = Lab()
        self.writers: dict[str, LocalWorker] = {}
        self.storages: dict[str, CrashingStorage] = {}
        self.pending: list[Callable[[], object]] = []
        self.hour = 0.0

    def start(self, who: str) -> None:
        self.storages[who] = CrashingStorage(self.lab.storage, self.pending)
        self.writers[who] = self.lab.writer(cast("Storage", self.storages[who]))

    @initialize()
    def begin(self) -> None:
        self.start("first")
        self.start("second")

    @rule(unit=UNITS, variation=VARIATIONS, step=st.sampled_from([0.0, 0.5, 5.0, 30.0]))
    def publish_exposure(self, unit: str, variation: str, step: float) -> None:
        self.hour = min(self.hour + step, 400)
        self.lab.publish("exposures", exposure(unit, self.hour, variation))

    @rule(unit=UNITS, variation=VARIATIONS, step=st.sampled_from([0.0, 0.5, 5.0]))
    def publish_outcome(self, unit: str, variation: str, step: float) -> None:
        self.hour = min(self.hour + step, 400)
        self.lab.publish("outcomes", outcome(unit, self.hour, variation))

    @rule(unit=UNITS)
    def publish_unit_event(self, unit: str) -> None:
        self.lab.publish("outcomes", unit_event(unit, self.hour))

    @rule()
    def publish_garbage(self) -> None:
        self.lab.publish("guardrails", b"{")

    @rule(who=WRITERS, topic=st.sampled_from([*TOPICS]), most=st.integers(1, 3))
    def read(self, who: str, topic: str, most: int) -> None:
        self.lab.read(self.writers[who], topic, most, at_end=True)

    @rule(who=WRITERS, close=st.booleans())
    def checkpoint(self, who: str, *, close: bool) -> None:
        try:
            self.lab.checkpoint(self.writers[who], close=close)
        except Fenced:
            self.start(who)

    @rule(who=WRITERS, close=st.booleans(), calls=st.integers(1, 40))
    def crash_in_a_checkpoint(self, who: str, calls: int, *, close: bool) -> None:
        left = calls

        def die(_operation: str, _name: str) -> None:
            nonlocal left
            left -= 1
            if not left:
                raise Died

        self.lab.storage.on_call = die
        try:
            self.lab.checkpoint(self.writers[who], close=close)
        except (Died, Fenced):
            pass
        finally:
            self.lab.storage.on_call = lambda _operation, _name: None
        self.start(who)

    @rule(who=WRITERS, close=st.booleans(), calls=st.integers(1, 12))
    def crash_during_a_call(self, who: str, calls: int, *, close: bool) -> None:
        self.storages[who].calls_left = calls
        with suppress(Died, Fenced):
            self.lab.checkpoint(self.writers[who], close=close)
        self.start(who)

    @precondition(lambda self: self.pending)
    @rule(number=st.integers(0, 9))
    def execute_a_pending_call(self, number: int) -> None:
        self.pending.pop(number % len(self.pending))()

    @rule(who=WRITERS)
    def crash_while_idle(self, who: str) -> None:
        self.start(who)

    @precondition(lambda self: self.writers)
    @invariant()
    def published_tables_match_the_manifest(self) -> None:
        assert_published(self.lab)

    @precondition(lambda self: self.writers)
    @invariant()
    def no_record_has_two_fates(self) -> None:
        assert [record for record, fates in self.lab.fates().items() if len(fates) > 1] == []

    def teardown(self) -> None:
        if not self.writers:
            return
        last = self.lab.writer()
        self.lab.read_all(last)
        self.lab.checkpoint(last, close=True, everything=True)
        for call in self.pending:
            call()
        everything = {(topic, offset) for topic, log in self.lab.logs.items() for offset in range(len(log))}
        assert set(self.lab.fates()) == everything
        assert sorted_rows(self.lab) == sorted_rows(without_crashes(self.lab))


def without_crashes(lab: Lab) -> Lab:
    """Return a lab with the same logs, read and closed once."""
    other = Lab(logs=lab.logs)
    writer = other.writer()
    other.read_all(writer)
    other.checkpoint(writer, close=True, everything=True)
    return other


def sorted_rows(lab: Lab) -> list[dict[str, Any]]:
    """Return all rows, without the number of the checkpoint that published them."""
    tables = ("facts", "events", "unjoined", "unit_events")
    rows = [{**row, "table": table} for table in tables for row in lab.rows(table)]
    return sorted(({name: cell for name, cell in row.items() if name != "checkpoint"} for row in rows), key=repr)


TestCheckpoints = Checkpoints.TestCase
TestCheckpoints.settings = settings(
    max_examples=settings.get_profile(settings.get_current_profile_name()).max_examples
    // 5,  # a run of 20 steps takes a second
    stateful_step_count=20,
)
