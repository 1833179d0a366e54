"""Divides a snapshot of one flag into parts, and runs a function or a query on each part."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple, Self

import duckdb

from contracts.errors import FilesReplaced
from contracts.wire.markers import VERSION_MARKER
from sinks.snapshot import (
    LakeSnapshot,
    group_partitions,
    locate_files,
    manifests_of_unit,
    only_partitions,
    with_newer_files,
)
from sinks.storage import open_storage
from sinks.time_selection import TimeSelection
from unit_metrics.cache.store import ReadoutStore
from unit_metrics.lake.connection import LakeSource, translated_errors
from unit_metrics.lake.records import LakeRecords, RecordIndex
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.engine import Closable, Engine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress, report_each
from unit_metrics.tasks.same_files import TableFiles, check_table_files, explain_other_lake, list_table_files

ROWS_PER_PART: Final = 1_500_000
"""Partitions are combined until they have this many rows, because opening a part takes as long as 100,000 rows."""

_HAS_EARLIER_GENERATION: Final = """
    SELECT 1 FROM events WHERE generation < $generation
    UNION ALL SELECT 1 FROM unjoined WHERE generation < $generation
    UNION ALL SELECT 1 FROM unit_events WHERE generation < $generation
    LIMIT 1
"""


@dataclass(frozen=True)
class LakePart(LakeSource):
    """The files of some partitions in a snapshot."""

    table_files: TableFiles = field(default_factory=dict)
    """The files of warehouse tables that each task must find."""
    opened: LakeRecords | None = field(default=None, compare=False)
    """This part, already open. Tasks in this process use it instead of opening the part again."""
    store: ReadoutStore | None = field(default=None, compare=False, kw_only=True)
    """Where a repeated readout keeps its results for the next round."""
    index: RecordIndex = field(default_factory=RecordIndex, init=False, compare=False)
    """Shared by the tasks of this part that run in this process."""

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"opened": None, "index": RecordIndex()}

    def open(self, concurrent_tasks: int = 1) -> LakeRecords:
        """Return a new reader of the part's records. Close it after use."""
        return LakeRecords(
            self.location, self.snapshot, self.checkpoints, self.new_metrics, self.index, concurrent_tasks, self.store
        )

    def select(self, selection: TimeSelection | None) -> Self:
        """Return the selected files, or the files that have replaced them since. Raises DamagedFile."""
        selected = replace(self, snapshot=self.snapshot.during(selection))
        with suppress(FilesReplaced):
            located = locate_files(open_storage(self.location), selected.snapshot)
            if not located.missing:
                return replace(self, snapshot=located)
        return selected.with_newer_files()

    def with_newer_files(self) -> Self:
        """Return the same records in today's files. Raises FilesReplaced if they are no longer the same."""
        longest_window = max((metric.window_us for metric in self.new_metrics), default=0)
        return replace(self, snapshot=with_newer_files(open_storage(self.location), self.snapshot, longest_window))


class PartTask[Result](NamedTuple):
    """A part, and the function to call with its records."""

    part: LakePart
    function: Callable[[LakeRecords], Result]


