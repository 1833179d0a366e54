"""A lake in a local directory, whose volume may be unmounted at any time."""

from pathlib import Path

from contracts.errors import StorageUnavailable
from sinks.storage.local import LocalStorage
from sinks.storage.protocol import LAKE_FILE


class LakeDirectory(LocalStorage):
    """A directory that is a lake only while it has `LAKE_FILE`.

    An unmounted volume leaves an empty directory. Files that are written there vanish when the volume is back, and a
    reader would conclude that the lake's files are gone. So without `LAKE_FILE`, only that file can be written. Reads
    fail too, once this object has seen the lake: before a first start, a lake is merely empty.
    """

    _was_present = False

    def _path(self, name: str) -> Path:
        if name != LAKE_FILE and not self._is_present() and self._was_present:
            raise self._missing_error()
        return super()._path(name)

    def _prepare_write(self, path: Path) -> None:
        if path != self.root / LAKE_FILE and not self._is_present():
            raise self._missing_error()
        super()._prepare_write(path)

    def _is_present(self) -> bool:
        is_present = self.exists(LAKE_FILE)
        self._was_present |= is_present
        return is_present

    def _missing_error(self) -> StorageUnavailable:
        fix = "mount the lake's volume"
        if not self._was_present:
            fix += ", set EVIDENCE_LAKE, or start a worker to create the lake"
        return StorageUnavailable(f"{self.root / LAKE_FILE} is missing; {fix}")
