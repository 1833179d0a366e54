"""A table of plain Parquet files. A file's name is its key, so replacing it is one atomic step."""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.errors import StorageUnavailable
from export.destination.cache_file import CacheFile
from export.destination.day_swaps import GUARD, guarded, locked
from export.destination.layout import WHOLE_DAY, fit_change, folder_of, is_whole_day
from export.destination.place import ListedFile, list_files, read_tail
from export.destination.table import FILE_KEY, TableFile, describe_file
from export.specs import TableSpec
from sinks.storage import Storage, is_bucket, parallel_map

_EXTENSION: Final = ".parquet"
_TAIL_BYTES: Final = 64 * 2**10
"""The metadata of most files is within this many bytes of their end."""


_Descriptions = dict[str, tuple[ListedFile, TableFile | None]]
"""The version and the content of each file, by key. None stands for another program's file."""


class ParquetTable:
    """See `Table`. It reads a file's digest from its metadata, once for each version of the file."""

    def __init__(self, storage: Storage, spec: TableSpec, place: str) -> None:
        """`place` is the path or URL of `storage`."""
        self._place = place
        self.spec = spec
        self._storage = storage
        self._cache = CacheFile(storage, spec.name, _Descriptions)
        self._known: _Descriptions | None = None

    def files(self) -> dict[str, TableFile]:
        listing = list_files(self._place, self.spec.name)
        if _guarded_folders(listing):
            with locked(self._place):
                self._finish_swaps(_guarded_folders(listing))
                listing = list_files(self._place, self.spec.name)
        described = self._describe_all(listing)
        return {key: file for key, (_, file) in described.items() if file is not None}

    def paths(self) -> list[str]:
        names = list_files(self._place, self.spec.name)
        if folders := _guarded_folders(names):
            raise StorageUnavailable(
                f"an export is replacing the files of {self._place}/{self.spec.name}/{min(folders)}; "
                "try again, or run that export again if it was killed"
            )
        return [*map(self._name, sorted(_keys_of(names)))]

    def foreign(self) -> list[str]:
        """See `Table.foreign`. A name alone proves nothing: `snapshot-202606011230` could be an experiment's key."""
        listing = list_files(self._place, self.spec.name)
        own = {key + _EXTENSION for key, (_, file) in self._describe_all(listing).items() if file is not None}
        others = sorted(listing.keys() - own)
        skipped_by_readers = {name for name in others if name.startswith("_") or name.endswith("$folder$")}
        return [name for name in others if name not in skipped_by_readers and not name.endswith(f"/{GUARD}")]

    def conflicts(self) -> list[str]:
        """See `Table.conflicts`. Readers would take the rows of any other file for the table's."""
        return self.foreign()

    def read(self, key: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return self._storage.read(self._name(key))
        return None

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        if not self.spec.is_daily or is_bucket(self._place) or not (new or removed):
            self._publish(new, removed)
            return

        with locked(self._place):
            folders = {*map(folder_of, [*new, *removed])}
            names = self._list_folders(folders)
            if unfinished := _guarded_folders(names):
                self._finish_swaps(unfinished)
                names = self._list_folders(folders)

            current = _keys_of(names) - {key for key, (_, file) in (self._known or {}).items() if file is None}
            change = fit_change(current, new, removed)
            replaced = {(folder_of(key), is_whole_day(key)) for key in change.removed & current}
            swapped = {folder_of(key) for key in change.new if (folder_of(key), not is_whole_day(key)) in replaced}
            with guarded(self._storage, [f"{self.spec.name}/{folder}" for folder in swapped]):
                self._publish({key: path for key, path in new.items() if key in change.new}, change.removed)

    def delete_unused(self, *, at_once: bool = False) -> None:  # noqa: ARG002 - a replaced file is gone at once
        """Only store the digests of the hours, which the next start would otherwise read one by one."""
        if self.spec.is_daily:
            self._cache.write(self._describe_all(list_files(self._place, self.spec.name)))

    def _publish(self, new: Mapping[str, Path], removed: Collection[str]) -> None:
        parallel_map(lambda key: self._storage.replace(self._name(key), new[key]), new)
        self._storage.delete(*map(self._name, removed))

    def _finish_swaps(self, folders: Iterable[str]) -> None:
        """Leave one layout in the folders that a killed export has guarded. Call it with the lock."""
        names = self._list_folders(folders)
        unfinished = _guarded_folders(names)
        keys = _keys_of(names)
        with_day = {folder for folder in unfinished if f"{folder}/{WHOLE_DAY}" in keys}
        with guarded(self._storage, [f"{self.spec.name}/{folder}" for folder in unfinished]):
            self._publish({}, [key for key in keys if folder_of(key) in with_day and not is_whole_day(key)])

    def _list_folders(self, folders: Iterable[str]) -> list[str]:
        return [
            f"{folder}/{name}" for folder in folders for name in list_files(self._place, f"{self.spec.name}/{folder}")
        ]

    def _describe_all(self, listing: Mapping[str, ListedFile]) -> _Descriptions:
        known = self._known if self._known is not None else self._cache.read() or {}
        described = {}
        unread = {}
        for name, listed in listing.items():
            key = name.removesuffix(_EXTENSION)
            if key != name and key in known and known[key][0] == listed:
                described[key] = known[key]
            elif key != name and FILE_KEY.fullmatch(key):
                unread[key] = listed

        for key, file in zip(unread, parallel_map(self._describe, unread), strict=True):
            described[key] = unread[key], file
        self._known = described
        return described

    def _describe(self, key: str) -> TableFile | None:
        """Return a file's digest and rows; None for another program's file.

        A file that is gone or damaged has no digest, so it is written again.
        """
        name = self._name(key)
        try:
            tail = read_tail(self._place, name, _TAIL_BYTES)
            needed = int.from_bytes(tail[-8:-4], "little") + 8  # a file ends with its metadata, their size, and "PAR1"
            if needed > len(tail):
                tail = read_tail(self._place, name, needed)
            return describe_file(pq.read_metadata(pa.BufferReader(tail)))
        except KeyError:
            return None
        except OSError, pa.ArrowInvalid:
            return TableFile("", 0)

    def _name(self, key: str) -> str:
        return f"{self.spec.name}/{key}{_EXTENSION}"


def _keys_of(names: Iterable[str]) -> set[str]:
    return {key for name in names if FILE_KEY.fullmatch(key := name.removesuffix(_EXTENSION))}


def _guarded_folders(names: Iterable[str]) -> set[str]:
    return {folder_of(name) for name in names if name.endswith(f"/{GUARD}")}
