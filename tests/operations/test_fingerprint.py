"""A readout's fingerprint changes with everything that the readout reads, and with little else."""

import pytest

from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import load_contract
from contracts.times import to_datetime
from contracts.wire.positions import PositionSet
from operations.readout_jobs.fingerprint import read_fingerprint
from operations.readout_jobs.freshness import ReadoutInputs, choose_refresh
from signals.store import SignalStore
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from sinks.waivers import Waiver, write_waiver
from tests.support.pipeline.lab import FLAG, NOON, Lab, exposure, outcome
from tests.support.signals.example import SIGNAL


class Scene:
    """A lake with the flags `route` and `other`."""

    def __init__(self, root, flag=FLAG):
        self.storage = LocalStorage(root)
        open_lake(self.storage, lambda: "lake")
        other = load_contract(FLAG.replace("key: route", "key: other"), "other.yaml")
        self.lab = Lab(contracts=(load_contract(flag, "route.yaml"), other))
        self.writer = self.lab.writer(self.storage)
        self.used = None
        self.add("exposures", exposure("a", 12))

    def add(self, topic, record, *, close=False):
        self.lab.publish(topic, record)
        for name in self.lab.logs:
            self.lab.read(self.writer, name, most=10, at_end=True)
        self.lab.checkpoint(self.writer, close=close)

    def other_traffic(self, hour):
        self.lab.now = NOON + (hour - 12) * HOUR
        self.add("exposures", exposure(f"at {hour}", hour, flagKey="other"), close=True)

    def has_changed(self, now=NOON):
        current = ReadoutInputs(now, fingerprint=read_fingerprint(str(self.storage.root), "route", now))
        used, self.used = self.used, current
        return choose_refresh(used, current) != "use"


@pytest.fixture
def scene(tmp_path):
    scene = Scene(tmp_path)
    assert [scene.has_changed(), scene.has_changed()] == [True, False]
    return scene


@pytest.mark.parametrize(
    "record",
    [outcome("a", 12.1), outcome("a", 12.1, flagKey=None, variation=None), outcome("a", 12.1, "typo")],
    ids=["of the flag", "without a flag", "refused"],
)
def test_a_single_record_changes_it(scene, record):
    scene.add("outcomes", record)
    assert scene.has_changed()


def test_traffic_of_another_flag_changes_it_only_until_its_windows_have_ended(scene):
    changes = []
    for hour in (12.5, 24 * 10, 24 * 11):
        scene.other_traffic(int(hour) + 1)
        changes.append(scene.has_changed())
    assert changes == [True, True, False]


def test_another_teams_junk_does_not_change_it(scene):
    scene.other_traffic(24 * 10)
    scene.has_changed()
    for junk in (b"{", outcome("a", 24 * 10, flagKey="theirs")):
        scene.lab.record_times["outcomes", len(scene.lab.logs["outcomes"])] = scene.lab.now
        scene.add("outcomes", junk)
        scene.other_traffic(24 * 11)
        assert not scene.has_changed()


def test_a_waiver_and_its_undo_change_it(scene):
    for is_undo in (False, True):
        write_waiver(scene.storage, Waiver(NOON, "published again", PositionSet([(1, "outcomes", 0, 0)]), is_undo))
        assert [scene.has_changed(), scene.has_changed()] == [True, False]


def test_it_expires_after_an_hour(scene):
    assert [scene.has_changed(NOON + HOUR - 1), scene.has_changed(NOON + 2 * HOUR - 1)] == [False, True]


def test_it_changes_when_the_decision_date_begins(tmp_path):
    midnight = NOON + DAY // 2
    scene = Scene(tmp_path, f"{FLAG}  decisionDate: {to_datetime(midnight).date()}\n")
    assert [scene.has_changed(midnight + shift) for shift in (-MINUTE, -1, 0)] == [True, False, True]


def test_only_its_own_signals_change_it(scene):
    for flag_key in ("other", "route"):
        SignalStore(scene.storage).add(SIGNAL.model_copy(update={"flag_key": flag_key, "id": flag_key.encode().hex()}))
        assert scene.has_changed() == (flag_key == "route")


def test_it_changes_with_the_files_of_a_warehouse_table(tmp_path):
    table = tmp_path / "refunds.csv"
    source = f"table: {table}, columns: {{unit: id, time: at, value: sum}}"
    metric = f"    refund: {{{source}, kind: mean, aggregate: sum, window: 1h, goal: decrease}}\n"
    scene = Scene(tmp_path / "lake", FLAG.replace("  metrics:\n", f"  metrics:\n{metric}"))
    scene.has_changed()
    for amount in (1, 22):
        table.write_text(f"id,at,sum\na,2026-01-01,{amount}\n")
        assert [scene.has_changed(), scene.has_changed()] == [True, False]
