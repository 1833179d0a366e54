"""A small process that deletes a command's temporary directory once the command and its children have ended.

The store and the bucket's cache have unit IDs, and a killed command cannot delete them itself.
"""

import os
import signal
import sys
from functools import cache
from pathlib import Path
from typing import Final

_PROGRAM: Final = "import shutil, sys; sys.stdin.read(); shutil.rmtree(sys.argv[1], ignore_errors=True)"


@cache
def start_cleaner(directory: Path) -> int:
    """Return a descriptor of the cleaner's input. It waits until no process has that open. Raises OSError."""
    read_end, write_end = os.pipe()
    try:
        os.posix_spawn(
            sys.executable,
            [sys.executable, "-I", "-S", "-c", _PROGRAM, str(directory)],
            os.environ,
            file_actions=[
                (os.POSIX_SPAWN_DUP2, read_end, 0),
                (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ],
            setpgroup=0,  # it must survive a kill of the command's group
            setsigmask=[signal.SIGTERM, signal.SIGHUP],  # as systemd sends them to all processes of a service
        )
    except OSError:
        os.close(write_end)
        raise
    finally:
        os.close(read_end)
    return write_end
