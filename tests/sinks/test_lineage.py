"""The chain of manifests of a partition: commits, fencing, and concurrent readers."""

from collections.abc import Callable
from pathlib import Path

import pytest

from contracts.errors import DamagedFile, Fenced, LakeError
from sinks.committing.lineage import LAKE_FILE, Lineage, lineages, newest_manifests, open_lake, read_lake_id
from sinks.storage import LocalStorage, Storage, open_storage
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import manifest


@pytest.fixture(params=["local", "memory"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Storage:
    return LocalStorage(tmp_path) if request.param == "local" else MemoryStorage()


def committed(storage: Storage, *seqs: int) -> Lineage:
    lineage = Lineage(storage, 3)
    for seq in seqs:
        lineage.commit(manifest(seq))
    return lineage


def test_a_partition_without_a_commit_has_no_newest_manifest(storage: Storage) -> None:
    assert Lineage(storage, 3).newest() is None


def test_the_newest_manifest_has_the_highest_number(storage: Storage) -> None:
    lineage = committed(storage, 9, 10, 11)
    assert lineage.newest() == manifest(11)
    assert lineage.seqs() == [9, 10, 11]
    assert lineage.at(10) == manifest(10)


def test_manifest_file_names_sort_in_checkpoint_order(storage: Storage) -> None:
    assert Lineage(storage, 3).name(12) == "manifests/p00003/000000000012.json"


def test_other_files_in_the_directory_are_not_manifests(storage: Storage) -> None:
    lineage = committed(storage, 1)
    storage.create_once("manifests/p00003/000000000002.json.bak", b"")
    storage.create_once("manifests/p00003/sub/000000000003.json", b"")
    assert lineage.seqs() == [1]


def test_a_writer_is_fenced_if_its_manifest_number_is_taken(storage: Storage) -> None:
    lineage = committed(storage, 1)
    with pytest.raises(
        Fenced, match="partition 3: checkpoint 1 comes too late, another writer has committed 1; recover"
    ):
        lineage.commit(manifest(1, writer="b"))
    assert lineage.at(1).writer == "a"


def test_a_writer_is_fenced_if_a_manifest_with_its_number_existed_and_was_deleted(storage: Storage) -> None:
    """A writer hung while others committed up to 50 and pruned up to 39. Number 11 is free, but must not be used."""
    lineage = committed(storage, 39, 40)
    with pytest.raises(Fenced, match="checkpoint 11 comes too late, another writer has committed 40"):
        lineage.commit(manifest(11, writer="b"))
    assert lineage.seqs() == [39, 40]


def reading(then: Callable[[MemoryStorage], None]) -> MemoryStorage:
    """Return a storage that calls `then` once, between the first listing of manifests and the next read."""
    pending = [then]

    def on_call(operation: str, _name: str) -> None:
        if operation == "read" and pending:
            pending.pop()(memory)

    memory = MemoryStorage(on_call)
    return memory


def test_newest_tries_again_if_a_manifest_is_pruned_meanwhile() -> None:
    def commit_meanwhile(storage: MemoryStorage) -> None:
        storage.delete(committed(storage, 2, 3).name(1))

    lineage = committed(reading(commit_meanwhile), 1)
    assert lineage.newest() == manifest(3)


def test_an_unreadable_listed_manifest_is_reported_as_damaged() -> None:
    def gone(operation: str, name: str) -> None:
        if operation == "read":
            raise FileNotFoundError(name)

    storage = MemoryStorage()
    lineage = committed(storage, 1)
    storage.on_call = gone
    with pytest.raises(DamagedFile, match=r"manifests/p00003/000000000001\.json is listed but cannot be opened"):
        lineage.newest()


def test_a_damaged_newest_manifest_is_an_error(storage: Storage) -> None:
    """Using the previous one instead would publish rows twice."""
    lineage = committed(storage, 1)
    storage.create_once(lineage.name(2), manifest(2).to_bytes()[:-100])
    with pytest.raises(DamagedFile, match=r"manifests/p00003/000000000002\.json is not a manifest"):
        lineage.newest()


def test_a_renamed_manifest_is_reported_as_damaged(storage: Storage) -> None:
    lineage = committed(storage, 1)
    storage.create_once(lineage.name(2), manifest(1).to_bytes())
    with pytest.raises(DamagedFile, match=r"000000000002\.json holds manifest 1 of partition 3"):
        lineage.newest()


def test_reading_a_missing_manifest_raises_file_not_found(storage: Storage) -> None:
    with pytest.raises(FileNotFoundError):
        Lineage(storage, 3).at(1)


def test_only_partitions_with_a_manifest_have_a_lineage(storage: Storage) -> None:
    for partition in (11, 2):
        Lineage(storage, partition).commit(manifest(partition=partition))
    storage.create_once("manifests/p00007/notes.txt", b"")
    assert [lineage.partition for lineage in lineages(storage)] == [2, 11]


def test_only_manifests_that_have_changed_are_read_again(bucket_lake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = open_storage(bucket_lake)
    for partition in (2, 11):
        Lineage(storage, partition).commit(manifest(partition=partition))
    known = newest_manifests(storage)
    seq = known[0].seq + 1
    Lineage(storage, 5).commit(manifest(seq, partition=5))
    of_another_process = Lineage(storage, 11).name(seq)
    storage.replace(of_another_process, manifest(seq, partition=11).to_bytes())

    read, download = [], storage._download  # noqa: SLF001 - each GET goes through it
    monkeypatch.setattr(storage, "_download", lambda name: read.append(name) or download(name))
    for _ in range(2):
        assert [(each.partition, each.seq) for each in newest_manifests(storage)] == [(2, seq - 1), (5, seq), (11, seq)]
    assert read == [of_another_process]


def test_a_lake_keeps_its_first_id(storage: Storage) -> None:
    ids = iter(["one", "two"])
    assert open_lake(storage, lambda: next(ids)) == "one"
    assert open_lake(storage, lambda: next(ids)) == "one"
    assert read_lake_id(storage) == "one"


def test_two_workers_that_create_a_lake_at_once_get_the_same_id(storage: Storage) -> None:
    def new_id() -> str:
        open_lake(storage, lambda: "other")
        return "mine"

    assert open_lake(storage, new_id) == "other"


def test_the_error_for_a_missing_lake_names_the_fix(storage: Storage) -> None:
    with pytest.raises(LakeError, match=r"lake\.json is missing; set EVIDENCE_LAKE, or start a worker"):
        read_lake_id(storage)


@pytest.mark.parametrize("text", ["", "{", "[]", '{"lake_id": "x"}', '{"lake_id": "x", "schema_version": "y"}'])
def test_the_error_for_a_damaged_lake_file_says_where_to_find_its_id(storage: Storage, text: str) -> None:
    storage.create_once(LAKE_FILE, text.encode())
    with pytest.raises(DamagedFile, match="restore it, or write the lake_id of any manifest to it"):
        read_lake_id(storage)


def test_a_lake_with_a_later_schema_version_is_an_error(storage: Storage) -> None:
    storage.create_once(LAKE_FILE, b'{"lake_id": "x", "schema_version": 99}')
    with pytest.raises(LakeError, match="schema version 99, this software reads up to 12; upgrade it"):
        read_lake_id(storage)
