"""Writes the files of the hours that are due."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import HOUR
from contracts.errors import FilesReplaced
from contracts.times import to_datetime
from export.destination.folder import TableDestination, scratch_directory
from export.destination.table import describe_file, write_file
from export.erasure import without_forgotten
from export.hours.backlog import Backlog, queue_hours
from export.hours.file_plan import FilePlan, is_current
from export.hours.hour_plan import Damage, HourPlan, hours_to_read
from export.hours.tables import EVENTS_TABLE, FromCalls, FromLake, HourlyTable
from export.index.lake_index import StartTimer
from export.index.record_hashes import find_overused
from export.rows.call_reader import CallReader, UnreadableFile
from export.rows.call_tables import call_tables
from export.rows.calls import CallPiece
from export.rows.hour_rows import divide_by_file
from export.rows.shares import Shares
from export.specs import EVENTS, TableSpec
from sinks.formats.arrays import DictionaryColumn
from sinks.storage import open_storage
from unit_metrics.tasks.progress import Progress
from unit_metrics.tasks.reader import LakePart

_Hours = Mapping[HourlyTable, set[int]]
_Keys = Mapping[HourlyTable, set[str]]


@dataclass(frozen=True)
class HourWriter:
    """Takes one step: it writes the hours that are due by one plan."""

    lake: str
    destination: TableDestination
    plan: HourPlan
    files: Mapping[HourlyTable, FilePlan]
    """In the order of `HOURLY_TABLES`."""

    def write(self, backlog: Backlog, start_timer: StartTimer, progress: Progress) -> None:
        """Write each table's due hours in the order of the backlog, which then has the hours that are left.

        If a table needs a damaged file of `events_once`, remove that file. The next step then finds its hours due.
        Raises FilesReplaced if another export has removed such a file.
        """
        backlog.begin_step({table.spec.name: files.due_hours() for table, files in self.files.items()})
        due_events = self.files[EVENTS_TABLE].keys_of(backlog.due(EVENTS.name))
        overdue = self._overdue_hours(backlog)
        for _, together in groupby(self.files, lambda table: table.rows):
            due = {table: self._writable_hours(table, backlog) for table in together}
            overdue_together = {hour for table in due for hour in overdue[table]}
            try:
                written = self._write_tables(due, overdue_together, start_timer, progress)
            except UnreadableFile as error:
                if error.key in due_events:  # writing it again would never end
                    raise
                self.destination.tables[EVENTS.name].update({}, [error.key])
                return
            for table, hours in written.items():
                backlog.remove(table.spec.name, hours)

    def _writable_hours(self, table: HourlyTable, backlog: Backlog) -> set[int]:
        """Return a table's due hours, except those that wait for an hour of `events_once`."""
        hours = {*backlog.due(table.spec.name)}
        if isinstance(table.rows, FromCalls) and (unwritten := {*backlog.due(EVENTS.name)}):
            known = self.plan.known
            waiting = (hour for hour in hours if not unwritten.isdisjoint(hours_to_read(table, known, [hour])))
            return hours - self.files[table].published_with(waiting)
        return hours

    def _overdue_hours(self, backlog: Backlog) -> dict[HourlyTable, set[int]]:
        """Return each table's hours that have waited longest, with the hours of `events_once` that these wait for."""
        overdue = {}
        for table, files in self.files.items():
            longest_waiting = backlog.longest_waiting(table.spec.name, self.plan.known.counts(table.part))
            overdue[table] = files.published_with(longest_waiting)
            if isinstance(table.rows, FromCalls):
                overdue[EVENTS_TABLE] |= hours_to_read(table, self.plan.known, overdue[table])
        return overdue

    def _write_tables(self, due: _Hours, overdue: set[int], start_timer: StartTimer, progress: Progress) -> _Hours:
        """Publish as many due hours as there is time for, and remove obsolete files. Return the written hours.

        The tables have the same inputs, and their rows are computed together. A day that gets a file per hour is
        finished even without time, since readers must get all these files at once.
        """
        first = next(iter(due))
        counts = self.plan.known.counts(first.part)
        remaining = set[int]().union(*due.values())
        queue = queue_hours(remaining, counts, overdue)
        has_time = start_timer()
        new: dict[HourlyTable, dict[str, Path]] = {table: {} for table in due}
        begun: _Hours = {table: set() for table in due}
        with scratch_directory() as scratch:
            for number, group in enumerate([*queue.urgent, *queue.others]):
                allowed = due if number < len(queue.urgent) or has_time() else begun
                keys = {table: self.files[table].keys_of(allowed[table] & {*group}) - {*new[table]} for table in due}
                hours = sorted(set[int]().union(*(self._hours_of(table, keys[table]) for table in due)))
                if not hours:
                    continue

                day = f"{to_datetime(hours[-1] * HOUR):%-d %b}"
                progress(f"Exporting {first.spec.name} of {day}", 1 - len(remaining) / max(len(counts), len(remaining)))
                for table, key, path in self._write_files(keys, hours, Path(scratch)):
                    new[table][key] = path
                for table in due:
                    begun[table].update(self.files[table].published_with(self._hours_of(table, keys[table])))
                remaining.difference_update(group)

            for table, paths in new.items():
                files = self.files[table]
                self.destination.update(table.spec, files.existing, paths, files.kept(paths) - {table.spec.empty_key})
        return begun

    def _hours_of(self, table: HourlyTable, keys: Iterable[str]) -> set[int]:
        return {hour for key in keys for hour in self.files[table].planned[key].hours}

    def _write_files(self, due: _Keys, hours: Sequence[int], scratch: Path) -> Iterator[tuple[HourlyTable, str, Path]]:
        """Write a temporary file for each key, given all their hours. A file of only surplus copies has no rows."""
        first = next(iter(due))
        damages: list[Damage] = []
        has_current_events = True
        computed: Iterable[tuple[TableSpec, Iterable[pa.RecordBatch]]]
        match first.rows:
            case FromLake(read):
                lake = LakePart(self.lake, self.plan.files_for(first, hours))
                computed = [(first.spec, map(self._of_own_flags, read(lake, hours, self.plan.known)))]
                damages = [damage for damage in self.plan.damage if first in damage.tables]
            case FromCalls():
                calls, has_current_events = self._read_calls(first, hours, scratch)
                computed = call_tables(calls, hours, self.plan.known.rules, scratch)

        tables = {table.spec: table for table in due}
        for spec, batches in (pair for pair in computed if pair[0] in tables):
            table = tables[spec]
            files = {key: self.files[table].planned[key] for key in sorted(due[table])}
            with divide_by_file(spec, batches, [file.hours for file in files.values()], scratch) as rows_of:
                for position, (key, file) in enumerate(files.items()):
                    pieces = rows_of(position)
                    for damage in damages:
                        if any(hour in damage.hours for hour in file.hours):
                            pieces = self._with_earlier_rows(spec, pieces, key, damage)
                    path = scratch / f"{spec.name}-{file.hours[0]}.parquet"
                    write_file(path, spec, file.digest if has_current_events else "", pieces)
                    yield table, key, path

    def _of_own_flags(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        if not self.destination.flags:
            return rows
        return rows.filter(DictionaryColumn.encode(rows["flag_key"]).where(self.destination.has_flag))

    def _read_calls(self, table: HourlyTable, hours: Collection[int], scratch: Path) -> tuple[Shares[CallPiece], bool]:
        """Return the calls of some hours, and whether their events were the planned ones, and not another export's."""
        events = self.files[EVENTS_TABLE]
        outdated = []

        def read_file(key: str) -> bytes:
            content = self.destination.tables[EVENTS.name].read(key)
            if content is None:
                raise FilesReplaced(f"the file {key} of {EVENTS.name} was removed during the export, run it again")
            digest = describe_file(pq.read_metadata(pa.BufferReader(content))).digest
            if key in events.planned and not is_current(digest, events.planned[key].digest):
                outdated.append(key)
            return content

        known = self.plan.known
        overused = self.plan.overused
        reader = CallReader(read_file, known.rules, partial(find_overused, overused) if len(overused) else None)
        records = sum(known.counts(table.part).get(hour, 0) for hour in hours)
        context = events.keys_of(hours_to_read(table, known, hours))
        return reader.read(events.keys_of(hours), context, records, scratch), not outdated

    def _with_earlier_rows(
        self, spec: TableSpec, pieces: Iterable[pa.Table], key: str, damage: Damage
    ) -> Iterator[pa.Table]:
        """Yield a file's rows. Those that a damaged file may have come from the table instead of the lake."""
        for rows in pieces:
            yield rows.filter(~damage.affects(rows))
        if content := self.destination.tables[spec.name].read(key):
            earlier = pq.read_table(pa.BufferReader(content))
            yield without_forgotten(open_storage(self.lake), earlier.filter(damage.affects(earlier)))
