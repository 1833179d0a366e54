"""The folder or bucket prefix of the tables. A marker file names the tables, their lake and their format."""

import logging
import shlex
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import unquote

import msgspec

from contracts.durations import Instant
from contracts.errors import SettingsError
from export.destination.cache_file import CACHE_FOLDER
from export.destination.day_swaps import locked
from export.destination.parquet_table import ParquetTable
from export.destination.place import ExportDestination, has_files, top_names
from export.destination.table import Table, write_file
from export.specs import OPTIONAL_TABLES, TABLES, TableSpec
from sinks.exports import TableFormat, flag_options
from sinks.extras import install_hint
from sinks.storage import LocalStorage, is_bucket
from sinks.storage.temporary import process_directory

log = logging.getLogger(__name__)

MARKER: Final = "_evidence.json"
ERASURE_FILE: Final = "_evidence_erasure.json"

_ABANDONED_S: Final = 600
"""No export is still writing a half-written file or an empty folder of this age."""


class _FormatWithDays(msgspec.Struct, frozen=True):
    """The format of tables that may have files of whole days. Versions up to 0.17.0 expect a text, and so stop."""

    name: str
    whole_days_since: Instant = 0


class _Marker(msgspec.Struct, frozen=True):
    lake_id: str
    format: str | _FormatWithDays
    tables: list[str] = []
    """The tables that an export has claimed. Version 0.13.0 lists none."""
    flags: list[str] = []


