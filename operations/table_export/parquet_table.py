"""A table of plain Parquet files. A file's name is its key, so replacing it is one atomic step."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from operations.table_export.place import read_tail
from operations.table_export.table import FILE_KEY, TableFile, TableSpec, describe_file
from sinks.storage import Storage, parallel_map

_EXTENSION: Final = ".parquet"
_TAIL_BYTES: Final = 64 * 2**10
"""The metadata of most files is within this many bytes of their end."""


class ParquetTable:
    """See `Table`. It reads a file's digest from its metadata, once for each version of the file."""

    def __init__(self, storage: Storage, spec: TableSpec, place: str) -> None:
        """`place` is the path or URL of `storage`."""
        self._place = place
        self.spec = spec
        self._storage = storage
        self._by_version: dict[tuple[str, str], TableFile] = {}

    @staticmethod
    def key_of(name: str) -> str | None:
        """Return the key of a file, given its name within the table; None if no export writes such a name."""
        key = name.removesuffix(_EXTENSION)
        return key if key != name and FILE_KEY.fullmatch(key) else None

    def files(self) -> dict[str, TableFile]:
        versions = {}
        for name, version in self._storage.versions(self.spec.name).items():
            if key := self.key_of(name.removeprefix(f"{self.spec.name}/")):
                versions[key] = version

        known = self._by_version
        unread = [key for key, version in versions.items() if (key, version) not in known]
        read = dict(zip(unread, parallel_map(self._describe, unread), strict=True))
        files = {key: read.get(key) or known[key, version] for key, version in versions.items()}
        self._by_version = {(key, versions[key]): file for key, file in files.items()}
        return files

    def read(self, key: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return self._storage.read(self._name(key))
        return None

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        parallel_map(lambda key: self._storage.replace(self._name(key), new[key]), new)
        self._storage.delete(*map(self._name, removed))

    def delete_unused(self, *, at_once: bool = False) -> None:
        """Do nothing: a replaced file is gone at once."""

    def _describe(self, key: str) -> TableFile:
        """Return a file's digest and rows. A file that is gone or damaged has no digest, so it is written again."""
        name = self._name(key)
        with suppress(OSError, pa.ArrowInvalid):
            tail = read_tail(self._place, name, _TAIL_BYTES)
            needed = int.from_bytes(tail[-8:-4], "little") + 8  # a file ends with its metadata, their size, and "PAR1"
            if needed > len(tail):
                tail = read_tail(self._place, name, needed)
            return describe_file(pq.read_metadata(pa.BufferReader(tail)))
        return TableFile("", 0)

    def _name(self, key: str) -> str:
        return f"{self.spec.name}/{key}{_EXTENSION}"
