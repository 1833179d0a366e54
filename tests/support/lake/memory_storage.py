"""A storage in memory that fails on demand."""

import errno
import os
import re
import shutil
import threading
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from tempfile import mkdtemp

from contracts.errors import StorageUnavailable
from sinks.storage import StoredFile
from sinks.storage.bundles import read_files
from sinks.storage.protocol import ChecksummedWriter, check_content, last_of_each_directory, validate_name


class MemoryStorage:
    """A storage for tests.

    `on_call(operation, name)` runs before each operation takes effect, and may raise to make it fail there. It runs
    twice for a write, as `write` when the file is opened and as `finish` before it is complete; after an error in
    `finish` the unfinished file stays, as after the death of a process. It runs for each file of a copy or deletion.
    To simulate the death of a process, raise and continue with the same storage.

    Threads may share the storage.
    """

    listing_s = 0.0

    def __init__(self, on_call: Callable[[str, str], None] = lambda _operation, _name: None) -> None:
        self.on_call = on_call
        self._lock = threading.RLock()
        self._files: dict[str, bytes] = {}
        self._copies = mkdtemp()
        self._copying = threading.Lock()
        weakref.finalize(self, shutil.rmtree, self._copies, ignore_errors=True)

    def create_once(self, name: str, data: bytes) -> bool:
        with self._calling("create_once", name):
            created = name not in self._files
            self._files.setdefault(name, bytes(data))
            return created

    def replace(self, name: str, data: bytes | Path) -> None:
        with self._calling("replace", name):
            self._files[name] = data.read_bytes() if isinstance(data, Path) else bytes(data)

    @contextmanager
    def write(self, name: str) -> Iterator[ChecksummedWriter]:
        with self._calling("write", name):
            if name in self._files:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), name)
            self._files[name] = b""
        buffer = BytesIO()

        def put(piece: memoryview) -> None:
            buffer.write(piece)
            with self._lock:
                if name in self._files:  # as on a disk, writing continues after the name was deleted
                    self._files[name] = buffer.getvalue()

        try:
            yield ChecksummedWriter(put)
        except BaseException:
            with self._lock:
                self._files.pop(name, None)
            raise
        with self._calling("finish", name):
            if name not in self._files:
                raise StorageUnavailable(f"cannot sync {name}: another process has deleted it; start again")

    def read(self, name: str) -> bytes:
        with self._calling("read", name):
            return self._file(name)

    def read_newest(self, directory: str, pattern: re.Pattern[str]) -> dict[str, bytes]:
        names = last_of_each_directory(filter(pattern.fullmatch, self.list(directory)))
        return {name: self.read(name) for name in names}

    def source(self, file: StoredFile) -> str:
        """See `Storage.source`: a copy in a temporary directory."""
        data = self.read(file.name)
        check_content(file, len(data), zlib.crc32(data))
        path = Path(self._copies) / str(file.crc32) / file.name
        with self._copying:  # another thread must not get a copy that is half written
            if not path.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(data)
        return str(path)

    def partial_source(self, file: StoredFile) -> str:
        return self.source(file)

    def exists(self, name: str) -> bool:
        with self._calling("exists", name):
            return name in self._files

    def list(self, *directories: str) -> list[str]:
        names: list[str] = []
        for directory in directories:
            with self._calling("list", directory):
                names += [name for name in self._files if name.startswith(f"{directory}/")]
        return sorted(names)

    def versions(self, directory: str) -> dict[str, str]:
        return {name: str(hash(self._files.get(name))) for name in self.list(directory)}

    def read_listed(self, versions: Mapping[str, str]) -> dict[str, bytes]:
        return read_files(self, versions)

    def copy(self, sources: Mapping[str, str]) -> None:
        for name, source in sources.items():
            with self._calling("copy", name):
                if source in self._files:
                    self._files.setdefault(name, self._files[source])

    def delete(self, *names: str) -> None:
        for name in names:
            with self._calling("delete", name):
                self._files.pop(name, None)

    @contextmanager
    def _calling(self, operation: str, name: str) -> Iterator[None]:
        self.on_call(operation, validate_name(name))
        with self._lock:
            yield

    def _file(self, name: str) -> bytes:
        if name not in self._files:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return self._files[name]
