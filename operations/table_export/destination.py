"""The folder or bucket prefix of the four tables. A marker file says which lake and format they belong to."""

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import unquote

import msgspec

from contracts.durations import Instant
from contracts.errors import SettingsError
from operations.results.export import ExportDestination
from operations.table_export.parquet_table import ParquetTable
from operations.table_export.place import top_names
from operations.table_export.table import TABLES, Table, TableSpec, write_file
from sinks.exports import TableFormat
from sinks.extras import install_hint
from sinks.storage import LocalStorage, is_bucket
from sinks.storage.temporary import process_directory

MARKER: Final = "_evidence.json"

_ABANDONED_S: Final = 600
"""No export is still writing a half-written file or an empty folder of this age."""


class _Marker(msgspec.Struct, frozen=True):
    lake_id: str
    format: str


class TableDestination:
    """The tables in one place. It never changes or deletes a file that no export of this lake has written."""

    def __init__(
        self,
        place: ExportDestination,
        table_format: TableFormat,
        clock: Callable[[], Instant],
        new_id: Callable[[], str],
    ) -> None:
        """Read and write nothing yet. Raises SettingsError if the format cannot be used."""
        self.place = place
        self.format = table_format
        # Polars fails on a table's folder that has a half-written file, even a hidden one.
        directory = Path(place.place)
        self.storage = place.storage if is_bucket(place.place) else LocalStorage(directory, drafts=directory)
        self._own_names = {MARKER}
        self.tables: dict[str, Table] = {spec.name: ParquetTable(self.storage, spec, place.place) for spec in TABLES}
        if table_format == "delta":
            try:
                from operations.table_export.delta_table import DeltaFiles  # noqa: PLC0415 - an extra
            except ModuleNotFoundError as missing:
                raise SettingsError(f"support for Delta is not installed; {install_hint('delta')}") from missing
            if unquote(place.place) != place.place:
                raise self._error("has an escape such as %20 in its path, which Delta misreads", "name another folder")
            self.tables = {spec.name: DeltaFiles(self.storage, spec, place.place, clock, new_id) for spec in TABLES}

    def claim(self, lake_id: str) -> None:
        """Mark an empty place. Raises SettingsError if it has anything but this lake's tables in this format."""
        own = _Marker(lake_id, self.format)
        found = self._read_marker()
        if found is None:
            others = [name for name in self._top_names() if name not in self._own_names]
            found = self._read_marker()  # another export may have begun meanwhile
            if found is None and others:
                raise self._error(f"has other files, such as {others[0]}", "name an empty folder")
        if found is None:
            self.storage.replace(MARKER, msgspec.json.encode(own))
        elif found.lake_id != lake_id:
            raise self._error("has the tables of another lake", "name another folder, or delete this one")
        elif found.format != self.format:
            fix = f"add --format {found.format}, or name another folder"
            raise self._error(f"has tables in the format {found.format}", fix)
        self._own_names.update(self.tables)  # if the place is emptied during a round, they come back before the marker

    def check_tables(self) -> None:
        """Raise SettingsError if a table's folder has other files, whose rows readers would take for the table's."""
        for folder, table in self.tables.items():
            names = (name.removeprefix(f"{folder}/") for name in self.storage.list(folder))
            for name in table.foreign(names):
                is_hidden = name.startswith("_") or name.endswith("$folder$")  # readers skip these
                if not is_hidden:
                    problem = f"has a file that no export has written, {folder}/{name}"
                    raise self._error(problem, "move it out of the table's folder")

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

    def delete_unused(self, spec: TableSpec, *, at_once: bool = False) -> None:
        """Delete a table's replaced files, and in a directory also what a killed export has left."""
        self.tables[spec.name].delete_unused(at_once=at_once)
        if is_bucket(self.place.place):
            return
        directory = Path(self.place.place)
        half_written = directory.glob(".*.parquet." + 16 * "[0-9a-f]")
        for path in (*half_written, *directory.glob(f"{spec.name}/dt=*")):
            with suppress(OSError):  # such as for a folder that is not empty
                if path.stat().st_mtime < time.time() - _ABANDONED_S:
                    remove = path.rmdir if path.is_dir() else path.unlink
                    remove()

    def _read_marker(self) -> _Marker | None:
        try:
            return msgspec.json.decode(self.storage.read(MARKER), type=_Marker)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError:
            raise self._error(f"has a damaged {MARKER}", "delete the folder, and export again") from None

    def _top_names(self) -> list[str]:
        """Return the files and folders at the top of the place, except those of the operating system."""
        return [name for name in top_names(self.place.place) if not name.startswith(".") and name != "lost+found"]

    def _error(self, problem: str, fix: str) -> SettingsError:
        return SettingsError(f"--to {self.place.as_given} {problem}; {fix}")


def scratch_directory() -> TemporaryDirectory[str]:
    """Return a temporary directory for files that are not published yet."""
    return TemporaryDirectory(prefix="tables-", dir=process_directory())
