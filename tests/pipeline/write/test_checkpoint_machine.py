"""Two writers of one partition read, checkpoint, close, fail, retry, crash and recover.

Any call to the storage may fail, before or after it took effect, or take effect much later. The other writer may act
during that call. At the end every record has one fate, and the tables equal those of a run without faults. Event times
ascend over all topics, so that no event is late and the facts depend on the events alone.

The state machine draws the faults. The other tests go through them in order, so they need no luck.
"""

import itertools
import random
from functools import partial

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from contracts.errors import StorageUnavailable
from tests.support.join.thresholds import shrink
from tests.support.lake.compacting import Died
from tests.support.lake.failing_storage import EFFECTS
from tests.support.pipeline.lab import TOPICS, Lab, exposure, outcome, unit_event
from tests.support.pipeline.rivals import (
    FLAGS,
    STEPS,
    Fault,
    Writer,
    assert_complete,
    assert_consistent,
    failing_lab,
    rows_without_faults,
)

RIVAL_ACTS = {
    "waits": lambda _rival: None,
    "recovers": Writer.restart,
    "commits": lambda rival: rival.checkpoint("nothing"),
    "closes": lambda rival: rival.catch_up("due"),
    "prunes": lambda rival: [rival.catch_up("nothing") for _ in range(3)],
}
"""What the other writer does during a call. Three commits prune a manifest, whose number is then free again."""

ERRORS = (StorageUnavailable, Died, None)

UNITS = st.sampled_from(["u1", "u2", "u3"])
WRITERS = st.sampled_from([0, 1])
CLOSES = st.sampled_from(["due", "nothing"])
FAULTS = st.builds(
    Fault,
    step=st.sampled_from(STEPS),
    call=st.integers(1, 2) | st.integers(1, 20),
    effect=st.sampled_from(EFFECTS),
    error=st.sampled_from(ERRORS),
)


def publish_two_days(lab: Lab) -> None:
    """Publish a large flag and two small flags until hour 40. A close then writes to each table, and leaves events."""
    lab.publish("exposures", exposure("u1", 0), exposure("u1", 0, flagKey="short"), exposure("u2", 9, flagKey="long"))
    lab.publish("exposures", *(exposure(f"u{number}", 40) for number in range(8)))
    lab.publish("outcomes", outcome("u1", 2), outcome("nobody", 3), unit_event("u1", 4), outcome("u3", 40))
    lab.publish("guardrails", b"{")


class Checkpoints(RuleBasedStateMachine):
    """Two writers of one partition, each acting as its owner."""

    def __init__(self) -> None:
        super().__init__()
        self.lab = failing_lab()
        self.writers = [Writer(self.lab), Writer(self.lab)]
        self.hour = 40.0
        self.thresholds = pytest.MonkeyPatch()

    @initialize(thresholds=st.none() | st.integers(0, 999), is_empty=st.booleans())
    def begin(self, thresholds, is_empty) -> None:
        if thresholds is not None:  # segments are then merged and sorted, and lists are archived
            shrink(random.Random(thresholds), self.thresholds)  # noqa: S311
        if not is_empty:
            publish_two_days(self.lab)

    @rule(
        topic=st.sampled_from(["exposures", "outcomes"]),
        flag=st.sampled_from([*FLAGS]),
        units=st.lists(UNITS, min_size=1, max_size=8),
        variation=st.sampled_from(["control", "candidate"]),
        hours=st.sampled_from([0.0, 0.5, 5.0, 30.0]),
    )
    def publish_events(self, topic, flag, units, variation, hours) -> None:
        self.hour = min(self.hour + hours, 400)
        event = exposure if topic == "exposures" else outcome
        self.lab.publish(topic, *(event(unit, self.hour, variation, flagKey=flag) for unit in units))

    @rule(unit=UNITS)
    def publish_unit_event(self, unit) -> None:
        self.lab.publish("outcomes", unit_event(unit, self.hour))

    @rule()
    def publish_garbage(self) -> None:
        self.lab.publish("guardrails", b"{")

    @rule(who=WRITERS, topic=st.sampled_from([*TOPICS]), most=st.integers(1, 3))
    def read(self, who, topic, most) -> None:
        self.lab.read(self.writers[who].worker, topic, most, at_end=True)

    @rule(who=WRITERS, closes=CLOSES, reaches_brokers=st.booleans())
    def checkpoint(self, who, closes, reaches_brokers) -> None:
        writer = self.writers[who]
        writer.reaches_brokers = reaches_brokers
        writer.checkpoint(closes)
        writer.reaches_brokers = True

    @rule(who=WRITERS, closes=CLOSES, fault=FAULTS, rival=st.sampled_from([*RIVAL_ACTS]), lags=st.booleans())
    def checkpoint_with_a_fault(self, who, closes, fault, rival, lags) -> None:
        if not lags:
            self.lab.read_all(self.writers[who].worker)
        self.writers[who].checkpoint(closes, fault, partial(RIVAL_ACTS[rival], self.writers[1 - who]))

    @precondition(lambda self: self.lab.storage.pending)
    @rule(number=st.integers(0, 9))
    def execute_a_pending_write(self, number) -> None:
        pending = self.lab.storage.pending
        pending.pop(number % len(pending))()

    @rule(who=WRITERS)
    def crash_while_idle(self, who) -> None:
        self.writers[who].restart()

    @invariant()
    def the_lake_is_consistent(self) -> None:
        assert_consistent(self.lab)

    def teardown(self) -> None:
        try:
            self.writers[0].finish()
        finally:
            self.thresholds.undo()
        assert_complete(self.lab, rows_without_faults(self.lab))


