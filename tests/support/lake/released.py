"""Lakes of released versions, continued by this version without Kafka."""

import itertools
import json
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import pyarrow.parquet as pq
from packaging.version import Version

from operations.local_worker import LocalWorker
from runtime.settings import Settings
from sinks.committing.lineage import lineages
from sinks.committing.manifest import Manifest
from sinks.maintenance.compaction import TableCompactor
from sinks.maintenance.takeover import take_over
from sinks.storage import LocalStorage
from tests.support import ROOT

STORED_LAKES: Final = ROOT / "tests" / "stored_lakes"

RELEASES: Final = sorted(path.parent.name for path in STORED_LAKES.glob("*/expected.jsonl"))
OLDEST_AND_NEWEST: Final = (min(RELEASES, key=Version), max(RELEASES, key=Version))
"""The names of the releases with a lake here."""


@dataclass
class Release:
    """The lake of a release, in a directory of its own."""

    name: str
    lake: Path
    now: int = 1_800_000_000_000_000
    _ids: itertools.count = field(default_factory=lambda: itertools.count(1))  # type: ignore[type-arg]

    def __post_init__(self) -> None:
        """Copy the lake."""
        shutil.copytree(STORED_LAKES / self.name / "lake", self.lake)
        self.storage = LocalStorage(self.lake)
        self.partitions = [lineage.partition for lineage in lineages(self.storage)]

    def expected(self) -> list[Any]:
        """Return what the release made of all records: its facts, and the place and fate of each record."""
        return [json.loads(line) for line in (STORED_LAKES / self.name / "expected.jsonl").read_text().splitlines()]

    def found(self) -> list[Any]:
        """Return the same of the tables."""
        return [json.loads(line) for line in results(self.lake / "tables")]

    def take_over(self, partition: int, on_step: Callable[[str], None] = lambda _: None) -> Manifest:
        manifest = take_over(
            self.storage, partition, version="1", clock=lambda: self.now, new_id=self._new_id, on_step=on_step
        )
        assert manifest is not None
        return manifest

    def close_windows(self) -> None:
        """Close all windows, as a worker does at the end of its input."""
        for base in map(self.take_over, self.partitions):
            worker = LocalWorker(self.storage, Settings(), lambda: self.now, self._new_id, first=base)
            worker.checkpoint("everything")

    def compact(self) -> None:
        """Merge files until there is nothing to merge."""
        compactor = TableCompactor(self.storage, clock=lambda: self.now, new_id=self._new_id)
        for manifest in map(self.take_over, self.partitions):
            while manifest := compactor.compact(manifest):
                pass

    def _new_id(self) -> str:
        return f"{next(self._ids):x}"


def results(tables: Path) -> list[str]:
    """Return a line of JSON for each fact, an object, and for each record, a list of its place and fate."""
    lines = [json.dumps(fact | {"metrics": dict(fact["metrics"])}, default=str) for fact in _rows(tables / "facts")]
    for table in ("events", "unjoined", "refused"):
        lines += [
            json.dumps([row["topic"], row["partition"], row["offset"], row.get("reason", table)])
            for row in _rows(tables / table)
        ]
    return sorted(lines)


def _rows(table: Path) -> list[dict[str, Any]]:
    return [row for file in table.rglob("*.parquet") for row in pq.ParquetFile(file).read().to_pylist()]
