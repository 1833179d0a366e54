"""The daily tables: `events_once`, `requests`, `record_problems` and `facts`. Each has a file per hour.

Hours are never merged into days. A reader of plain Parquet would see a merge halfway, and a late record would rewrite
a whole day.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.durations import HOUR
from contracts.times import to_datetime, to_microseconds
from operations.table_export.destination.folder import TableDestination, scratch_directory
from operations.table_export.destination.table import TableFile, describe_file, write_file
from operations.table_export.erasure import without_forgotten
from operations.table_export.hours.hour_plan import Damage, HourPlan
from operations.table_export.rows.hour_rows import divide_by_hour, read_events, read_stored
from operations.table_export.rows.request_rows import RequestReader, UnreadableHour
from operations.table_export.specs import EVENTS, REQUESTS, TableSpec
from sinks.storage import open_storage
from unit_metrics.tasks.progress import Progress
from unit_metrics.tasks.reader import LakePart

RECORDS_PER_QUERY: Final = 2_000_000
"""Hours are read together up to this size, because each query searches all of its files for copies."""


@dataclass
class HourWriter:
    """Writes the hours that are due by one plan."""

    lake: str
    destination: TableDestination
    plan: HourPlan
    existing: Mapping[TableSpec, Mapping[str, TableFile]]
    """The files of each table, in the order of `PARTS`.

    They were listed before the plan's snapshot, so another export's newer files are not removed.
    """
    _event_digests: dict[int, str] = field(default_factory=dict)
    _written_events: set[int] = field(default_factory=set)
    _unwritten_events: set[int] = field(default_factory=set)

    def write(self, has_time: Callable[[], bool], progress: Progress) -> bool:
        """Write each table's due hours, the newest first, while there is time. Return whether none is left.

        If `requests` needs a damaged file of `events_once`, remove that file. The next writer then finds its hour due.
        """
        try:
            return self._write_tables(has_time, progress)
        except UnreadableHour as error:
            if error.hour in self._written_events:  # writing it again would never end
                raise
            self.destination.tables[EVENTS.name].update({}, [key_of(error.hour)])
            return False

    def _write_tables(self, has_time: Callable[[], bool], progress: Progress) -> bool:
        is_complete = True
        for spec, existing in self.existing.items():
            keys = existing.keys() - {spec.empty_key}
            hours = {hour: key for key in keys if (hour := _hour_of(key)) is not None}
            planned = self.plan.digests(spec, hours)
            due = [
                hour
                for hour in sorted(planned, reverse=True)
                if hour not in hours or not self.plan.is_current(existing[hours[hour]].digest, planned[hour])
            ]
            if spec is REQUESTS and self._unwritten_events:  # its events must come first, and they are still due
                due = [hour for hour in due if self._unwritten_events.isdisjoint(self.plan.context_of([hour]))]

            with scratch_directory() as scratch:
                new: dict[int, Path] = {}
                for number, group in enumerate(_group_hours(due, self.plan.counts(spec, due))):
                    if number > 1 and not has_time():  # the newest hours are always due, and must not starve the others
                        break
                    day = f"{to_datetime(group[0] * HOUR):%-d %b}"
                    progress(f"Exporting {spec.name} of {day}", 1 - (len(due) - len(new)) / len(planned))
                    new |= self._write_hours(spec, {hour: planned[hour] for hour in group}, Path(scratch))

                kept = {key for hour, key in hours.items() if hour in planned}
                kept |= {key for key in keys if self._is_of_unknown_day(key)}
                self.destination.update(spec, existing, {key_of(hour): path for hour, path in new.items()}, kept)

            is_complete &= len(new) == len(due)
            if spec is EVENTS:
                self._event_digests = planned
                self._written_events = {*new}
                self._unwritten_events = {*due} - new.keys()
        return is_complete

    def _is_of_unknown_day(self, key: str) -> bool:
        """Return whether a file, which another writer may have merged, is in the folder of a day that stays."""
        folder, _, _ = key.partition("/")
        return (_hour_of(f"{folder}/00") or 0) < self.plan.first_known_hour

    def _write_hours(self, spec: TableSpec, digests: dict[int, str], scratch: Path) -> dict[int, Path]:
        """Write a temporary file for each of these hours. An hour that has only surplus copies gets an empty file."""
        if spec is REQUESTS:
            batches = self._read_requests(digests)
        else:
            files = LakePart(self.lake, self.plan.files_for(spec, [*digests]))
            batches = read_events(files, [*digests]) if spec is EVENTS else read_stored(spec, files, [*digests])

        paths = {}
        with divide_by_hour(spec, batches, scratch) as rows_of:
            for hour, digest in digests.items():
                pieces = rows_of(hour)
                for damage in self.plan.damage if spec is not REQUESTS else ():
                    if spec in damage.tables and hour in damage.hours:
                        pieces = self._with_earlier_rows(spec, pieces, hour, damage)
                paths[hour] = scratch / f"{hour}.parquet"
                write_file(paths[hour], spec, digest, pieces)
        return paths

    def _read_requests(self, digests: dict[int, str]) -> Iterator[pa.RecordBatch]:
        """Yield the requests of some hours, and change their digests if their events may be outdated.

        That is so if another export has replaced the events, or if the index does not know their hour yet.
        """
        table = self.destination.tables[EVENTS.name]
        hours = [*digests]
        context = self.plan.context_of(hours)
        if min(context) < self.plan.first_known_hour:
            digests.update({hour: self.plan.provisional(digest) for hour, digest in digests.items()})

        def read_hour(hour: int) -> bytes | None:
            if hour < self.plan.first_known_hour:
                return table.read(key_of(hour))
            content = table.read(key_of(hour)) if hour in self._event_digests else None
            digest = describe_file(pq.read_metadata(pa.BufferReader(content))).digest if content else ""
            if not self.plan.is_current(digest, self._event_digests.get(hour, "")):
                digests.update(dict.fromkeys(digests, ""))
            return content

        reader = RequestReader(read_hour, self.plan.rules, self.plan.overused)
        return reader.read(hours, context, sum(self.plan.counts(REQUESTS, hours)))

    def _with_earlier_rows(
        self, spec: TableSpec, pieces: Iterable[pa.Table], hour: int, damage: Damage
    ) -> Iterator[pa.Table]:
        """Yield an hour's rows. Those of the flags with a damaged file come from the table instead of the lake."""
        for rows in pieces:
            yield rows.filter(pc.invert(damage.affects(rows)))
        if content := self.destination.tables[spec.name].read(key_of(hour)):
            earlier = pq.read_table(pa.BufferReader(content))
            yield without_forgotten(open_storage(self.lake), earlier.filter(damage.affects(earlier)))


def _group_hours(due: Sequence[int], counts: Sequence[int]) -> Iterator[list[int]]:
    """Divide hours into groups of up to `RECORDS_PER_QUERY` records, in their order. A larger hour stays alone."""
    group: list[int] = []
    records = 0
    for hour, count in zip(due, counts, strict=True):
        if group and records + count > RECORDS_PER_QUERY:
            yield group
            group = []
            records = 0
        group.append(hour)
        records += count
    if group:
        yield group


def key_of(hour: int) -> str:
    return f"{to_datetime(hour * HOUR):dt=%Y-%m-%d/%H}"


@cache
def _hour_of(key: str) -> int | None:
    """Return the hour of a file; None for another writer's file."""
    try:
        return (
            to_microseconds(datetime.fromisoformat(key.removeprefix("dt=").replace("/", "T")).replace(tzinfo=UTC))
            // HOUR
        )
    except ValueError:
        return None
