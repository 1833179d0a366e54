"""A lake continues after its topics have changed or records were lost."""

import itertools
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest
from deltalake import DeltaTable

from contracts.durations import DAY
from contracts.errors import DamagedFile, Fenced, TopicsUnfit
from operations.dead_letters.reading import DeadLetterFilter, read_letters
from operations.forget.request import ErasureRequest
from readout.decide.readout import readout
from readout.observe.lake import observe
from sinks.committing.commit import recover_partition
from sinks.committing.lineage import newest_manifests
from sinks.maintenance.delta_log import update_logs
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.storage import open_storage
from tests.support.kafka.memory_cluster import Killed, Mortal, World
from tests.support.lake.auditing import replace_manifest, wrong
from tests.support.lake.searching import files_with
from tests.support.pipeline.lab import NOON, exposure, outcome
from tests.support.readout.slicing import slice_finely
from tests.support.readout.units import read_unit_path
from unit_metrics.views import read_with_retries

pytestmark = pytest.mark.nightly

CLOSED = [f"closed_{number}" for number in range(8)]
OPEN = [f"open_{number}" for number in range(8)]
FACTS = "SELECT count(*), sum(outcomes) FROM facts"


@pytest.fixture
def world(tmp_path: Path) -> World:
    """Give two partitions with eight facts and eight open windows, whose outcomes are unread."""
    world = World(tmp_path / "lake")
    for unit in CLOSED:
        world.publish(exposure(unit, 20), outcome(unit, 30))
    world.publish(*(exposure(unit, 100) for unit in OPEN))
    world.work()
    world.publish(*(outcome(unit, 101) for unit in OPEN))
    return world


def expire_first_day(world: World) -> None:
    retention = RetentionEnforcer(
        world.storage, RetentionPolicy(events=10 * DAY), clock=lambda: NOON + 10 * DAY, new_id=world.new_id
    )
    for number in range(world.cluster.partitions):
        retention.expire(recover_partition(world.storage, number))


def test_a_plan_explains_the_change_and_writes_nothing(world: World) -> None:
    assert world.adoption().plan().changes == []
    world.replace_cluster(3, mirror=True)
    plan = world.adoption(storage=Mortal(world.storage, 0)).plan()
    assert plan.changes[-1] == "The partition count changed from 2 to 3."
    assert (plan.generation, plan.open_events, plan.mirrored, plan.gaps) == (2, 8, 24, [])


@pytest.mark.slow
def test_adoption_can_be_killed_before_any_write(world: World, tmp_path: Path) -> None:
    world.cluster.grow(3)
    for life in itertools.count():
        storage = open_storage(str(shutil.copytree(world.lake, tmp_path / f"copy-{life}")))
        try:
            world.adoption(storage=Mortal(storage, life)).apply()
            break
        except Killed:
            assert sum(manifest.open_events for manifest in newest_manifests(storage)) == len(OPEN)
        world.adoption(storage=storage).apply()
        manifests = newest_manifests(storage)
        assert [manifest.generation for manifest in manifests] == [2, 2, 2]
        assert sum(segment.rows for manifest in manifests for segment in manifest.segments) == len(OPEN)
        assert {*storage.list("segments", "staging")} == {
            name for each in manifests for name in each.state_file_names()
        }
    assert life > 20


def test_workers_can_neither_commit_nor_start_while_topics_are_being_adopted(world: World) -> None:
    running = world.writer(0)
    world.cluster.grow(4)
    checked = []

    def try_to_work(step: str) -> None:
        if step == "switch":
            with pytest.raises(Fenced):
                world.step(running)
            with pytest.raises(TopicsUnfit, match="has not finished; run: evidence topics adopt"):
                world.writer(3)
            checked.append(step)

    world.adoption(try_to_work).apply()
    assert checked


def test_only_one_of_two_concurrent_adoptions_takes_effect(world: World) -> None:
    world.cluster.grow(4)
    with pytest.raises(Fenced, match="another command has started generation 2"):
        world.adoption(lambda step: step == "switch" and world.adoption().apply()).apply()
    world.work("everything")
    assert world.query(FACTS) == [(16, 16)]


