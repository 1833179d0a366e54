"""Writes the files of the hours that are due."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache, cached_property, partial
from itertools import groupby
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.durations import HOUR
from contracts.times import to_datetime, to_microseconds
from export.destination.folder import TableDestination, scratch_directory
from export.destination.table import TableFile, describe_file, write_file
from export.erasure import without_forgotten
from export.hours.backlog import Backlog, queue_hours
from export.hours.hour_plan import Damage, HourPlan, hours_to_read, is_current
from export.hours.tables import EVENTS_TABLE, FromCalls, FromLake, HourlyTable
from export.index.lake_index import StartTimer
from export.index.record_hashes import find_overused
from export.rows.call_reader import CallReader, UnreadableHour
from export.rows.call_tables import call_tables
from export.rows.calls import CallPiece
from export.rows.hour_rows import divide_by_hour
from export.rows.shares import Shares
from export.specs import EVENTS, TableSpec
from sinks.formats.arrays import DictionaryColumn
from sinks.storage import open_storage
from unit_metrics.tasks.progress import Progress
from unit_metrics.tasks.reader import LakePart

_Due = Mapping[HourlyTable, set[int]]


@dataclass(frozen=True)
class HourWriter:
    """Takes one step: it writes the hours that are due by one plan."""

    lake: str
    destination: TableDestination
    plan: HourPlan
    existing: Mapping[HourlyTable, Mapping[str, TableFile]]
    """The files of each table, in the order of `HOURLY_TABLES`.

    They were listed before the plan's snapshot, so another export's newer files are not removed.
    """
    frozen: Mapping[HourlyTable, Collection[str]]
    """The keys of the hours that stay as they are, like those of unknown days."""

    def write(self, backlog: Backlog, start_timer: StartTimer, progress: Progress) -> None:
        """Write each table's due hours in the order of the backlog, which then has the hours that are left.

        If a table needs a damaged file of `events_once`, remove that file. The next step then finds its hour due.
        """
        backlog.begin_step({table.spec.name: self._due_hours(table) for table in self.existing})
        due_events = {*backlog.due(EVENTS.name)}
        overdue = self._overdue_hours(backlog)
        for _, together in groupby(self.existing, lambda table: table.rows):
            due = {table: self._writable_hours(table, backlog) for table in together}
            overdue_together = {hour for table in due for hour in overdue[table]}
            try:
                written = self._write_tables(due, overdue_together, start_timer, progress)
            except UnreadableHour as error:
                if error.hour in due_events:  # writing it again would never end
                    raise
                self.destination.tables[EVENTS.name].update({}, [key_of(error.hour)])
                return
            for table, hours in written.items():
                backlog.remove(table.spec.name, hours)

    def _writable_hours(self, table: HourlyTable, backlog: Backlog) -> set[int]:
        """Return a table's due hours, except those that wait for an hour of `events_once`."""
        hours = {*backlog.due(table.spec.name)}
        if isinstance(table.rows, FromCalls) and (unwritten := {*backlog.due(EVENTS.name)}):
            return {hour for hour in hours if unwritten.isdisjoint(hours_to_read(table, self.plan.known, [hour]))}
        return hours

    @cached_property
    def _planned(self) -> dict[HourlyTable, dict[int, str]]:
        """The digest of each hour that should have a file."""
        return {table: self.plan.digests(table, {*map(hour_of, keys)}) for table, keys in self.existing.items()}

    def _due_hours(self, table: HourlyTable) -> list[int]:
        digests = {hour_of(key): file.digest for key, file in self.existing[table].items()}
        planned = self._planned[table]
        outdated = [hour for hour in planned if not is_current(digests.get(hour, ""), planned[hour])]
        return [hour for hour in outdated if key_of(hour) not in self.frozen.get(table, ())]

    def _overdue_hours(self, backlog: Backlog) -> dict[HourlyTable, set[int]]:
        """Return each table's hours that have waited longest, with the hours of `events_once` that these wait for."""
        overdue = {}
        for table in self.existing:
            overdue[table] = {*backlog.longest_waiting(table.spec.name, self.plan.known.counts(table.part))}
            if isinstance(table.rows, FromCalls):
                overdue[EVENTS_TABLE] |= hours_to_read(table, self.plan.known, overdue[table])
        return overdue

    def _write_tables(
        self, due: _Due, overdue: set[int], start_timer: StartTimer, progress: Progress
    ) -> dict[HourlyTable, Collection[int]]:
        """Publish as many due hours as there is time for, and remove obsolete files. Return the written hours.

        The tables have the same inputs, and their rows are computed together.
        """
        first = next(iter(due))
        hours = set[int]().union(*due.values())
        queue = queue_hours(hours, self.plan.known.counts(first.part), overdue)
        has_time = start_timer()
        new: dict[HourlyTable, dict[int, Path]] = {table: {} for table in due}
        with scratch_directory() as scratch:
            for number, group in enumerate([*queue.urgent, *queue.others]):
                if number >= len(queue.urgent) and not has_time():
                    break
                day = f"{to_datetime(group[0] * HOUR):%-d %b}"
                done = 1 - len(hours) / max(len(self._planned[table]) for table in due)
                progress(f"Exporting {first.spec.name} of {day}", done)
                for table, hour, path in self._write_hours(due, group, Path(scratch)):
                    new[table][hour] = path
                hours.difference_update(group)

            for table, paths in new.items():
                keys = self.existing[table].keys() - {table.spec.empty_key}
                kept = {key for key in keys if hour_of(key) in self._planned[table] or self._stays(table, key)}
                by_key = {key_of(hour): path for hour, path in paths.items()}
                self.destination.update(table.spec, self.existing[table], by_key, kept)
        return {table: paths.keys() for table, paths in new.items()}

    def _stays(self, table: HourlyTable, key: str) -> bool:
        """Return whether a file is frozen, or in the folder of an unknown day. Another writer may have merged it."""
        folder, _, _ = key.partition("/")
        is_frozen = hour_of(key) is not None and key in self.frozen.get(table, ())
        return is_frozen or (hour_of(f"{folder}/00") or 0) < self.plan.first_known_hour

    def _write_hours(self, due: _Due, hours: Sequence[int], scratch: Path) -> Iterator[tuple[HourlyTable, int, Path]]:
        """Write a temporary file for each of these hours that is due. An hour of only surplus copies has no rows."""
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
            with divide_by_hour(spec, batches, scratch) as rows_of:
                for hour in due[table].intersection(hours):
                    pieces = rows_of(hour)
                    for damage in damages:
                        if hour in damage.hours:
                            pieces = self._with_earlier_rows(spec, pieces, hour, damage)
                    path = scratch / f"{spec.name}-{hour}.parquet"
                    write_file(path, spec, self._planned[table][hour] if has_current_events else "", pieces)
                    yield table, hour, path

    def _of_own_flags(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        if not self.destination.flags:
            return rows
        return rows.filter(DictionaryColumn.encode(rows["flag_key"]).where(self.destination.has_flag))

    def _read_calls(self, table: HourlyTable, hours: Sequence[int], scratch: Path) -> tuple[Shares[CallPiece], bool]:
        """Return the calls of some hours, and whether their events were the planned ones, and not another export's."""
        events = self.destination.tables[EVENTS.name]
        planned = self._planned[EVENTS_TABLE]
        outdated = []

        def read_hour(hour: int) -> bytes | None:
            if hour < self.plan.first_known_hour:
                return events.read(key_of(hour))
            content = events.read(key_of(hour)) if hour in planned else None
            digest = describe_file(pq.read_metadata(pa.BufferReader(content))).digest if content else ""
            if not is_current(digest, planned.get(hour, "")):
                outdated.append(hour)
            return content

        known = self.plan.known
        overused = self.plan.overused
        reader = CallReader(read_hour, known.rules, partial(find_overused, overused) if len(overused) else None)
        records = sum(known.counts(table.part).get(hour, 0) for hour in hours)
        return reader.read(hours, hours_to_read(table, self.plan.known, hours), records, scratch), not outdated

    def _with_earlier_rows(
        self, spec: TableSpec, pieces: Iterable[pa.Table], hour: int, damage: Damage
    ) -> Iterator[pa.Table]:
        """Yield an hour's rows. Those of the flags with a damaged file come from the table instead of the lake."""
        for rows in pieces:
            yield rows.filter(pc.invert(damage.affects(rows)))
        if content := self.destination.tables[spec.name].read(key_of(hour)):
            earlier = pq.read_table(pa.BufferReader(content))
            yield without_forgotten(open_storage(self.lake), earlier.filter(damage.affects(earlier)))


@cache
def key_of(hour: int) -> str:
    return f"{to_datetime(hour * HOUR):dt=%Y-%m-%d/%H}"


@cache
def hour_of(key: str) -> int | None:
    """Return the hour of a file; None for another writer's file."""
    try:
        start = datetime.fromisoformat(key.removeprefix("dt=").replace("/", "T"))
    except ValueError:
        return None
    return to_microseconds(start.replace(tzinfo=UTC)) // HOUR
