"""Epochs are numbered by their first fact, which the manifests record."""

import pytest

from contracts.durations import DAY
from contracts.times import to_microseconds
from sinks.committing.commit import recover_partition
from sinks.committing.lineage import Lineage
from sinks.maintenance.retention import RetentionEnforcer
from sinks.maintenance.takeover import take_over
from sinks.retention_record import RetentionPolicy
from sinks.snapshot import list_snapshot
from tests.support.readout.releases import Play, at


@pytest.fixture
def play(tmp_path):
    """Three experiments. The first has no facts, and older events were loaded under the third."""
    play = Play(tmp_path, key="unused", factWindow="1h")
    play.edit(key="late")
    play.expose(5, "ada", "control")
    play.edit(close=False, key="backfill")
    play.expose(1, "bob", "control")
    play.work(close=False)
    play.lab.checkpoint(play.lab.writer(play.storage), close=True, everything=True)
    return play


def in_order(play):
    snapshot = list_snapshot(play.storage, "route")
    by_epoch = {snapshot.epochs[contract.version]: contract.experiment_key for contract in snapshot.contracts}
    return [by_epoch[number] for number in (1, 2, 3)]


def as_format_6(play):
    lineage = Lineage(play.storage, 0)
    lineage.commit(lineage.newest().successor("a", 0, (), schema_version=6, first_windows=None))


def upgrade(play):
    return take_over(play.storage, 0, version="1", clock=lambda: 0, new_id=lambda: "b")


def delete_facts(play):
    play.storage.delete(*play.storage.list("tables/facts"))


def test_the_first_fact_decides_and_no_fact_is_read(play):
    delete_facts(play)
    assert in_order(play) == ["backfill", "late", "unused"]


def test_an_earlier_format_has_the_same_numbers_before_and_after_its_upgrade(play):
    as_format_6(play)
    assert in_order(play) == ["backfill", "late", "unused"]
    upgrade(play)
    delete_facts(play)
    assert in_order(play) == ["backfill", "late", "unused"]


def test_a_lost_file_of_facts_does_not_stop_an_upgrade(play):
    as_format_6(play)
    delete_facts(play)
    assert upgrade(play).first_windows is None


def test_retention_changes_no_number(play):
    policy = RetentionPolicy(events=8 * DAY, facts=8 * DAY)
    retention = RetentionEnforcer(play.storage, policy, clock=lambda: to_microseconds(at(11)), new_id=lambda: "ab")
    retention.expire(recover_partition(play.storage, 0))
    assert len(play.storage.list("tables/facts")) == 1
    assert in_order(play) == ["backfill", "late", "unused"]
