"""Behaviour specific to buckets: repeated requests, unsuitable stores, and the file cache."""

import fcntl
import os
import random
import re
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from obstore.exceptions import AlreadyExistsError, GenericError
from obstore.store import MemoryStore

from contracts.errors import DamagedFile, SettingsError, StorageUnavailable
from sinks.committing.lineage import open_lake
from sinks.formats.segments import open_segment, write_sorted_segment
from sinks.storage import StoredFile, bucket, open_storage
from sinks.storage.bucket_files import BucketFiles
from sinks.storage.file_cache import FileCache, cache_of
from sinks.storage.protocol import BLOCK_BYTES
from sinks.storage.temporary import process_directory
from tests.support.lake.compacting import compact_lake, copy_lake, lab_with_small_files
from tests.support.lake.faulty_store import FaultyStore, faulty_store
from tests.support.lake.rows import events, stamp
from tests.support.pipeline.lab import Lab, exposure
from tests.support.threads import race
from unit_metrics.views import connect

pytestmark = pytest.mark.nightly


@pytest.fixture
def store(s3: str, bucket_lake: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyStore]:
    """Give a store whose faults can be set."""
    with faulty_store(s3, seed=7) as faulty:
        monkeypatch.setenv("AWS_ENDPOINT_URL", faulty.endpoint)
        yield faulty


@pytest.mark.slow
def test_create_once_recognises_its_own_object_after_a_lost_answer(store: FaultyStore, bucket_lake: str) -> None:
    """The call succeeds or raises StorageUnavailable. When repeated, it recognises the object that it has created."""
    storage = open_storage(bucket_lake)
    storage.create_once("first", b"")
    store.lost = 0.5
    for number in range(10):
        while True:
            try:
                assert storage.create_once(f"manifests/{number}", b"mine")
                break
            except StorageUnavailable:
                continue
    assert store.faults["lost"] > 3
    store.lost = 0
    assert not storage.create_once("manifests/1", b"another's")


def test_a_segment_that_this_process_wrote_is_not_fetched(store: FaultyStore, bucket_lake: str) -> None:
    storage, other = open_storage(bucket_lake), open_storage(bucket_lake)
    with storage.write("a.parquet") as sink:
        pq.write_table(pa.table({"a": [1]}), sink)
    file = StoredFile(name="a.parquet", rows=1, size=sink.size, crc32=sink.crc32)
    store.requests.clear()
    for reader in (storage, other, other):
        assert pq.ParquetFile(reader.source(file)).metadata.num_rows == 1
    assert not store.requests

    cache_of(bucket_lake).evict(file.name)
    first, second = other.source(file), storage.source(file)
    assert Path(first).samefile(second)
    assert store.requests == {"GET": 1}


def large_segment(storage):
    """Write a segment of ten batches, each about as large as a block."""
    rng = random.Random(1)  # noqa: S311
    rows = events(*({"offset": offset, "value": rng.randbytes(BLOCK_BYTES)} for offset in range(10)))
    segment = write_sorted_segment(storage, rows, np.arange(10), stamp(), 0)
    return segment, rows


def test_only_the_blocks_that_are_read_are_downloaded(store, bucket_lake, monkeypatch) -> None:
    monkeypatch.setattr("sinks.formats.segments._SORTED_BATCH_ROWS", 1)
    storage = open_storage(bucket_lake)
    segment, rows = large_segment(storage)

    def read(number):
        store.requests.clear()
        batch = open_segment(segment, storage.partial_source(segment)).batches[number](["value"])
        assert batch["value"][0] == rows["value"][number]
        return store.requests.total()

    assert read(5) == 0, "this process wrote it"
    cache_of(bucket_lake).evict_pieces()
    assert read(5) == 4, "the first block, the last, and the two with the batch"
    assert read(5) == 0


def test_no_block_of_a_cached_whole_file_is_downloaded(store, bucket_lake) -> None:
    storage = open_storage(bucket_lake)
    segment, _ = large_segment(storage)
    cache_of(bucket_lake).evict_pieces()
    storage.source(segment)
    store.requests.clear()
    assert [*open_segment(segment, storage.partial_source(segment)).tables(["value"])]
    assert not store.requests


