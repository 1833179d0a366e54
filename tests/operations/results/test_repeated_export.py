"""A repeated export writes only what has changed, and keeps nothing that the lake has deleted."""

from datetime import UTC, datetime, timedelta

import pyarrow.parquet as pq
import pytest

from contracts.errors import StorageUnavailable
from operations.forget.request import ErasureRequest
from operations.results.export import ExportDestination, FlagExport
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import Lab, exposure, outcome
from tests.support.readout.releases import Play

pytestmark = pytest.mark.slow


class Scene:
    """A lake with calls on two days, and its daily export."""

    def __init__(self, root, **fields):
        self.storage = LocalStorage(root / "lake")
        open_lake(self.storage, lambda: "lake")
        self.lab = Lab()
        self.folder = root / "my [results]" / "route"
        calls = [exposure(unit, hour, **fields) for unit, hour in (("ada", 12), ("bob", 36), ("cy", 37))]
        self.add(calls, [outcome("ada", 12.1)])
        self.export = self.new_export("daily")
        self.first_day, self.second_day = self.written_calls()

    def new_export(self, layout):
        lake = str(self.storage.root)
        return FlagExport(lake, "route", ExportDestination(str(self.folder.parent), lake), layout)

    def add(self, exposures=(), outcomes=(), **options):
        self.lab.publish("exposures", *exposures)
        self.lab.publish("outcomes", *outcomes)
        writer = self.lab.writer(self.storage)
        self.lab.read_all(writer)
        self.lab.checkpoint(writer, **({"close": False} | options))

    def written(self, **later):
        return self.export.run(datetime.now(UTC) + timedelta(**later)).written

    def written_calls(self):
        return [name for name in self.written() if name.startswith("calls")]

    def files(self):
        return {str(file.relative_to(self.folder)) for file in self.folder.rglob("*.*")}

    def callers(self):
        return pq.read_table(self.folder / "calls")["unit_id"].to_pylist()


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


@pytest.mark.nightly
def test_only_the_days_that_changed_are_written(tmp_path):
    scene = Scene(tmp_path, attributes={"plan": "free"})
    assert scene.written() == []
    scene.add([exposure("dan", 38, attributes={"plan": "free"})])
    assert scene.written() == ["units.parquet", scene.second_day, "segments.parquet", "metrics.parquet"]
    scene.add(outcomes=[outcome("ada", 12.2)])
    assert scene.written_calls() == [scene.first_day]
    scene.add(close=True, everything=True)
    assert scene.written_calls() == []
    assert scene.written(hours=1) == ["units.parquet", "segments.parquet", "metrics.parquet"]
    assert scene.callers() == ["ada", "bob", "cy", "dan"]


@pytest.mark.nightly
def test_missing_attributes_are_null_until_the_window_closes(scene):
    assert pq.read_table(scene.folder / "calls")["attributes"].to_pylist() == [None] * 3
    scene.add(close=True, everything=True)
    scene.written()
    assert pq.read_table(scene.folder / "calls")["attributes"].to_pylist() == [[]] * 3


@pytest.mark.nightly
def test_one_file_of_calls_is_the_same_if_it_is_read_and_sorted_in_pieces(scene, monkeypatch):
    def export():
        scene.new_export("file").run(datetime.now(UTC))
        return pq.read_table(scene.folder / "calls.parquet")

    at_once = export()
    monkeypatch.setattr("unit_metrics.views.calls.ROWS_PER_SQL_PART", 1)
    monkeypatch.setattr("unit_metrics.views.calls.ROWS_PER_PASS", 2)
    assert export() == at_once


@pytest.mark.nightly
def test_a_new_field_becomes_a_column_of_all_days(scene):
    scene.add(outcomes=[outcome("bob", 36.1, stars=4)])
    assert scene.written_calls() == [scene.first_day, scene.second_day]
    assert pq.read_table(scene.folder / "calls")["stars"].to_pylist() == [None, 4, None]


@pytest.mark.nightly
def test_forgotten_units_disappear_and_so_does_a_day_without_calls(scene):
    request = ErasureRequest(str(scene.storage.root), ["ada", "bob"], clock=lambda: scene.lab.now, new_id=lambda: "a1")
    request.run(lambda: "")
    assert scene.written_calls() == [scene.second_day]
    assert scene.callers() == ["cy"]


@pytest.mark.nightly
def test_a_forgotten_id_disappears_from_the_attributes_and_segments_of_other_units(tmp_path):
    play = Play(tmp_path / "lake", attributes=["invited_by"])
    for day, unit, variation in play.units(0, 1, 200):
        play.call(day, unit, variation, ran={"attributes": {"invited_by": ("ada_77", "bob_88")[play.count % 2]}})
    play.call(1, "ada_77", "control", ran={"segments": ["friends of ada_77"]})
    play.call(1, "cy", "control", ran={"segments": ["friends of ada_77"]})
    play.work()
    export = FlagExport(str(play.root), "route", ExportDestination(str(tmp_path / "results"), str(play.root)), "none")

    def tables_with(text):
        folder = export.run(datetime.now(UTC)).directory
        tables = {name: pq.read_table(f"{folder}/{name}.parquet").to_pylist() for name in ("units", "segments")}
        return [name for name, rows in tables.items() if text in str(rows)]

    assert tables_with("ada_77") == ["units", "segments"]
    ErasureRequest(str(play.root), ["ada_77"], clock=lambda: play.lab.now, new_id=lambda: "a1").run(lambda: "")
    assert (tables_with("ada_77"), tables_with("bob_88")) == ([], ["units", "segments"])


def test_a_deleted_file_is_written_again(scene):
    (scene.folder / scene.first_day).unlink()
    assert scene.written_calls() == [scene.first_day]


@pytest.mark.nightly
def test_everything_is_written_after_a_failed_upload(scene, monkeypatch):
    def fail(*_):
        raise StorageUnavailable("no answer")

    scene.add([exposure("dan", 38)])
    with monkeypatch.context() as patch:
        patch.setattr(LocalStorage, "replace", fail)
        with pytest.raises(StorageUnavailable):
            scene.written()
    assert scene.written_calls() == [scene.first_day, scene.second_day]


def test_a_folder_has_the_calls_of_one_layout_and_keeps_other_files(scene):
    (scene.folder / "calls" / "notes.txt").touch()
    others = {"units.parquet", "segments.parquet", "metrics.parquet", "calls/notes.txt"}
    daily = {scene.first_day, scene.second_day, "_calls.json"}
    for layout, calls in ((None, daily), ("file", {"calls.parquet"}), ("none", set())):
        scene.new_export(layout).run(datetime.now(UTC))
        assert scene.files() == others | calls
