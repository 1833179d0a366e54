"""The files of a bucket as DuckDB reads them: only the parts that a query needs, and nothing can be written."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from fsspec import AbstractFileSystem
from fsspec.spec import AbstractBufferedFile
from fsspec.utils import glob_translate

from sinks.storage.bucket import client_of, faults
from sinks.storage.protocol import StoredFile

if TYPE_CHECKING:
    from obstore import ObjectMeta

_SMALL_BYTES: Final = 256 << 10
"""Files up to this size are fetched whole and once. DuckDB asks for several ranges of a file in each query."""

_MOST_KEPT_BYTES: Final = 64 << 20
"""Memory for small files; further ones are read by range."""


class BucketFiles(AbstractFileSystem):  # type: ignore[misc]
    """Everything below a URL, for `duckdb.register_filesystem`.

    It keeps what it has listed, so that opening a file takes no request: files never change.
    """

    cachable = False  # by fsspec, among all that have equal arguments

    def __init__(self, url: str, known: Iterable[StoredFile] = ()) -> None:
        """Treat the `known` files as listed."""
        super().__init__()
        self.protocol = url.partition(":")[0]
        self._url = url.rstrip("/")
        self.store = client_of(self._url)
        self._small_files: dict[str, bytes] = {}
        self._kept_bytes = 0
        self._listed: dict[str, ObjectMeta] = {}
        for file in known:
            self._listed[f"{self._url}/{file.name}"] = {
                "path": file.name,
                "size": file.size,
                "last_modified": datetime.fromtimestamp(0, UTC),
                "e_tag": None,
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
        return _File(self, path, cache_type="none", size=self._about(path)["size"])

    def read_range(self, path: str, start: int, end: int) -> bytes:
        """Return a part of a file."""
        size = self._about(path)["size"]
        if path not in self._small_files:
            if size > _SMALL_BYTES or self._kept_bytes >= _MOST_KEPT_BYTES:
                return self._fetch(path, start, min(end, size))
            self._small_files[path] = self._fetch(path, 0, size)
            self._kept_bytes += size
        return self._small_files[path][start:end]

    def name(self, path: str) -> str:
        """Return the name in the lake; other places of the bucket cannot be read."""
        if not path.startswith(f"{self._url}/"):
            raise PermissionError(f"{path} is not in the lake {self._url}; copy it to a local file to query it")
        return path.removeprefix(f"{self._url}/")

    def _fetch(self, path: str, start: int, end: int) -> bytes:
        with faults("read", path):
            return bytes(self.store.get_range(self.name(path), start=start, end=end))

    def _about(self, path: str) -> "ObjectMeta":
        if path not in self._listed:
            with faults("read", path):
                self._listed[path] = self.store.head(self.name(path))
        return self._listed[path]


class _File(AbstractBufferedFile):  # type: ignore[misc]
    """A file that is read a range at a time, without reading ahead: DuckDB collects what it needs into few ranges."""

    def _fetch_range(self, start: int, end: int) -> bytes:
        files: BucketFiles = self.fs
        return files.read_range(self.path, start, end)
