"""A read-only fsspec file system through which DuckDB reads a bucket. It downloads only the ranges that are needed."""

import io
import re
from collections.abc import Buffer, Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any

from fsspec import AbstractFileSystem
from fsspec.utils import glob_translate

from sinks.storage.bucket import client_of, translate_store_errors
from sinks.storage.file_cache import FileCache, cache_of
from sinks.storage.protocol import BLOCK_BYTES, StoredFile, parallel_map

if TYPE_CHECKING:
    from obstore import ObjectMeta


class BucketFiles(AbstractFileSystem):  # type: ignore[misc]
    """Everything below a URL, for `duckdb.register_filesystem`.

    It caches the metadata from listings, so that opening a file takes no request. Files never change.
    """

    cachable = False  # otherwise fsspec shares one instance between callers with equal arguments

    def __init__(self, url: str, known: Iterable[StoredFile] | None = None, protocol: str = "") -> None:
        """For a lake, pass its files as `known`. They then need no listing, and use the process's shared cache.

        With a `protocol`, the paths begin with that instead of the URL's own.
        """
        super().__init__()
        url = url.rstrip("/")
        scheme, _, location = url.partition(":")
        self.protocol = protocol or scheme
        self.url = f"{self.protocol}:{location}"
        self.store = client_of(url)
        self._cache = FileCache() if known is None else cache_of(url)
        self._listed: dict[str, ObjectMeta] = {}
        for file in known or ():
            self._listed[f"{self.url}/{file.name}"] = {
                "path": file.name,
                "size": file.size,
                "last_modified": datetime.fromtimestamp(0, UTC),
                "e_tag": str(file.crc32),
                "version": None,
            }

    def glob(self, path: str, **_: object) -> list[str]:
        """Return the URLs that match the pattern, in which only `**` matches a `/`. Lists the prefix before `*`."""
        if "*" not in path:
            return [path]
        name = self.name(path)
        prefix = name.partition("*")[0].rpartition("/")[0]
        with translate_store_errors("list", path):
            listed = [entry for page in self.store.list(f"{prefix}/" if prefix else None) for entry in page]
        matches = re.compile(glob_translate(name)).match
        urls = {f"{self.url}/{entry['path']}": entry for entry in listed if matches(entry["path"])}
        self._listed.update(urls)
        return sorted(urls)

    def info(self, path: str, **_: object) -> dict[str, Any]:
        """Return what DuckDB asks of a file before it reads it."""
        return {"name": path, "size": self._metadata(path)["size"], "type": "file"}

    def modified(self, path: str) -> datetime:
        return self._metadata(path)["last_modified"]

    def version(self, path: str) -> str:
        """Return a text that changes when the object is written again."""
        metadata = self._metadata(path)
        return f"{metadata['e_tag']} {metadata['last_modified']}"

    def open(self, path: str, mode: str = "rb", **_: object) -> _File:
        if mode != "rb":
            raise PermissionError(f"{path}: a query does not write to the lake's bucket; name a local file")
        return _File(partial(self.read_range, path), self._metadata(path)["size"])

    def read_range(self, path: str, start: int, end: int) -> bytes:
        """Return a part of a file."""
        end = min(end, self._metadata(path)["size"])
        first = start - start % BLOCK_BYTES
        blocks = self._read_blocks(path, range(first, end, BLOCK_BYTES))
        return b"".join(blocks)[start - first : end - first]

    def fetch_small(self) -> None:
        """Download the known files that fit into one block, before a compaction can replace them during a query."""

        def fetch(path: str) -> None:
            with suppress(FileNotFoundError):  # a query that needs the file reports it
                self._read_blocks(path, range(1))

        small = [path for path, metadata in self._listed.items() if metadata["size"] <= BLOCK_BYTES]
        parallel_map(
            fetch, [path for path in small if not self._cache.has_piece(self.name(path), self._label(path, 0))]
        )

    def name(self, path: str) -> str:
        """Return a URL's file name in the lake. Raises PermissionError for a URL outside the lake."""
        if not path.startswith(f"{self.url}/"):
            raise PermissionError(f"{path} is not in the lake {self.url}; copy it to a local file to query it")
        return path.removeprefix(f"{self.url}/")

    def _read_blocks(self, path: str, starts: range) -> list[bytes]:
        """Return the blocks at these offsets. Adjacent blocks that are not cached are fetched in one request."""
        name = self.name(path)
        metadata = self._metadata(path)
        labels = {start: self._label(path, start) for start in starts}
        blocks = {start: block for start in starts if (block := self._cache.piece(name, labels[start]))}

        if missing := [start for start in starts if start not in blocks]:
            ends = [min(start + BLOCK_BYTES, metadata["size"]) for start in missing]
            with translate_store_errors("read", path):
                fetched = self.store.get_ranges(name, starts=missing, ends=ends)
            for start, content in zip(missing, fetched, strict=True):
                blocks[start] = bytes(content)
                self._cache.add_piece(name, labels[start], blocks[start])
        return [blocks[start] for start in starts]

    def _label(self, path: str, start: int) -> str:
        return f"{self.version(path)} {start}"

    def _metadata(self, path: str) -> ObjectMeta:
        if path not in self._listed:
            with translate_store_errors("read", path):
                self._listed[path] = self.store.head(self.name(path))
        return self._listed[path]


class _File(io.RawIOBase):
    """A file that is read a range at a time.

    It does not read ahead, because DuckDB already combines its reads. Several DuckDB threads call `seek` and `read` at
    once. So a read begins at the position of its own thread's last `seek`, or, without a `seek`, where the previous
    read ended.
    """

    def __init__(self, read_range: Callable[[int, int], bytes], size: int) -> None:
        self._read_range = read_range
        self._size = size
        self._position = 0
        self._seek_positions: dict[int, int] = {}  # by thread

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        position = offset + (0, self._position, self._size)[whence]
        self._position = self._seek_positions[get_ident()] = position
        return position

    def tell(self) -> int:
        return self._position

    def read(self, size: int = -1) -> bytes:
        start = self._seek_positions.pop(get_ident(), None)
        if start is None:  # the file is read in sequence, by any thread
            start = self._position
            self._seek_positions.clear()
        content = self._read_range(start, self._size if size < 0 else start + size)
        self._position = start + len(content)
        return content

    def readinto(self, buffer: Buffer) -> int:
        view = memoryview(buffer).cast("B")
        content = self.read(len(view))
        view[: len(content)] = content
        return len(content)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True
