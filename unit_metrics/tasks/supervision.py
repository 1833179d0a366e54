"""What a readout's process and its parent tell each other while the readout runs, through two small files.

The functions are for the child. They do nothing in a process without such a parent. A full disk only loses a message.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

SUPERVISION_VARIABLE: Final = "_EVIDENCE_SUPERVISION"
"""Names the directory of the files."""

_PROGRESS: Final = "progress"
_DISK_OF_OTHERS: Final = "disk-of-others"


@dataclass
class Supervision:
    """The parent's side."""

    directory: Path
    _told: int = 0

    def set_disk_of_others(self, size: int) -> None:
        if size != self._told:
            with suppress(OSError):
                draft = self.directory / f"{_DISK_OF_OTHERS}.draft"
                draft.write_text(f"{size:20}")  # a change of the file's size would count as the child's progress
                draft.replace(self.directory / _DISK_OF_OTHERS)
                self._told = size

    def take_progress(self) -> bool:
        """Return whether the child has reported progress since the last call."""
        with suppress(OSError):
            (self.directory / _PROGRESS).unlink()
            return True
        return False


def report_progress() -> None:
    with suppress(KeyError, OSError):
        Path(os.environ[SUPERVISION_VARIABLE], _PROGRESS).touch()


def disk_of_others() -> int:
    """Return the bytes of temporary files that the parent's other readouts have now."""
    with suppress(KeyError, OSError):
        return int(Path(os.environ[SUPERVISION_VARIABLE], _DISK_OF_OTHERS).read_text())
    return 0
