"""A table of plain Parquet files. A file's name is its key, so replacing it is one atomic step."""

from collections.abc import Collection, Iterable, Mapping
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
        self._by_version: dict[tuple[str, str], TableFile | None] = {}

    def files(self) -> dict[str, TableFile]:
        return {key: file for key, file in self._describe_all().items() if file is not None}

    def foreign(self, names: Iterable[str]) -> list[str]:
        """See `Table.foreign`. A name alone proves nothing: `snapshot-202606011230` could be an experiment's key."""
        foreign_keys = {key for key, file in self._describe_all().items() if file is None}
        return [name for name in names if (key := _key_of(name)) is None or key in foreign_keys]

    def read(self, key: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return self._storage.read(self._name(key))
        return None

    def update(self, new: Mapping[str, Path], removed: Collection[str] = ()) -> None:
        parallel_map(lambda key: self._storage.replace(self._name(key), new[key]), new)
        self._storage.delete(*map(self._name, removed))

    def delete_unused(self, *, at_once: bool = False) -> None:
        """Do nothing: a replaced file is gone at once."""

    def _describe_all(self) -> dict[str, TableFile | None]:
        versions = {}
        for name, version in self._storage.versions(self.spec.name).items():
            if key := _key_of(name.removeprefix(f"{self.spec.name}/")):
                versions[key] = version

        known = self._by_version
        unread = [item for item in versions.items() if item not in known]
        known = known | dict(zip(unread, parallel_map(self._describe, [key for key, _ in unread]), strict=True))
        self._by_version = {item: known[item] for item in versions.items()}
        return {key: known[key, version] for key, version in versions.items()}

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
        except (OSError, pa.ArrowInvalid):
            return TableFile("", 0)

    def _name(self, key: str) -> str:
        return f"{self.spec.name}/{key}{_EXTENSION}"


def _key_of(name: str) -> str | None:
    """Return the key of a file, given its name within the table; None if no export writes such a name."""
    key = name.removesuffix(_EXTENSION)
    return key if key != name and FILE_KEY.fullmatch(key) else None