@pytest.mark.slow
def test_a_closed_window_stays_closed_when_its_unit_joins_a_slower_partition(tmp_path: Path) -> None:
    world = World(tmp_path)
    world.publish(*(exposure(unit, 0) for unit in CLOSED))
    for hour in (100, 200):
        world.publish(*(exposure(unit, hour) for unit in OPEN))
        world.step(world.writer(0))
    world.cluster.grow(3)
    world.adoption().apply()
    world.publish(*(exposure(unit, 1) for unit in CLOSED))
    world.work("everything")
    assert world.query("SELECT unit_id FROM facts WHERE unit_id LIKE 'closed%' ORDER BY 1") == [*zip(CLOSED)]


@pytest.mark.slow
def test_expired_records_become_a_gap(world: World) -> None:
    unread = recover_partition(world.storage, 0).topics["outcome"].next_offset
    world.cluster.first["outcomes", 0] = unread + 1
    world.adoption().apply()
    world.work("everything")
    assert world.query(
        "SELECT topic, reason, first_offset, records, generation FROM gaps", FACTS, "SELECT sum(lost) FROM account"
    ) == [[("outcomes", "expired", unread, 1, 1)], [(16, 15)], [(1,)]]
    world.assert_sound()


def test_a_topic_that_is_replaced_without_a_mirror_may_have_lost_records(world: World) -> None:
    world.replace_cluster(2, mirror=False)
    gaps = world.adoption().apply()
    assert {(gap.topic, gap.reason, gap.records) for gap in gaps} == {
        ("exposures", "topic_replaced", None),
        ("outcomes", "topic_replaced", None),
    }


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [2, 3], ids=["first generation", "carried events"])
def test_lost_segments_become_gaps_and_block_no_query_of_facts(world: World, partitions: int) -> None:
    world.cluster.grow(partitions)
    world.adoption().apply()
    shutil.rmtree(f"{world.lake}/segments")
    assert world.query(FACTS) == [(8, 8)]
    with (
        pytest.raises(DamagedFile, match="evidence topics adopt"),
        read_with_retries(world.lake, lambda connection: connection.sql("SELECT unit_id FROM open_events").fetchall()),
    ):
        pass

    assert sum(gap.records for gap in world.adoption().apply()) == len(OPEN)
    world.work("everything")
    assert world.query(FACTS) == [(8, 8)]
    world.assert_sound()


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [2, 7])
def test_readouts_find_units_in_the_partitions_of_all_generations(tmp_path: Path, partitions: int) -> None:
    world = World(tmp_path / "lake", 5)
    for unit in CLOSED:
        world.publish(exposure(unit, 20), outcome(unit, 30))
    for hour in (100, 200):
        for unit in (f"later_{hour}_{number}" for number in range(40)):
            world.publish(exposure(unit, hour, "candidate"), outcome(unit, hour + 1, "candidate"))
        world.work()
        if hour == 100:
            world.replace_cluster(partitions, mirror=True)
            world.adoption().apply()

    [resolved] = readout(observe(world.lake, "route", datetime.now(UTC))).metrics
    assert (resolved.control_units, resolved.units) == (8, 40)
    for unit in CLOSED:
        [under] = read_unit_path(world.lake, unit).flags
        assert [record.kind for record in under.records] == ["exposure", "outcome"]


@pytest.mark.slow
def test_a_unit_that_returns_in_another_partition_counts_once_in_a_large_readout(tmp_path: Path, monkeypatch) -> None:
    world = World(tmp_path / "lake", 2)
    for hour in (100, 200):
        for unit in (f"returning_{number}" for number in range(40)):
            world.publish(exposure(unit, hour, "candidate"), outcome(unit, hour + 1, "candidate"))
        world.work("everything")
        if hour == 100:
            world.cluster.grow(5)
            world.adoption().apply()

    slice_finely(monkeypatch, calls_per_slice=30)
    assert observe(world.lake, "route", datetime.now(UTC)).units["candidate"] == 40


