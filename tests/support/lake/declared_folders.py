"""Fails each test in which the product writes to a folder that `sinks/folders.py` does not declare.

In the test's own process, each write of a storage is checked. A child process is checked by the folders that it leaves
in its lake: see `watching_lake`.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Final

import pytest

from sinks.committing.lineage import LAKE_FILE
from sinks.folders import Folder
from sinks.storage import LocalStorage
from sinks.storage.bucket import BucketStorage
from tests.support.lake.memory_storage import MemoryStorage

_DECLARED: Final = frozenset({*Folder, LAKE_FILE})
_PRODUCT: Final = (
    "cli.",
    "export.",
    "operations.",
    "pipeline.",
    "readout.",
    "responder.",
    "runtime.",
    "signals.",
    "sinks.",
    "unit_metrics.",
)
_WRITES_ANY_NAME: Final = (
    "export.",  # its destination is no lake
    "sinks.formats.",  # their callers choose the names, and may be tests
)

undeclared_writes: Final[list[str]] = []
"""The current test's faults. An exception would not do, since the product survives many errors."""


@pytest.fixture(scope="session", autouse=True)
def _watch_storages() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for storage in (LocalStorage, BucketStorage, MemoryStorage):
            for method in ("create_once", "replace", "write", "copy"):
                patch.setattr(storage, method, _watched(getattr(storage, method)))
        yield


@pytest.fixture(autouse=True)
def _only_declared_folders() -> Iterator[None]:
    yield
    faults = sorted({*undeclared_writes})
    undeclared_writes.clear()
    assert not faults, f"declare the folder in sinks/folders.py: {faults}"


@contextmanager
def watching_lake(variables: Mapping[str, str]) -> Iterator[None]:
    """Note the undeclared folders that appear in the lake of a child process with these variables."""
    lake = variables.get("EVIDENCE_LAKE", "")
    before = _entries(lake)
    yield
    after = _entries(lake)
    if LAKE_FILE in after:
        undeclared_writes.extend(f"a command has created {lake}/{name}" for name in after - before - _DECLARED)


def _entries(lake: str) -> set[str]:
    """Return the visible names in a lake's directory; none for a bucket, or for a location that cannot be read."""
    try:
        return {path.name for path in Path(lake).iterdir() if not path.name.startswith(".")}
    except OSError, ValueError:
        return set()


def _watched(write: Callable) -> Callable:
    @wraps(write)
    def watched_write(storage, target, *arguments, **options):
        caller = sys._getframe(1).f_globals.get("__name__", "")  # noqa: SLF001 - `inspect.stack` would read files
        if caller.startswith(_PRODUCT) and not caller.startswith(_WRITES_ANY_NAME):
            for name in [target] if isinstance(target, str) else target:
                if name.partition("/")[0] not in _DECLARED:
                    undeclared_writes.append(f"{caller} has written {name}")
        return write(storage, target, *arguments, **options)

    return watched_write