def test_a_changed_block_is_noticed_when_it_is_read(bucket_lake, monkeypatch) -> None:
    monkeypatch.setattr("sinks.formats.segments._SORTED_BATCH_ROWS", 1)
    storage = open_storage(bucket_lake)
    segment, _ = large_segment(storage)
    content = bytearray(storage.read(segment.name))
    content[len(content) // 2] ^= 1
    storage.replace(segment.name, bytes(content))
    cache_of(bucket_lake).evict_pieces()

    with pytest.raises(DamagedFile, match="was changed after it was written"):
        [*open_segment(segment, storage.partial_source(segment)).tables(["value"])]


def test_a_segment_without_checksums_of_its_blocks_is_copied_whole(bucket_lake) -> None:
    storage = open_storage(bucket_lake)
    segment, _ = large_segment(storage)
    path = storage.partial_source(segment.model_copy(update={"block_crcs": ()}))
    assert Path(path).read_bytes() == storage.read(segment.name)


def test_a_segment_that_is_larger_than_the_cache_is_read_within_its_limit(bucket_lake, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr("sinks.storage.file_cache.MAX_CACHE_BYTES", 3 * BLOCK_BYTES)
    monkeypatch.setattr("sinks.formats.segments._SORTED_BATCH_ROWS", 1)
    storage = open_storage(bucket_lake)
    segment, rows = large_segment(storage)

    batches = open_segment(segment, storage.partial_source(segment)).tables(["value"])
    for batch, value in zip(batches, rows["value"], strict=True):
        assert batch["value"][0] == value
        assert 0 < sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file()) <= 3 * BLOCK_BYTES


def test_a_store_that_ignores_conditional_writes_is_refused_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    class IgnoresConditions(MemoryStore):
        def put(self, path: str, file: Any, **_: Any) -> Any:
            return super().put(path, file)

    shared = IgnoresConditions()
    monkeypatch.setattr(bucket, "from_url", lambda *_, **__: shared)
    for _ in range(2):
        with pytest.raises(SettingsError, match=r"this store ignores conditional writes .*; use S3, Google Cloud"):
            open_lake(open_storage("s3://careless/lake"), lambda: "lake")


def test_a_store_that_refuses_conditional_writes_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    class Old(MemoryStore):
        def put(self, *_: object, **__: object) -> Any:
            raise GenericError("Server returned non-2xx status code: 501 Not Implemented")

    monkeypatch.setattr(bucket, "from_url", lambda *_, **__: Old())
    with pytest.raises(StorageUnavailable, match=r"rejects conditional writes \(If-None-Match\); use S3"):
        open_storage("s3://old/lake").create_once("a", b"")


def test_a_copy_checks_that_its_source_exists_whatever_the_store_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """SeaweedFS answers 400 where others answer 404."""

    class RefusesCopies(MemoryStore):
        def copy(self, *_: object, **__: object) -> Any:
            raise GenericError("Server returned non-2xx status code: 400 Bad Request")

    store = RefusesCopies()
    monkeypatch.setattr(bucket, "from_url", lambda *_, **__: store)
    storage = open_storage("s3://weed/lake")
    storage.copy({"b": "published by another worker"})
    storage.create_once("a", b"x")
    with pytest.raises(StorageUnavailable, match=r"cannot copy s3://weed/lake/b: .* 400 Bad Request"):
        storage.copy({"b": "a"})


def test_on_azure_a_copy_is_complete_when_its_source_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    class CopiesLater(MemoryStore):
        def copy(self, _: str, to: str, **__: Any) -> Any:
            self.put(to, b"")

    store = CopiesLater()
    monkeypatch.setattr(bucket, "from_url", lambda *_, **__: store)
    monkeypatch.setattr(bucket, "AzureStore", CopiesLater)
    writer, other = open_storage("az://evidence/lake"), open_storage("az://evidence/lake")
    with writer.write("staging/a") as sink:
        sink.write(b"x")
    for number, storage in enumerate((writer, other)):
        storage.copy({f"tables/{number}": "staging/a", f"tables/none{number}": "staging/none"})
    writer.delete("staging/a")
    assert writer.list("tables") == ["tables/0", "tables/1"]
    assert {writer.read(name) for name in writer.list("tables")} == {b"x"}


@pytest.mark.parametrize("conflicts", [1, 1_000])
def test_a_put_that_conflicts_with_another_request_is_repeated(conflicts: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """S3 answers 409 then, and creates nothing; obstore reports it like an object that exists."""

    class Conflicts(MemoryStore):
        left = conflicts

        def put(self, path: str, file: Any, **options: Any) -> Any:
            if self.left:
                self.left -= 1
                raise AlreadyExistsError("Server returned non-2xx status code: 409 Conflict")
            return super().put(path, file, **options)

    store = Conflicts()
    monkeypatch.setattr(bucket, "from_url", lambda *_, **__: store)
    storage = open_storage("s3://busy/lake")
    if conflicts > 1:
        with pytest.raises(StorageUnavailable, match="cannot write s3://busy/lake/a: other requests for it conflict"):
            storage.create_once("a", b"mine")
    else:
        assert storage.create_once("a", b"mine")
        assert not storage.create_once("a", b"another's")


def test_a_missing_bucket_is_an_error_with_a_remedy(bucket_lake: str) -> None:
    with pytest.raises(StorageUnavailable, match=r"/lake/a: NoSuchBucket: .* does not exist; create the bucket, or"):
        open_storage("s3://nowhere/lake").create_once("a", b"")


def test_an_error_has_the_code_and_the_message_of_the_store(bucket_lake: str) -> None:
    with pytest.raises(StorageUnavailable, match=r"lake/a: NoSuchBucket: The specified bucket does not exist; check"):
        open_storage("s3://nowhere/lake").list("a")


@pytest.mark.slow
def test_a_store_failure_while_creating_views_is_reported(bucket_lake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    copy_lake(lab_with_small_files().storage, open_storage(bucket_lake))

    def fail(*_: object) -> None:
        raise StorageUnavailable("cannot list it; check its rights")

    monkeypatch.setattr(BucketFiles, "glob", fail)
    with pytest.raises(StorageUnavailable, match="cannot list it; check its rights"):
        connect(bucket_lake)


def test_an_endpoint_without_a_scheme_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "localhost:9000")
    with pytest.raises(SettingsError, match="AWS_ENDPOINT_URL=localhost:9000: not a URL; write https://host"):
        open_storage("s3://evidence/lake")


def test_open_events_are_read_from_a_bucket(bucket_lake: str) -> None:
    lab = Lab()
    lab.publish("exposures", exposure("u", 1), exposure("v", 2))
    writer = lab.writer()
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    copy_lake(lab.storage, open_storage(bucket_lake))
    with closing(connect(bucket_lake)) as connection:
        assert connection.sql("SELECT unit_id FROM open_events ORDER BY event_time").fetchall() == [("u",), ("v",)]


def test_the_cache_of_a_killed_process_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a worker that is killed repeatedly would fill the disk."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for name in ("killed", "running"):
        (tmp_path / f"evidence-tmp-{name}").mkdir()
    lock = os.open(tmp_path / "evidence-tmp-running", os.O_RDONLY)  # as a process in another container holds it
    fcntl.flock(lock, fcntl.LOCK_EX)
    cache = FileCache()
    with cache.adding("a") as file:
        file.write(b"x")
    os.close(lock)
    assert {path.name for path in tmp_path.iterdir()} == {"evidence-tmp-running", process_directory().name}

    own = os.open(process_directory(), os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(own, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(own)


@pytest.mark.slow
def test_a_small_table_file_is_fetched_once_for_all_queries(store: FaultyStore, bucket_lake: str) -> None:
    copy_lake(lab_with_small_files().storage, open_storage(bucket_lake))
    with closing(connect(bucket_lake)) as connection:
        store.requests.clear()
        for column in ("unit_id", "metrics", "variation"):
            assert connection.table("facts").select(column).fetchall()
        requests = store.requests.total()
    assert 0 < requests <= len(open_storage(bucket_lake).list("tables/facts"))


@pytest.mark.slow
def test_queries_of_a_flag_keep_their_snapshot_through_a_compaction(bucket_lake):
    lab, storage = lab_with_small_files(), open_storage(bucket_lake)
    copy_lake(lab.storage, storage)
    small = set(storage.list("tables/facts"))
    with closing(connect(bucket_lake, flag=lab.rows("facts")[0]["flag_key"], flag_views=False)) as connection:
        compact_lake(storage)
        assert small - set(storage.list("tables/facts"))
        assert len(connection.sql("SELECT unit_id FROM facts").fetchall()) == len(lab.rows("facts"))


def test_a_large_file_is_read_by_range(store: FaultyStore, bucket_lake: str) -> None:
    content = os.urandom(1 << 20)
    open_storage(bucket_lake).replace("large", content)
    files = BucketFiles(bucket_lake)
    assert files.read_range(f"{bucket_lake}/large", 5, 10) == content[5:10]
    store.requests.clear()
    assert files.read_range(f"{bucket_lake}/large", len(content) - 3, 2 << 20) == content[-3:]
    assert store.requests == {"GET": 1}


def test_threads_of_a_query_read_their_own_ranges_of_one_file(bucket_lake):
    content = os.urandom(600_000)
    open_storage(bucket_lake).replace("large", content)
    file = BucketFiles(bucket_lake).open(f"{bucket_lake}/large")

    def read(thread):
        for start in range(thread, len(content), 9_001):
            file.seek(start)
            os.sched_yield()
            assert file.read(10_000) == content[start : start + 10_000]

    race(read)


@pytest.mark.slow
def test_a_second_connection_downloads_no_manifest_segment_or_table_file(store, bucket_lake):
    copy_lake(lab_with_small_files().storage, open_storage(bucket_lake))

    def read(_=None):
        with closing(connect(bucket_lake, flag_views=False)) as connection:
            return connection.sql("SELECT unit_id FROM all_events ORDER BY ALL").fetchall()

    first = race(read, threads=3)
    store.requests.clear()
    assert first == [read()] * 3
    assert store.requests["GET"] == len(["lake.json", *open_storage(bucket_lake).list("contracts", "releases")])


def test_a_manifest_that_was_restored_under_its_name_is_read_again(bucket_lake):
    storage = open_storage(bucket_lake)
    for content in (b"damaged", b"restored"):
        storage.replace("manifests/p0/1", content)
        assert storage.read_newest("manifests", re.compile(".*")) == {"manifests/p0/1": content}