@pytest.mark.slow
def test_a_unit_with_late_events_can_be_looked_up_after_the_partition_count_shrinks(tmp_path: Path) -> None:
    world = World(tmp_path / "lake", 5)
    world.publish(*(exposure(f"later_{number}", 200) for number in range(40)))
    world.work()
    for unit in CLOSED:
        world.publish(exposure(unit, 20), outcome(unit, 30))
    world.work()
    world.replace_cluster(1, mirror=True)
    world.adoption().apply()
    assert {read_unit_path(world.lake, unit).flags[0].counts_as for unit in CLOSED} == {"control"}


@pytest.mark.slow
def test_adopting_mirrored_topics_does_not_restore_deleted_rows(world: World) -> None:
    world.work()
    ErasureRequest(world.lake, ["open_1"], clock=world.clock, new_id=world.new_id).run(lambda: "")
    expire_first_day(world)
    world.replace_cluster(3, mirror=True)
    world.adoption().apply()
    world.publish(exposure("open_1", 100), exposure("closed_1", 20))  # a mirror that lags, or a backfill
    world.work("everything")
    assert files_with(world.storage, "open_1") == []
    assert world.query(FACTS, "SELECT count(*) FROM events", "FROM unjoined") == [[(15, 15)], [(14,)], []]
    world.assert_sound()


@pytest.mark.slow
def test_maintenance_reaches_the_files_of_a_partition_that_is_no_longer_used(world: World) -> None:
    world.replace_cluster(1, mirror=True)
    world.adoption().apply()
    ErasureRequest(world.lake, [*CLOSED[:4], *OPEN[:4]], clock=world.clock, new_id=world.new_id).run(lambda: "")
    world.work("everything")
    expire_first_day(world)
    update_logs(world.lake, NOON)

    assert files_with(world.storage, "(closed|open)_[0-3]") == []
    assert world.query("SELECT DISTINCT unit_id FROM events ORDER BY 1") == [*zip(OPEN[4:])]
    assert DeltaTable(f"{world.lake}/tables/facts").count() == 8
    world.assert_sound()


def test_the_dead_letter_of_an_event_from_an_earlier_generation_names_its_original_position(world: World) -> None:
    world.publish(outcome("nobody", 102))
    world.work()
    world.replace_cluster(1, mirror=False, prefix="eu.")
    world.adoption().apply()
    world.publish(b"{", key=b"u")
    world.work("everything")
    [(old,)] = world.query("""SELECT concat_ws('/', topic, partition, "offset") FROM unjoined WHERE generation = 1""")
    letters = read_letters(world.cluster, ["eu.outcomes"], DeadLetterFilter(), former=["outcomes"])
    assert {letter.origin for letter in letters} == {old, "eu.outcomes/0/0@2"}


@pytest.mark.slow
def test_the_audit_finds_open_events_that_were_not_carried_over(world: World) -> None:
    world.replace_cluster(1, mirror=True)
    world.adoption().apply()
    replace_manifest(world.storage, recover_partition(world.storage, 0).model_copy(update={"segments": ()}))
    assert wrong(world.audit()) == {"account": {"without a fate": len(OPEN)}}


@pytest.mark.slow
def test_the_audit_counts_each_unit_of_an_earlier_generation_once(world: World) -> None:
    world.cluster.grow(3)
    world.adoption().apply()
    world.work()
    [facts] = [check for check in world.audit().checks if check.name == "facts"]
    assert facts.counts["units left out"] == len(OPEN)


@pytest.mark.slow
def test_the_audit_accepts_facts_whose_events_are_gone_from_lake_and_topics(world: World) -> None:
    expire_first_day(world)
    for topic, partition in itertools.product(("exposures", "outcomes"), range(2)):
        world.cluster.first[topic, partition] = sum(
            b"closed" in each.key for each in world.cluster.logs[topic][partition]
        )
    assert wrong(world.audit()) == {}
