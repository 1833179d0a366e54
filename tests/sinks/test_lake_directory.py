"""Nothing is written where a lake's volume is missing, and work goes on when it is back."""

import shutil

import pytest

from contracts.errors import StorageUnavailable
from sinks.committing.lineage import open_lake
from sinks.storage import open_location, open_storage
from tests.support.lake.auditing import audited
from tests.support.pipeline.lab import Lab, exposure

WRITES = {
    "create_once": lambda storage: storage.create_once("signals/a", b""),
    "replace": lambda storage: storage.replace("workers/a", b""),
    "write": lambda storage: storage.write("segments/a").__enter__(),
    "copy": lambda storage: storage.copy({"tables/a": "staging/a"}),
}
READS = {
    "read": lambda storage: storage.read("steps/a"),
    "exists": lambda storage: storage.exists("steps/a"),
    "list": lambda storage: storage.list("steps"),
    "versions": lambda storage: storage.versions("steps"),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_new_process_writes_nothing_into_an_empty_mount_point(tmp_path, write):
    with pytest.raises(StorageUnavailable, match=r"lake\.json is missing; mount the lake's volume"):
        write(open_storage(str(tmp_path)))
    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_lake_that_has_vanished_is_unavailable_and_not_empty(tmp_path, read):
    storage = open_storage(str(tmp_path / "lake"))
    assert storage.list("steps") == []
    open_lake(storage, lambda: "lake")
    storage.create_once("steps/a", b"step")

    (tmp_path / "lake").rename(tmp_path / "volume")
    with pytest.raises(StorageUnavailable):
        read(storage)
    (tmp_path / "volume").rename(tmp_path / "lake")
    assert read(storage)


def test_another_location_needs_no_lake(tmp_path):
    assert open_location(str(tmp_path / "results")).create_once("a", b"")


@pytest.mark.parametrize("hides_a_lake", [False, True])
def test_a_checkpoint_waits_for_the_volume(tmp_path, hides_a_lake):
    lake, volume = tmp_path / "lake", tmp_path / "volume"
    lab = Lab(storage=open_storage(str(lake)))
    open_lake(lab.storage, lambda: "lake")
    lab.publish("exposures", exposure("before", 0))
    writer = lab.reader()
    writer.checkpoint()

    lake.rename(volume)
    lake.mkdir()
    if hides_a_lake:
        open_lake(open_storage(str(lake)), lambda: "created before the volume was first mounted")
    lab.publish("exposures", exposure("meanwhile", 1))
    lab.read_all(writer)
    unsaved = writer.freeze()
    for _ in range(2):
        with pytest.raises(StorageUnavailable, match="mount the lake's volume"):
            writer.commit(unsaved)
    assert hides_a_lake or [*lake.iterdir()] == []

    shutil.rmtree(lake)
    volume.rename(lake)
    writer.commit(unsaved)
    writer.checkpoint("everything")
    assert sorted(fact["unit_id"] for fact in lab.rows("facts")) == ["before", "meanwhile"]
    assert audited(lab).clean
