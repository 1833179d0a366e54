"""Keeps the parsed files of a directory in memory, and notices when a restore has removed or replaced them."""

import threading
from collections.abc import Callable, Mapping

from sinks.storage.protocol import Storage


class DirectoryCache[T]:
    """Reads each version of a file once. Threads may share it.

    A name alone does not identify a numbered file: after a restore, the next record gets the number of a lost record.
    """

    def __init__(self, storage: Storage, parse: Callable[[str, bytes], T]) -> None:
        """`parse` takes the name and the content of a file."""
        self._storage = storage
        self._parse = parse
        self._versions: dict[str, str] = {}
        self._lock = threading.Lock()
        self.files: Mapping[str, T] = {}
        """The contents by file name, as last read. Using them never waits for the storage."""

    def refresh(self, directory: str) -> None:
        """Bring the files below a directory up to date, with one listing."""
        with self._lock:  # an older listing must not replace a newer listing
            versions = self._storage.versions(directory)
            changed = [name for name in versions if name not in self.files or versions[name] != self._versions[name]]
            read = self._storage.read_listed({name: versions[name] for name in changed})
            contents = {name: self._parse(name, content) for name, content in read.items()}

            removed = {name for name in self.files if name.startswith(f"{directory}/")} - versions.keys()
            self.files = {name: content for name, content in self.files.items() if name not in removed} | contents
            self._versions |= versions
