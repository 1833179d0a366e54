"""One export of all tables."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Final
from uuid import uuid4

import msgspec

from contracts.durations import MINUTE, Duration, Instant
from contracts.errors import StorageUnavailable, UnknownFlag
from contracts.times import to_datetime
from export.comparisons.comparison_files import ComparisonFiles, ComparisonTask
from export.comparisons.tables import ComparisonLane, ComparisonsExport
from export.destination.folder import TableDestination
from export.destination.place import ExportDestination
from export.erasure import Erasure
from export.hours.rounds import DailyExport
from export.lake_state import read_erasure
from export.old_exports import stop_old_exports
from operations.readout_jobs.isolation.child import call_for_reply
from operations.results.tables import flag_keys
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.committing.cached_files import drop_unlisted
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.exports import TableFormat, TablesExport, record_export
from sinks.storage import location_of, open_storage
from unit_metrics.tasks.progress import Progress, no_progress

log = logging.getLogger(__name__)

PUBLISH_AFTER: Final = MINUTE
"""A long round publishes what it has after about this time, and then looks at the lake again.

So a first export that is killed loses little, and new events or a deletion never wait for a backlog.
"""


class ExportedTables(msgspec.Struct, frozen=True):
    """The result of an export, as --json prints it."""

    directory: str
    format: TableFormat
    rows: Mapping[str, int]
    """The number of rows in each table."""
    complete_through: datetime | None
    """The tables have all records that were published before this time; null if that is not known."""
    problems: Sequence[str]
    """What could not be updated, and why."""


class TableExport:
    """The parts of an export. `run` uses them once, and `ExportProcess` until it is stopped."""

    def __init__(
        self, settings: Settings, place: str, table_format: TableFormat, clock: Clock, flags: Collection[str] = ()
    ) -> None:
        """Read and write nothing yet. Raises SettingsError if the place or the format cannot be used."""
        self.clock = clock
        self.lake = open_storage(settings.lake)
        self.destination = TableDestination(
            ExportDestination(place, settings.lake),
            table_format,
            clock.now,
            new_id=lambda: uuid4().hex[:12],
            flags=flags,
        )
        self._location = location_of(settings.lake)
        self.daily = DailyExport(self._location, self.destination, clock.now)
        self.comparisons = ComparisonsExport(settings, self.destination, clock.now)
        self.erasure = Erasure(self.lake, self.destination, self.comparisons, lambda: self.daily.erasure, clock.now)
        self._has_warned = False

    def open(self) -> None:
        """Check the lake and the destination. Raises LakeError, SettingsError, UnknownFlag or StorageUnavailable."""
        lake_id = read_lake_id(self.lake)
        if self.destination.flags and (unknown := {*self.destination.flags}.difference(known := flag_keys(self.lake))):
            raise UnknownFlag(f"the lake has no flag {min(unknown)}; it has: {', '.join(known) or 'none'}")
        self.erasure.skip_earlier_requests()
        self.destination.claim(lake_id)
        self.destination.check_tables()
        self._stop_old_exports()

    def run(self, progress: Progress = no_progress) -> ExportedTables:
        """Bring all tables up to date in this process. A flag that fails keeps its rows, and is among the problems."""
        self.open()
        self.record()  # before the first file, so that `evidence forget` lists even an export that is killed
        lane = ComparisonLane("any", partial(_compute_here, progress))
        while True:
            erasure = read_erasure(self.lake)
            self.daily.sweep(progress)
            while not self.update_events(progress):
                pass
            while not self.update_comparisons(lane):
                pass
            if read_erasure(self.lake) == erasure:
                break

        self.tidy()
        withdrawn = self.erasure.enforce(deadline=0)  # no later round will come
        problems = [*self.daily.problems.values(), *lane.problems.values(), *self.erasure.problems, *withdrawn]
        complete_through = self.daily.complete_through
        self.record(complete_through=complete_through, problem=next(iter(problems), ""))
        tables = self.destination.tables
        return ExportedTables(
            directory=self.destination.place.as_given,
            format=self.destination.format,
            rows={name: sum(file.rows for file in table.files().values()) for name, table in tables.items()},
            complete_through=to_datetime(complete_through) if complete_through else None,
            problems=problems,
        )

    def update_events(self, progress: Progress = no_progress) -> bool:
        """Continue a round of the daily tables, and return whether it is over."""
        self._stop_old_exports()
        return self.daily.update(lambda: partial(self._timer(), 0), progress)

    def update_comparisons(self, lane: ComparisonLane, share: float = 1) -> bool:
        """Continue a lane's round of comparisons for a share of `PUBLISH_AFTER`. Return whether it is complete."""
        return self.comparisons.update(lane, partial(self._timer, share))

    def tidy(self) -> None:
        """Delete the files that readers no longer need, and the local copies of files that have left the lake."""
        self.destination.claim(read_lake_id(self.lake))
        drop_unlisted(self._location, newest_manifests(self.lake))
        self.destination.delete_unused()

    def record(self, **state: object) -> bool:
        """Record this export in the lake, with further fields of `TablesExport`. Return False if it is read-only."""
        record = TablesExport(
            self.destination.place.place, self.destination.format, self.clock.now(), flags=self.destination.flags
        )
        try:
            record_export(self.lake, msgspec.structs.replace(record, knows_whole_days=True, **state))
        except StorageUnavailable as error:
            if not self._has_warned:
                log.warning("`evidence forget` and `evidence status` do not know of this export: %s", error)
            self._has_warned = True
            return False
        return True

    def _stop_old_exports(self) -> None:
        stop_old_exports(self.lake, self.destination, self.clock.now(), self.record)

    def _timer(self, share: float = 1) -> Callable[[Duration], bool]:
        """Return a function that says whether work of some cost would end before the next publication is due."""
        deadline: Instant = self.clock.mono() + round(share * PUBLISH_AFTER)
        return lambda cost: self.clock.mono() + cost < deadline


def _compute_here(progress: Progress, task: ComparisonTask) -> ComparisonFiles:
    """Compute in this process. As in a child process, any error becomes an EvidenceError."""
    reply = call_for_reply(partial(task, lambda step, share: progress(f"{task.experiment.key}: {step}", share)))
    if reply.traceback:
        log.error("%s", reply.traceback)
    if reply.error:
        raise reply.error
    files: ComparisonFiles = reply.value
    return files
