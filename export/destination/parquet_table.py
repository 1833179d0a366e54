"""A table of plain Parquet files. A file's name is its key, so replacing it is one atomic step."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from export.destination.cache_file import CacheFile
from export.destination.place import ListedFile, list_files, read_tail
from export.destination.table import FILE_KEY, TableFile, describe_file
from export.specs import TableSpec
from sinks.storage import Storage, parallel_map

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
        described = self._describe_all(list_files(self._place, self.spec.name))
        return {key: file for key, (_, file) in described.items() if file is not None}

    def paths(self) -> list[str]:
        names = list_files(self._place, self.spec.name)
        return [self._name(key) for name in sorted(names) if FILE_KEY.fullmatch(key := name.removesuffix(_EXTENSION))]

    def foreign(self) -> list[str]:
        """See `Table.foreign`. A name alone proves nothing: `snapshot-202606011230` could be an experiment's key."""
        listing = list_files(self._place, self.spec.name)
        own = {key + _EXTENSION for key, (_, file) in self._describe_all(listing).items() if file is not None}
        others = sorted(listing.keys() - own)
        return [name for name in others if not name.startswith("_") and not name.endswith("$folder$")]  # readers skip

    def conflicts(self) -> list[str]:
        """See `Table.conflicts`. Readers would take the rows of any other file for the table's."""
        return self.foreign()

    def read(self, key: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return self._storage.read(self._name(key))
        return None

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        parallel_map(lambda key: self._storage.replace(self._name(key), new[key]), new)
        self._storage.delete(*map(self._name, removed))

    def delete_unused(self, *, at_once: bool = False) -> None:  # noqa: ARG002 - a replaced file is gone at once
        """Only store the digests of the hours, which the next start would otherwise read one by one."""
        if self.spec.is_daily:
            self._cache.write(self._describe_all(list_files(self._place, self.spec.name)))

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
