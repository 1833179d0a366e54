"""The files of a bucket as DuckDB reads them: only the parts that a query needs, and nothing can be written."""

import io
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final

from fsspec import AbstractFileSystem
from fsspec.utils import glob_translate

from sinks.storage.bucket import client_of, faults
from sinks.storage.file_cache import FileCache, cache_of
from sinks.storage.protocol import StoredFile, parallel

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from typing_extensions import Buffer

BLOCK_BYTES: Final = 256 << 10
"""Files are downloaded and cached in blocks of this size."""


class BucketFiles(AbstractFileSystem):  # type: ignore[misc]
    """Everything below a URL, for `duckdb.register_filesystem`.

    It keeps what it has listed, so that opening a file takes no request: files never change.
    """

    cachable = False  # by fsspec, among all that have equal arguments

    def __init__(self, url: str, known: Iterable[StoredFile] | None = None) -> None:
        """For a lake, give the `known` files: they count as listed, and stay in the cache of the process."""
        super().__init__()
        self.protocol = url.partition(":")[0]
        self._url = url.rstrip("/")
        self.store = client_of(self._url)
        self._cache = FileCache() if known is None else cache_of(self._url)
        self._listed: dict[str, ObjectMeta] = {}
        for file in known or ():
            self._listed[f"{self._url}/{file.name}"] = {
                "path": file.name,
                "size": file.size,
                "last_modified": datetime.fromtimestamp(0, UTC),
                "e_tag": str(file.crc32),
                "version": None,
            }

    def glob(self, path: str, **_: object) -> list[str]:
        """Return the URLs that match the pattern, in which only `**` matches a `/`; what is before a `*` is listed."""
        if "*" not in path:
            return [path]
        name = self.name(path)
        top = name.partition("*")[0].rpartition("/")[0]
        with faults("list", path):
            listed = [each for page in self.store.list(f"{top}/" if top else None) for each in page]
        matches = re.compile(glob_translate(name)).match
        urls = {f"{self._url}/{each['path']}": each for each in listed if matches(each["path"])}
        self._listed.update(urls)
        return sorted(urls)

    def info(self, path: str, **_: object) -> dict[str, Any]:
        """Return what DuckDB asks of a file before it reads it."""
        return {"name": path, "size": self._about(path)["size"], "type": "file"}

    def modified(self, path: str) -> datetime:
        return self._about(path)["last_modified"]

    def open(self, path: str, mode: str = "rb", **_: object) -> "_File":
        if mode != "rb":
            raise PermissionError(f"{path}: a query does not write to the lake's bucket; name a local file")
        return _File(partial(self.read_range, path), self._about(path)["size"])

    def read_range(self, path: str, start: int, end: int) -> bytes:
        """Return a part of a file."""
        end = min(end, self._about(path)["size"])
        first = start - start % BLOCK_BYTES
        blocks = self._read_blocks(path, range(first, end, BLOCK_BYTES))
        return b"".join(blocks)[start - first : end - first]

    def fetch_small(self) -> None:
        """Download the known files of one block, in parallel, before a compaction can replace them under a query."""

        def fetch(path: str) -> None:
            with suppress(FileNotFoundError):  # a query that needs the file reports it
                self._read_blocks(path, range(1))

        small = [path for path, about in self._listed.items() if about["size"] <= BLOCK_BYTES]
        parallel(fetch, [path for path in small if not self._cache.has_piece(self.name(path), self._label(path, 0))])

    def name(self, path: str) -> str:
        """Return the name in the lake; other places of the bucket cannot be read."""
        if not path.startswith(f"{self._url}/"):
            raise PermissionError(f"{path} is not in the lake {self._url}; copy it to a local file to query it")
        return path.removeprefix(f"{self._url}/")

    def _read_blocks(self, path: str, starts: range) -> list[bytes]:
        """Return the blocks at these offsets. Those that are not cached and adjacent take one request."""
        name, about = self.name(path), self._about(path)
        labels = {start: self._label(path, start) for start in starts}
        blocks = {start: block for start in starts if (block := self._cache.piece(name, labels[start]))}

        if missing := [start for start in starts if start not in blocks]:
            ends = [min(start + BLOCK_BYTES, about["size"]) for start in missing]
            with faults("read", path):
                fetched = self.store.get_ranges(name, starts=missing, ends=ends)
            for start, content in zip(missing, fetched, strict=True):
                blocks[start] = bytes(content)
                self._cache.add_piece(name, labels[start], blocks[start])
        return [blocks[start] for start in starts]

    def _label(self, path: str, start: int) -> str:
        about = self._about(path)
        return f"{about['e_tag']} {about['last_modified']} {start}"

    def _about(self, path: str) -> "ObjectMeta":
        if path not in self._listed:
            with faults("read", path):
                self._listed[path] = self.store.head(self.name(path))
        return self._listed[path]


class _File(io.RawIOBase):
    """A file that is read a range at a time, without reading ahead: DuckDB collects what it needs into few ranges.

    DuckDB reads a range by `seek` and `read`, from several threads at once. So a read begins where its own thread has
    sought, or else where the last read ended.
    """

    def __init__(self, read_range: Callable[[int, int], bytes], size: int) -> None:
        self._read_range = read_range
        self._size = size
        self._position = 0
        self._sought: dict[int, int] = {}  # by thread

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        position = offset + (0, self._position, self._size)[whence]
        self._position = self._sought[get_ident()] = position
        return position

    def tell(self) -> int:
        return self._position

    def read(self, size: int = -1) -> bytes:
        start = self._sought.pop(get_ident(), None)
        if start is None:  # the file is read in sequence, by any thread
            start = self._position
            self._sought.clear()
        content = self._read_range(start, self._size if size < 0 else start + size)
        self._position = start + len(content)
        return content

    def readinto(self, buffer: "Buffer") -> int:
        view = memoryview(buffer).cast("B")
        content = self.read(len(view))
        view[: len(content)] = content
        return len(content)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True