@dataclass(frozen=True)
class SnapshotReader:
    """Reads one flag's snapshot in parts.

    Kafka partitions records by unit ID, so a part has all events of its assigned units. If a result depends on rows of
    several units, as for a customer with many users, read it from `undivided`.
    """

    engine: Engine
    flag: LakePart
    """All files of the flag."""
    whole: LakePart
    """The selected files."""
    parts: Sequence[LakePart]
    metadata: duckdb.DuckDBPyConnection
    """A connection for the tables about manifests and flag files. It may lack the open events."""
    progress: Progress = no_progress

    @classmethod
    @contextmanager
    def open(
        cls,
        flag: LakePart,
        open_engine: OpenEngine,
        progress: Progress = no_progress,
        selection: TimeSelection | None = None,
    ) -> Iterator[Self]:
        """Yield a reader of a snapshot. Raises the errors of `translate_query_error`, also for the block."""
        whole = flag.select(selection)
        snapshot = whole.snapshot
        whole = replace(whole, table_files=list_table_files(whole.location, whole.table_metrics))

        is_small = snapshot.rows < ROWS_PER_PART
        described = whole if is_small else replace(whole, snapshot=replace(snapshot, segments=()))

        with open_engine() as engine, closing(described.open()) as records, translated_errors(whole.location):
            metadata = records.metadata
            if is_small:  # all reads are single tasks, which can take turns on one connection
                whole = replace(whole, opened=records)
                parts = [whole]
            elif _units_may_have_moved(metadata, snapshot):
                parts = [whole]
            else:
                parts = [replace(whole, snapshot=part) for part in group_partitions(snapshot, ROWS_PER_PART)]
            yield cls(engine, flag, whole, parts, metadata, progress)

    def reopen(self, selection: TimeSelection | None) -> AbstractContextManager[Self]:
        """Return a reader of other days of the same snapshot. None selects all days."""
        return self.open(self.flag, lambda: nullcontext(self.engine), self.progress, selection)

    @property
    def undivided(self) -> Self:
        """A reader of the same snapshot in a single part."""
        return replace(self, parts=[self.whole])

    def for_units(self, unit_ids: Collection[str]) -> Self:
        """Return a reader of the parts that have these assigned units, with all rows of a unit in one part."""
        partitions = [{manifest.partition for manifest in part.snapshot.manifests} for part in self.parts]
        numbers = set()
        for unit_id in unit_ids:
            owners = {manifest.partition for manifest in manifests_of_unit(self.whole.snapshot.manifests, unit_id)}
            number = next((number for number, own in enumerate(partitions) if owners <= own), None)
            if number is None:
                return self.undivided
            numbers.add(number)
        return replace(self, parts=[self.parts[number] for number in sorted(numbers)])

    def for_partition(self, partition: int) -> Self:
        """Return a reader that `reopen`s only a partition's files, unless its units may have had other partitions."""
        if self.flag.snapshot.generation > 1:
            return self
        return replace(self, flag=replace(self.flag, snapshot=only_partitions(self.flag.snapshot, [partition])))

    def has_row_versions(self) -> bool:
        """Return whether any flagless event is a version of a database row, which may have moved to another unit."""
        query = 'SELECT 1 FROM unit_events WHERE "values"[?] IS NOT NULL LIMIT 1'
        return bool(self.metadata.execute(query, [VERSION_MARKER]).fetchall())

    def query(self, sql: str, parameters: Mapping[str, object] | None = None) -> list[tuple[Any, ...]]:
        """Run a query on each part, and return the rows of all parts."""
        return [row for rows in self.map(partial(_fetch_rows, sql, parameters)) for row in rows]

    def map[Result](self, function: Callable[[LakeRecords], Result], step: str = "") -> list[Result]:
        """Return the result of a function on the records of each part. `step` is the name to show as progress."""
        return self._finish(self.stream(function), step, len(self.parts))

    def stream[Result](self, function: Callable[[LakeRecords], Result]) -> Iterator[Result]:
        """Like `map`, but yield one result after the other. Use it for results that are too large to be kept."""
        tasks = [PartTask(part, function) for part in self.parts]
        return self.engine.run(partial(_run_task, len(tasks)), tasks)

    def keep(self, tasks: Sequence[PartTask[Closable]], step: str) -> list[object]:
        """Run tasks, and return handles of their results; see `Engine.keep`."""
        return self._finish(self.engine.keep(partial(_run_task, len(tasks)), tasks), step, len(tasks))

    def _finish[Result](self, results: Iterable[Result], step: str, count: int) -> list[Result]:
        return [*report_each(results, count, self.progress, step)] if step else [*results]


def _run_task[Result](task_count: int, task: PartTask[Result]) -> Result:
    """Call a task's function with the records of its part. The `task_count` tasks share the machine's cores.

    If workers have replaced the part's files, only this task starts again. A long readout would otherwise never end.
    """
    part, function = task
    if part.opened is not None and task_count == 1:
        return function(part.opened)

    def run(current: LakePart) -> Result:
        with translated_errors(part.location), closing(current.open(task_count)) as records:
            return function(records)

    with explain_other_lake(part.location, part.snapshot):
        check_table_files(part.location, part.table_files)
    with suppress(FilesReplaced), explain_other_lake(part.location, part.snapshot):
        return run(part)
    return retry_on_compaction(lambda: run(part.with_newer_files()))


def _fetch_rows(sql: str, parameters: Mapping[str, object] | None, records: LakeRecords) -> list[tuple[Any, ...]]:
    rows: list[tuple[Any, ...]] = records.connection.execute(sql, parameters).fetchall()
    return rows


def _units_may_have_moved(connection: duckdb.DuckDBPyConnection, snapshot: LakeSnapshot) -> bool:
    """Return whether the snapshot has rows from before a change of the topics, when units had other partitions."""
    if snapshot.generation == 1:
        return False
    inherited = [manifest.inherited for manifest in snapshot.manifests if manifest.inherited]
    flags_with_earlier_facts = {flag for inheritance in inherited for flag in inheritance.horizons}
    if flags_with_earlier_facts.intersection(snapshot.versions_by_flag):
        return True
    return bool(connection.execute(_HAS_EARLIER_GENERATION, {"generation": snapshot.generation}).fetchall())
