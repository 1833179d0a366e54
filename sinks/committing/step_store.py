"""The steps of releases in the lake: one log of numbered files per flag. A file is created once, and never changed."""

import hashlib
from typing import Final

import msgspec

from contracts.errors import DamagedFile
from contracts.release_steps import Step
from sinks.storage import DAMAGED_FILE_FIX, Storage

_STEPS: Final = "steps"


class StepStore:
    """Reads and extends the logs. Any number of processes and threads may use them at the same time."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._files: dict[str, Step] = {}

    def refresh(self, flag_key: str | None = None) -> None:
        """Read the new records of a flag, or of all flags, with one listing. Raises DamagedFile."""
        for name in self._storage.list(_STEPS if flag_key is None else _directory(flag_key)):
            if name not in self._files:
                try:
                    self._files[name] = msgspec.json.decode(self._storage.read(name), type=Step)
                except ValueError as error:  # msgspec's errors, and UnicodeDecodeError
                    raise DamagedFile(f"{name} was changed after it was written; {DAMAGED_FILE_FIX}") from error

    def known(self, flag_key: str) -> tuple[Step, ...]:
        """Return the records of a flag that were read or written so far, oldest first."""
        records: list[Step] = []
        while record := self._files.get(_file_name(flag_key, len(records))):
            records.append(record)
        return tuple(records)

    def read(self, flag_key: str) -> tuple[Step, ...]:
        """Return the log of a flag as it is now."""
        self.refresh(flag_key)
        return self.known(flag_key)

    def append(self, step: Step, after: tuple[Step, ...]) -> bool:
        """Add a record if the log still is `after`. Return False if somebody else has added a record first."""
        name = _file_name(step.flag_key, len(after))
        is_created = self._storage.create_once(name, msgspec.json.encode(step))
        if is_created:
            self._files[name] = step
        else:
            self.refresh(step.flag_key)
        return is_created


def log_id(key: str) -> str:
    """Return a name for a flag's log that is safe in a path."""
    return hashlib.sha256(key.encode()).hexdigest()[:16]


def _directory(flag_key: str) -> str:
    return f"{_STEPS}/{log_id(flag_key)}"


def _file_name(flag_key: str, position: int) -> str:
    return f"{_directory(flag_key)}/{position:06d}.json"
