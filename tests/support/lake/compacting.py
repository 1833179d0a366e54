"""A lab whose lake has small files of past days, and a check of its published tables."""

import itertools
from collections.abc import Callable
from functools import cache
from uuid import uuid4

from sinks.committing.archives import table_files
from sinks.committing.commit import COMPACTION_MARKER, recover_partition
from sinks.committing.lineage import Lineage, open_lake
from sinks.formats.tables import TABLES
from sinks.maintenance.compaction import TableCompactor
from sinks.storage import Storage
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import NOON, Lab, exposure, outcome, unit_event

_DIRECTORIES = ("contracts", "manifests", "segments", "tables")


class Died(Exception):
    """Raised where the process dies."""


def dying(call: int) -> Callable[[str, str], None]:
    """Return what lets the process die at this call to the storage, counted from 0."""
    calls = itertools.count()

    def die(_operation: str, _name: str) -> None:
        if next(calls) == call:
            raise Died

    return die


def lab_with_small_files() -> Lab:
    """Return a lab whose first day, 2026-06-07, is decided: four files of facts and of events, two of the rest."""
    made = _made()
    storage = MemoryStorage()
    copy_lake(made.storage, storage)
    logs = {topic: [*log] for topic, log in made.logs.items()}
    return Lab(storage=storage, logs=logs, sent=[*made.sent], _ids=itertools.count(1_000))


def copy_lake(source: Storage, target: Storage) -> None:
    """Copy all files of a lake into an empty storage."""
    open_lake(target, lambda: "lake")
    for name in itertools.chain.from_iterable(map(source.list, _DIRECTORIES)):
        target.create_once(name, source.read(name))


def compact_lake(
    storage: Storage, on_step: Callable[[str], None] = lambda _: None, on_end: Callable[[], None] = lambda: None
) -> None:
    """Compact partition 0 of a lake until nothing is left to merge."""
    compactor = TableCompactor(storage, clock=lambda: NOON, new_id=lambda: uuid4().hex[:8], on_step=on_step)
    while True:
        newest = recover_partition(storage, 0)
        assert newest is not None
        if compactor.compact(newest) is None:
            return
        on_end()


@cache
def _made() -> Lab:
    lab = Lab()
    writer = lab.writer()
    for hour in (0, 4, 8, 12, 26, 29.5, 33.5, 37.5, 70):
        lab.publish("exposures", exposure(f"u{hour}", hour, attributes={"plan": "pro"}))
        lab.publish("outcomes", outcome(f"u{hour}", hour + 1))
        if hour < 8:
            lab.publish("outcomes", outcome("nobody", hour + 1.5), unit_event(f"u{hour}", hour + 2, score=1))
            lab.publish("guardrails", None)
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)
    return lab


def all_rows(lab: Lab) -> list[str]:
    """Return the rows of all table files, sorted."""
    return sorted(repr((table, row)) for table in TABLES for row in lab.rows(table))


def assert_published(lab: Lab) -> None:
    """Assert that the tables match the newest manifest: a directory has the replaced files or their replacements.

    Only a directory with a marker may have some of both.
    """
    newest = Lineage(lab.storage, 0).newest()
    found = set(lab.storage.list("tables"))
    markers = {name for name in found if COMPACTION_MARKER in name}
    there, marked = found - markers, {_directory(name) for name in markers}
    if newest is None:
        assert not there
        return
    staged = {file.name for file in newest.unpublished_files()}
    named = {file.name for file in table_files(lab.storage, newest)}
    assert named - staged <= there <= named | {*newest.replaced}
    for directory in {_directory(name) for name in newest.replaced} - marked:
        small = {name for name in newest.replaced if _directory(name) == directory}
        large = {name for name in staged if _directory(name) == directory}
        assert there & (small | large) in (small, large)


def _directory(name: str) -> str:
    return name.rpartition("/")[0]
