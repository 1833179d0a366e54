"""Measures the memory and the temporary files of a process, in bytes. Without Linux's `/proc`, little is measured."""

import os
import stat
from contextlib import suppress
from pathlib import Path


def memory_of(process_id: int) -> int:
    """Return a process's anonymous memory in bytes, which excludes mapped files; 0 if it cannot be read."""
    with suppress(OSError, KeyError):
        status = Path(f"/proc/{process_id}/status").read_text(errors="replace")
        fields = dict(line.split(":", 1) for line in status.splitlines())
        kibibytes, _unit = fields["RssAnon"].split()
        return int(kibibytes) * 1024
    return 0


def temporary_files_of(process_id: int, directory: Path) -> int:
    """Return the size of the files in a process's temporary directory, and of its open files that have no name."""
    named = [Path(folder, name) for folder, _, names in os.walk(directory) for name in names]
    opened: list[Path] = []
    with suppress(OSError):
        opened += Path(f"/proc/{process_id}/fd").iterdir()

    sizes = {}  # by inode, since a file may be open several times
    for path in (*named, *opened):
        with suppress(OSError):
            file = path.stat()
            is_cached = file.st_nlink > 1  # the cache has its own limit
            if stat.S_ISREG(file.st_mode) and not is_cached and path.resolve().is_relative_to(directory):
                sizes[file.st_ino] = file.st_size
    return sum(sizes.values())
