"""Behaviour specific to directories: hidden names, file modes, errors of the operating system."""

import errno
import os
import resource
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from contracts.errors import StorageUnavailable
from sinks.storage import LocalStorage


@contextmanager
def limited(what: int, soft: int) -> Iterator[None]:
    before = resource.getrlimit(what)
    resource.setrlimit(what, (soft, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(what, before)


def test_files_follow_the_umask(tmp_path: Path) -> None:
    """Other users must be able to read the lake."""
    storage = LocalStorage(tmp_path)
    storage.create_once("a", b"")
    with storage.write("b"):
        pass
    plain = tmp_path / "c"
    plain.touch()
    modes = {stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("a", "b", "c")}
    assert modes == {stat.S_IMODE(plain.stat().st_mode)}


def test_each_call_survives_a_power_loss_when_it_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is synced, and so is each directory that has a new name."""
    synced, fsync = set[int](), os.fsync

    def recorded(handle: int) -> None:
        fsync(handle)
        synced.add(os.fstat(handle).st_ino)

    monkeypatch.setattr(os, "fsync", recorded)
    storage = LocalStorage(tmp_path)
    storage.create_once("manifests/1", b"x")
    assert synced == {path.stat().st_ino for path in (tmp_path, *tmp_path.rglob("*"))}
    with storage.write("staging/2") as sink:
        sink.write(b"y")
    assert synced == {path.stat().st_ino for path in (tmp_path, *tmp_path.rglob("*"))}
    synced.clear()
    storage.copy({"tables/3": "staging/2"})
    assert synced >= {path.stat().st_ino for path in (tmp_path, tmp_path / "tables")}


def test_create_once_leaves_no_temporary_files(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    for _ in range(2):
        storage.create_once("d/a", b"")
    assert os.listdir(tmp_path / "d") == ["a"]  # noqa: PTH208 - hidden files too


def test_list_leaves_out_hidden_files(tmp_path: Path) -> None:
    (tmp_path / "d" / ".git").mkdir(parents=True)
    (tmp_path / "d" / ".git" / "a").touch()
    (tmp_path / "d" / ".a.json.1f").touch()
    assert LocalStorage(tmp_path).list("d") == []


def test_create_once_recognises_its_own_file_after_a_lost_nfs_reply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NFS may create the link, lose the reply, try again, and find its own link."""
    link = os.link

    def twice(source: Path, target: Path) -> None:
        link(source, target)
        link(source, target)

    monkeypatch.setattr(os, "link", twice)
    assert LocalStorage(tmp_path).create_once("a", b"")


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        pytest.param(errno.EPERM, "put the lake on a file system that has hard links", id="no hard links"),
        pytest.param(errno.ENOSPC, "free space on its disk", id="full"),
    ],
)
def test_the_error_for_a_failed_link_names_the_fix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, remedy: str
) -> None:
    def fail(_source: Path, target: Path) -> None:
        raise OSError(code, os.strerror(code), str(target))

    monkeypatch.setattr(os, "link", fail)
    with pytest.raises(StorageUnavailable, match=f"cannot link {tmp_path}/a: .*; {remedy}"):
        LocalStorage(tmp_path).create_once("a", b"")
    assert list(tmp_path.iterdir()) == []


def test_a_file_in_place_of_the_lake_directory_is_an_error(tmp_path: Path) -> None:
    lake = tmp_path / "lake"
    lake.touch()
    with pytest.raises(StorageUnavailable, match="there is a file where a directory is needed"):
        LocalStorage(lake).create_once("a/b", b"")


def test_a_missing_write_permission_is_an_error(tmp_path: Path) -> None:
    if os.geteuid() == 0:
        pytest.skip("the superuser may write anywhere")
    tmp_path.chmod(0o500)
    with pytest.raises(StorageUnavailable, match=r"cannot make .*; give this user permission to access it"):
        LocalStorage(tmp_path).create_once("a/b", b"")


def test_a_write_error_names_the_file_and_leaves_no_part_of_it(tmp_path: Path) -> None:
    """A limit on file size simulates a full disk. pyarrow writes the file and must pass the error on."""
    storage = LocalStorage(tmp_path)
    with (
        limited(resource.RLIMIT_FSIZE, 10_000),
        pytest.raises(StorageUnavailable, match=r"cannot write .*/big: .*; raise the limit on file size"),
        storage.write("d/big") as sink,
    ):
        pq.write_table(pa.table({"a": [os.urandom(1_000) for _ in range(100)]}), sink)
    assert storage.list("d") == []


def test_an_error_while_reading_names_the_cause(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    with pytest.raises(StorageUnavailable, match="there is a directory where a file is needed"):
        LocalStorage(tmp_path).read("a")


def test_an_error_while_listing_names_the_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(place: Path) -> Iterator[os.DirEntry[str]]:
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(place))

    monkeypatch.setattr(os, "scandir", fail)
    with pytest.raises(StorageUnavailable, match=r"cannot list .*; check its disk"):
        LocalStorage(tmp_path).list("a")


def test_an_unknown_error_has_a_general_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_handle: int) -> None:
        raise OSError(errno.EDEADLK, os.strerror(errno.EDEADLK))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(StorageUnavailable, match=r"cannot sync .*; fix it and start again"):
        LocalStorage(tmp_path).create_once("a", b"")