class TableDestination:
    """The tables in one place. It changes or deletes only files that an export has written, or a log has listed."""

    def __init__(
        self,
        place: ExportDestination,
        table_format: TableFormat,
        clock: Callable[[], Instant],
        new_id: Callable[[], str],
        flags: Collection[str] = (),
    ) -> None:
        """Read and write nothing yet. Raises SettingsError if the format cannot be used."""
        self.place = place
        self.format = table_format
        self.flags = sorted({*flags})
        """The only flags that the tables have; empty for all flags."""
        # Polars fails on a table's folder that has a half-written file, even a hidden one.
        directory = Path(place.place)
        self.storage = place.storage if is_bucket(place.place) else LocalStorage(directory, drafts=directory)
        self._own_names = {MARKER}
        self._began_s = time.time()
        self.whole_days_since: Instant | None = None
        """From when a day may be one file, as of the last claim; None if the marker does not allow that."""
        self._skipped: set[str] | None = None
        """The optional tables whose names a user has taken; None before the first claim."""
        self._tables: dict[str, Table] = {spec.name: ParquetTable(self.storage, spec, place.place) for spec in TABLES}
        if table_format == "delta":
            try:
                from export.destination.delta_table import DeltaFiles  # noqa: PLC0415 - an extra
            except ModuleNotFoundError as missing:
                raise SettingsError(f"support for Delta is not installed; {install_hint('delta')}") from missing
            if unquote(place.place) != place.place:
                raise self._error("has an escape such as %20 in its path, which Delta misreads", "name another folder")
            self._tables = {spec.name: DeltaFiles(self.storage, spec, place.place, clock, new_id) for spec in TABLES}

    @property
    def tables(self) -> dict[str, Table]:
        """The tables that this export writes, by name."""
        return {name: table for name, table in self._tables.items() if name not in (self._skipped or ())}

    def can_swap_days(self) -> bool:
        """Return whether a day can change its layout, which takes a commit or a lock. The folder must exist."""
        if self.format == "delta" or is_bucket(self.place.place):
            return self.format == "delta"
        with locked(self.place.place) as has_lock:
            return has_lock

    def allow_whole_days(self, since: Instant) -> None:
        """Note in the marker from when a day may be one file."""
        if marker := self._read_marker():
            self._write_marker(msgspec.structs.replace(marker, format=_FormatWithDays(self.format, since)))
            self.whole_days_since = since

    def has_flag(self, flag_key: str | None) -> bool:
        """Return whether the tables have a flag's rows. An event without a flag may belong to any."""
        return not self.flags or flag_key is None or flag_key in self.flags

    def claim(self, lake_id: str) -> None:
        """Mark the place and its tables. Raises SettingsError unless it is empty or for this lake, format and flags."""
        found = self._read_marker()
        if found is None:
            others = [name for name in self._top_names() if name not in self._own_names]
            found = self._read_marker()  # another export may have begun meanwhile
            if found is None and others:
                raise self._error(f"has other files, such as {others[0]}", "name an empty folder")

        marker = found or self._new_marker(lake_id)
        stored_format = marker.format if isinstance(marker.format, str) else marker.format.name
        if marker.lake_id != lake_id:
            raise self._error("has the tables of another lake", "name another folder, or delete this one")
        if stored_format != self.format:
            fix = f"add --format {stored_format}, or name another folder"
            raise self._error(f"has tables in the format {stored_format}", fix)
        if marker.flags != self.flags:
            fix = f"write {shlex.join(flag_options(marker.flags))}" if marker.flags else "leave out --flag"
            raise self._error(
                f"has the tables of {', '.join(marker.flags) or 'all flags'}", f"{fix}, or name another folder"
            )

        self._claim_tables(marker)
        self.whole_days_since = None if isinstance(marker.format, str) else marker.format.whole_days_since
        # If the place is emptied during a round, these come back before the marker.
        self._own_names.update(self.tables, [CACHE_FOLDER, ERASURE_FILE])

    def claimed_table(self, name: str) -> Table | None:
        """Return a table for reading; None if no export has written it here."""
        marker = self._read_marker()
        is_own = marker and (name in marker.tables or all(spec.name != name for spec in OPTIONAL_TABLES))
        return self._tables[name] if is_own else None

    def is_empty(self) -> bool:
        return self._read_marker() is None and not self._top_names()

    def check_tables(self) -> None:
        """Raise SettingsError if a table's folder has `Table.conflicts`."""
        for folder, table in self.tables.items():
            if names := table.conflicts():
                problem = f"has a file that no export has written, {folder}/{names[0]}"
                raise self._error(problem, "move it out of the table's folder")

    def foreign_files(self) -> list[str]:
        """Return `Table.foreign` of all tables."""
        return [f"{folder}/{name}" for folder, table in self.tables.items() for name in table.foreign()]

    def update(
        self, spec: TableSpec, existing: Collection[str], new: Mapping[str, Path], kept: Collection[str]
    ) -> None:
        """Publish new files, and remove the `existing` files that are neither new nor `kept`.

        A table that would have no file gets a file without rows, so that readers find its columns.
        """
        table = self.tables[spec.name]
        remaining = {*new} | ({*existing} & {*kept})
        if remaining or spec.empty_key in existing:
            table.update(new, {*existing} - (remaining or {spec.empty_key}))
            return
        with scratch_directory() as scratch:
            empty = Path(scratch, "empty.parquet")
            write_file(empty, spec, "", ())
            table.update({spec.empty_key: empty}, existing)

    def delete_unused(self, *, at_once: bool = False) -> None:
        """Delete replaced files, and what a killed export has left. See `Table.delete_unused`."""
        for table in self.tables.values():
            table.delete_unused(at_once=at_once)
        if is_bucket(self.place.place):
            return

        directory = Path(self.place.place)
        abandoned_at = time.time() - _ABANDONED_S
        half_written = directory.glob(".*.parquet." + 16 * "[0-9a-f]")
        _remove_older(half_written, max(abandoned_at, self._began_s) if at_once else abandoned_at)
        for name in self.tables:
            _remove_older(directory.glob(f"{name}/dt=*"), abandoned_at)

    def _claim_tables(self, marker: _Marker) -> None:
        """List the tables in the marker. The first call skips each optional table that has files but is not listed."""
        if self._skipped is None:
            unlisted = [spec.name for spec in OPTIONAL_TABLES if spec.name not in marker.tables]
            self._skipped = {name for name in unlisted if has_files(self.place.place, name)}
            for name in sorted(self._skipped):
                path = f"{self.place.as_given}/{name}"
                log.warning("skipped the table %s: no export has written %s; move it, and start again", name, path)
        self._skipped.difference_update(marker.tables)  # another export may have claimed them since

        if unclaimed := self.tables.keys() - marker.tables:
            self._write_marker(msgspec.structs.replace(marker, tables=[*marker.tables, *sorted(unclaimed)]))

    def _new_marker(self, lake_id: str) -> _Marker:
        is_always_hourly = self.format == "parquet" and is_bucket(self.place.place)
        return _Marker(lake_id, self.format if is_always_hourly else _FormatWithDays(self.format), flags=self.flags)

    def _write_marker(self, marker: _Marker) -> None:
        self.storage.replace(MARKER, msgspec.json.encode(marker))

    def _read_marker(self) -> _Marker | None:
        try:
            return msgspec.json.decode(self.storage.read(MARKER), type=_Marker)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError:
            raise self._error(f"has a damaged {MARKER}", "delete the folder, and export again") from None

    def _top_names(self) -> list[str]:
        """Return the files and folders at the top of the place, except those of the system and empty tables."""
        place = self.place.place
        names = (name for name in top_names(place) if not name.startswith(".") and name != "lost+found")
        return [name for name in names if name not in self.tables or has_files(place, name)]

    def _error(self, problem: str, fix: str) -> SettingsError:
        return SettingsError(f"--to {self.place.as_given} {problem}; {fix}")


def scratch_directory() -> TemporaryDirectory[str]:
    """Return a temporary directory for files that are not published yet."""
    return TemporaryDirectory(prefix="tables-", dir=process_directory())


def _remove_older(paths: Iterable[Path], time_s: float) -> None:
    """Remove the files and the empty folders that have not changed since a time."""
    for path in paths:
        with suppress(OSError):  # such as for a folder that is not empty
            if path.stat().st_mtime < time_s:
                remove = path.rmdir if path.is_dir() else path.unlink
                remove()
