"""The steps of releases in the lake: one log of numbered files per flag. Only `evidence forget` changes a file."""

import hashlib
from collections.abc import Callable

import msgspec

from contracts.errors import DamagedFile
from contracts.flags import Contract
from contracts.releases.steps import Step
from sinks.committing.old_steps import convert_step
from sinks.folders import Folder
from sinks.storage import DAMAGED_FILE_FIX, Storage
from sinks.storage.directory_cache import DirectoryCache


class StepStore:
    """Reads and extends the logs. Any number of processes and threads may use them at the same time."""

    def __init__(self, storage: Storage, load_plan: Callable[[str], Contract]) -> None:
        """`load_plan` returns the flag file with a version."""
        self._storage = storage
        self._load_plan = load_plan
        self._cache = DirectoryCache(storage, self._parse_record)

    def refresh(self, flag_key: str | None = None) -> None:
        """Read the log of a flag, or of all flags, with one listing. Raises DamagedFile."""
        self._cache.refresh(Folder.STEPS if flag_key is None else _directory(flag_key))

    def flag_keys(self) -> set[str]:
        """Return the flags that have a known record."""
        return {record.flag_key for record in self._cache.files.values()}

    def known(self, flag_key: str) -> tuple[Step, ...]:
        """Return the records of a flag that were read or written so far, oldest first."""
        records: list[Step] = []
        files = self._cache.files
        while record := files.get(_file_name(flag_key, len(records))):
            records.append(record)
        return tuple(records)

    def read(self, flag_key: str) -> tuple[Step, ...]:
        """Return the log of a flag as it is now."""
        self.refresh(flag_key)
        return self.known(flag_key)

    def append(self, step: Step, after: tuple[Step, ...]) -> bool:
        """Add a record if the log still is `after`. Return False if another record or a restore came first."""
        if self.read(step.flag_key) != after:
            return False
        is_created = self._storage.create_once(_file_name(step.flag_key, len(after)), msgspec.json.encode(step))
        self.refresh(step.flag_key)
        return is_created

    def _parse_record(self, name: str, content: bytes) -> Step:
        try:
            step = msgspec.json.decode(content, type=Step)
        except ValueError as error:  # msgspec's errors, and UnicodeDecodeError
            raise DamagedFile(f"{name} was changed after it was written; {DAMAGED_FILE_FIX}") from error
        return convert_step(step, self._load_plan)


def log_id(key: str) -> str:
    """Return a name for a flag's log that is safe in a path."""
    return hashlib.sha256(key.encode()).hexdigest()[:16]


def _directory(flag_key: str) -> str:
    return f"{Folder.STEPS}/{log_id(flag_key)}"


def _file_name(flag_key: str, position: int) -> str:
    return f"{_directory(flag_key)}/{position:06d}.json"
