"""Behaviour specific to the storage in memory: tests can make any call fail."""

import pytest

from contracts.errors import EvidenceError, StorageUnavailable
from tests.support.lake.memory_storage import MemoryStorage


def put(storage: MemoryStorage, name: str, data: bytes = b"x") -> None:
    with storage.write(name) as sink:
        sink.write(data)


class Killed(BaseException):
    """Raised where the process dies."""


def test_a_process_killed_before_it_finishes_leaves_part_of_the_file() -> None:
    def die(operation: str, _name: str) -> None:
        if operation == "finish":
            raise Killed

    storage = MemoryStorage(die)
    with pytest.raises(Killed), storage.write("d/a") as sink:
        sink.write(b"12")
    assert storage.read("d/a") == b"12"


def test_a_call_that_fails_has_no_effect() -> None:
    calls: list[tuple[str, str]] = []

    def on_call(operation: str, name: str) -> None:
        calls.append((operation, name))
        if len(calls) == 3:
            raise StorageUnavailable("the disk is gone")

    storage = MemoryStorage(on_call)
    put(storage, "a")
    with pytest.raises(EvidenceError, match="the disk is gone"):
        storage.create_once("b", b"")
    assert calls == [("write", "a"), ("finish", "a"), ("create_once", "b")]
    assert not storage.exists("b")
