"""The contract of all storages, tested with each of them."""

import re
import threading
from collections.abc import Callable
from io import BytesIO
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from contracts.errors import DamagedFile, SettingsError
from sinks.storage import Storage, StoredFile, open_location, open_storage
from tests.support.lake.memory_storage import MemoryStorage


@pytest.fixture(params=["local", "memory", "s3"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Storage:
    if request.param == "memory":
        return MemoryStorage()
    return open_location(str(tmp_path / "lake" if request.param == "local" else request.getfixturevalue("bucket_lake")))


def put(storage: Storage, name: str, data: bytes = b"x") -> None:
    with storage.write(name) as sink:
        sink.write(data)


def test_create_once_creates_a_file_and_returns_true(storage: Storage) -> None:
    assert storage.create_once("a/b.json", b"{}")
    assert storage.read("a/b.json") == b"{}"


def test_create_once_keeps_an_existing_file(storage: Storage) -> None:
    storage.create_once("a", b"first")
    assert not storage.create_once("a", b"second")
    assert storage.read("a") == b"first"


def test_create_once_succeeds_in_one_of_many_threads(storage: Storage) -> None:
    succeeded: list[int] = []
    gate = threading.Barrier(8)

    def race(number: int) -> None:
        gate.wait()
        if storage.create_once("manifests/1", str(number).encode()):
            succeeded.append(number)

    threads = [threading.Thread(target=race, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [str(number).encode() for number in succeeded] == [storage.read("manifests/1")]
    assert storage.list("manifests") == ["manifests/1"]


def test_write_counts_bytes_and_keeps_their_crc(storage: Storage) -> None:
    with storage.write("a/b") as sink:
        assert sink.write(b"1234") == 4
        sink.write(memoryview(b"56789"))
        assert sink.tell() == 9
    assert storage.read("a/b") == b"123456789"
    assert (sink.size, sink.crc32) == (9, 0xCBF43926)  # the check value of CRC-32


def test_write_takes_arrow_buffers(storage: Storage) -> None:
    table = pa.table({"a": range(1000)})
    with storage.write("a.parquet") as sink:
        pq.write_table(table, sink)
    assert pq.read_table(BytesIO(storage.read("a.parquet"))) == table


def test_write_removes_the_file_when_its_block_raises(storage: Storage) -> None:
    def write_half() -> None:
        with storage.write("a/b") as sink:
            sink.write(b"1")
            raise RuntimeError("halfway")

    with pytest.raises(RuntimeError, match="halfway"):
        write_half()
    assert not storage.exists("a/b")


def test_a_copy_has_the_content_of_its_source(storage: Storage) -> None:
    put(storage, "staging/1.a", b"a")
    put(storage, "staging/1.b", b"b")
    storage.copy({"tables/facts/a": "staging/1.a", "tables/facts/b": "staging/1.b", "tables/events/b": "staging/1.b"})
    storage.delete("staging/1.a", "staging/1.b")
    assert storage.list("tables") == ["tables/events/b", "tables/facts/a", "tables/facts/b"]
    assert storage.read("tables/facts/a") == b"a"


def test_copies_can_be_repeated_and_skip_missing_files(storage: Storage) -> None:
    put(storage, "a", b"a")
    for _ in range(2):
        storage.copy({"b": "a", "c": "never there"})
    assert storage.read("b") == b"a"
    assert not storage.exists("c")


def test_deleting_a_missing_file_succeeds(storage: Storage) -> None:
    put(storage, "a")
    storage.delete("a")
    storage.delete("a")
    assert not storage.exists("a")


def test_several_files_are_deleted_at_once_whether_they_exist_or_not(storage: Storage) -> None:
    put(storage, "d/a")
    put(storage, "d/b")
    storage.delete("d/a", "d/none", "d/b")
    storage.delete()
    assert storage.list("d") == []


def test_list_returns_all_files_below_one_directory_sorted(storage: Storage) -> None:
    for name in ("p1/b", "p1/a/z", "p10/a", "p1/a0"):
        put(storage, name)
    assert storage.list("p1") == ["p1/a/z", "p1/a0", "p1/b"]


def test_list_of_a_missing_directory_is_empty(storage: Storage) -> None:
    assert storage.list("nowhere") == []


def written(storage: Storage, name: str, table: pa.Table) -> StoredFile:
    with storage.write(name) as sink:
        pq.write_table(table, sink)
    return StoredFile(name=name, rows=len(table), size=sink.size, crc32=sink.crc32)


def test_pyarrow_can_read_a_file_from_its_source(storage: Storage) -> None:
    table = pa.table({"a": [1, 2]})
    assert pq.read_table(storage.source(written(storage, "a.parquet", table))) == table


def test_a_modified_file_raises_damaged_file(storage: Storage) -> None:
    file = written(storage, "a.parquet", pa.table({"a": [1, 2]}))
    data = bytearray(storage.read("a.parquet"))
    storage.delete("a.parquet")
    data[9] ^= 1
    storage.create_once("a.parquet", bytes(data))
    with pytest.raises(DamagedFile, match=r"a\.parquet was changed after it was written; restore it from a backup"):
        storage.source(file)


@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda s: s.read("a"), id="read"),
        pytest.param(lambda s: s.source(StoredFile(name="a", rows=1, size=1, crc32=1)), id="source"),
    ],
)
def test_a_missing_file_raises_file_not_found(storage: Storage, read: Callable[[Storage], object]) -> None:
    with pytest.raises(FileNotFoundError):
        read(storage)


@pytest.mark.parametrize("name", ["", "/a", "a/", "a//b", "../a", "a/../../b", "a/.hidden"])
def test_a_name_outside_the_lake_or_hidden_is_refused(storage: Storage, name: str) -> None:
    with pytest.raises(ValueError, match="not a valid name in a lake"):
        storage.exists(name)


@pytest.mark.parametrize("url", ["s4://b/lake", "s3:/b/lake", "s3:", "s3://b/lake?x=1"])
def test_the_error_for_a_wrong_url_names_the_fix(url: str) -> None:
    with pytest.raises(SettingsError, match=rf"EVIDENCE_LAKE={re.escape(url)}: .*; write .*s3://bucket/prefix"):
        open_storage(url)
