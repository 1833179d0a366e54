"""The local copies of a bucket's files."""

import errno
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

from sinks.storage.file_cache import UNLISTED_S, FileCache, cache_of, sharing_environment
from tests.support.threads import race


@pytest.fixture
def limit_of_100_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("sinks.storage.file_cache.MAX_CACHE_BYTES", 100)


def add(cache, names, size=40):
    for name in names:
        with cache.adding(name) as file:
            file.write(bytes(size))


def cached(cache, names):
    return "".join(name for name in names if cache.path(name))


@pytest.mark.slow
def test_threads_add_and_read_the_same_files():
    cache = FileCache()

    def use(thread):
        for number in range(150):
            for name in (f"own-{thread}-{number}", f"shared-{number}"):
                with cache.adding(name) as file:
                    file.write(name.encode())
                path = cache.path(name)
                assert Path(path).read_text() == name

    race(use)


def test_a_child_process_reads_and_fills_the_cache_of_its_parent():
    cache = cache_of("s3://family/lake")
    cache.add_piece("parent", "0", b"content")
    code = """if True:
        from sinks.storage.file_cache import cache_of
        cache = cache_of("s3://family/lake")
        cache.add_piece("child", "0", cache.piece("parent", "0"))
    """
    subprocess.run([sys.executable, "-c", code], env=sharing_environment(), check=True)
    assert cache.piece("child", "0") == b"content"


def test_files_that_are_no_longer_listed_are_dropped_with_their_pieces():
    now = 0.0
    cache = FileCache(clock=lambda: now)
    for name in ("listed", "forgotten"):
        cache.add_piece(name, "0", b"x")
        with cache.adding(name) as file:
            file.write(b"x")
    now = UNLISTED_S
    cache.add_piece("uncommitted", "0", b"x")

    cache.retain(["listed"])
    assert all([cache.path("listed"), cache.piece("listed", "0"), cache.piece("uncommitted", "0")])
    assert not any([cache.path("forgotten"), cache.piece("forgotten", "0")])


def test_a_scan_that_is_larger_than_the_cache_does_not_fill_the_disk(limit_of_100_bytes):
    cache = FileCache()
    for block in range(50):
        cache.add_piece("large", str(block), bytes(10))
    assert sum(cache.piece("large", str(block)) is not None for block in range(50)) == 9


def test_the_least_recently_used_files_are_evicted(limit_of_100_bytes):
    cache = FileCache("s3://a/lake", clock=count().__next__)
    add(cache, "ab")
    assert cache.path("a")
    add(cache, "c")
    assert cached(cache, "abc") == "ac"


def test_a_held_file_counts_towards_the_limit_and_stays_until_it_is_released(limit_of_100_bytes):
    cache = FileCache("s3://a/lake", clock=count().__next__)
    add(cache, "a")
    held = cache.path("a")
    add(cache, "bcd")
    assert cached(cache, "abcd") == "ad"

    del held
    add(cache, "e")
    assert cached(cache, "ade") == "de"


def test_a_held_file_stays_readable_after_it_is_evicted():
    cache = FileCache()
    add(cache, "a")
    held = cache.path("a")
    cache.evict("a")
    assert cache.path("a") is None
    assert Path(held).read_bytes() == bytes(40)


def test_whole_files_of_a_private_cache_are_never_evicted(limit_of_100_bytes):
    cache = FileCache()
    add(cache, "abcd")
    assert cached(cache, "abcd") == "abcd"


def test_all_caches_of_a_process_share_one_limit(limit_of_100_bytes, tmp_path):
    caches = [FileCache(), FileCache(), FileCache("s3://a/lake")]
    for block in range(30):
        caches[block % 3].add_piece("large", str(block), bytes(10))
    assert len([*tmp_path.rglob("*.piece")]) == 9  # with free space for what is added until the next check


def test_a_cache_that_cannot_be_written_is_skipped(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "absent"))
    cache = FileCache()
    cache.add_piece("a", "0", b"x")
    assert cache.piece("a", "0") is None


def test_a_cache_needs_no_hard_links_and_keeps_its_limit(limit_of_100_bytes, monkeypatch, tmp_path):
    def link(*_):
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr("os.link", link)
    cache = FileCache("s3://a/lake", clock=count().__next__)
    add(cache, "aa")
    held = cache.path("a")
    add(cache, "bcd")
    assert cached(cache, "abcd") == "cd"
    assert Path(held).read_bytes() == bytes(40)

    del held
    assert sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file()) == 80