TestCheckpoints = Checkpoints.TestCase
TestCheckpoints.settings = settings(max_examples=settings().max_examples // 5, stateful_step_count=20)


@pytest.fixture(scope="module")
def expected():
    lab = failing_lab()
    publish_two_days(lab)
    return rows_without_faults(lab)


def writer_with_a_segment() -> Writer:
    """Return a writer that has committed the exposures of two days, and has read the other records."""
    lab = failing_lab()
    publish_two_days(lab)
    writer = Writer(lab)
    lab.read(writer.worker, "exposures")
    writer.checkpoint("nothing")
    lab.read_all(writer.worker)
    return writer


def check_fault(fault: Fault, rival: str, closes: str, expected) -> bool:
    """Assert that the fault changes no row. Return whether the checkpoint made enough calls to meet the fault."""
    writer = writer_with_a_segment()
    writer.checkpoint(closes, fault, partial(RIVAL_ACTS[rival], Writer(writer.lab)))
    assert_consistent(writer.lab)
    writer.finish()
    assert_complete(writer.lab, expected)
    return writer.faults_met > 0


@pytest.mark.parametrize("rival", ["waits", "commits", "prunes"])
@pytest.mark.parametrize("effect", EFFECTS)
def test_a_retry_after_a_failed_commit_loses_and_doubles_nothing(effect, rival, expected) -> None:
    assert check_fault(Fault("commit", 1, effect, StorageUnavailable), rival, "nothing", expected)


@pytest.mark.parametrize("closes", ["nothing", "due"])
def test_the_brokers_have_all_dead_letters_once_the_manifest_exists(closes, expected) -> None:
    assert check_fault(Fault("commit", 1, "at once", Died), "waits", closes, expected)


@pytest.mark.parametrize("closes", ["nothing", "due"])
def test_nothing_is_committed_while_the_brokers_acknowledge_no_dead_letters(closes, expected) -> None:
    writer = writer_with_a_segment()
    writer.reaches_brokers = False
    writer.checkpoint(closes)
    assert Writer(writer.lab).worker.base.seq == 1

    writer.reaches_brokers = True
    writer.finish()
    assert_complete(writer.lab, expected)


@pytest.mark.parametrize("fault", [Fault(step, 1, "at once", StorageUnavailable) for step in STEPS[:3]], ids=STEPS[:3])
def test_facts_are_counted_once_although_the_retry_fails_too(fault, expected) -> None:
    writer = writer_with_a_segment()
    writer.checkpoint("everything", fault)
    writer.checkpoint("everything", Fault("begin", 1, "never", StorageUnavailable))
    writer.checkpoint("everything")

    assert (writer.faults_met, writer.worker.base.seq) == (2, 2)
    assert sum(map(len, writer.lab.published)) == len(writer.lab.rows("facts"))
    assert_complete(writer.lab, expected)


@pytest.mark.parametrize("large_rows", [1, 3])
def test_a_retry_loses_and_doubles_nothing_if_flags_have_their_own_files(large_rows, expected, monkeypatch) -> None:
    monkeypatch.setattr("sinks.formats.flag_groups.LARGE_IN_SEGMENTS", large_rows)
    monkeypatch.setattr("sinks.formats.flag_groups.LARGE_IN_TABLES", large_rows)
    assert check_fault(Fault("publish", 2, "later", StorageUnavailable), "recovers", "due", expected)


def test_merging_files_and_dividing_them_by_flag_changes_no_row(monkeypatch) -> None:
    writer = writer_with_a_segment()
    lab = writer.lab
    with monkeypatch.context() as patch:
        patch.setattr("sinks.formats.flag_groups.LARGE_IN_SEGMENTS", 3)
        patch.setattr("pipeline.write.segment_plans._SIZE_CLASSES", {1_000: 2})
        for hour in range(41, 80, 8):
            flags = ["route"] * 4 + ["short", "long"]
            lab.publish("exposures", *(exposure(f"u{hour}-{n}", hour, flagKey=flag) for n, flag in enumerate(flags)))
            writer.catch_up("due")
        writer.finish()
    assert_complete(lab, rows_without_faults(lab))


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("effect", "error"), [("at once", StorageUnavailable), ("never", None)])
def test_another_writer_may_close_during_any_call(effect, error, expected) -> None:
    for call in itertools.count(1):
        if not check_fault(Fault("begin", call, effect, error), "closes", "due", expected):
            break
    assert call > 20
