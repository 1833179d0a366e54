"""Tests of local paths. They raise if the answer is unknown, as without a permission, where pathlib says no."""

import errno
import stat
from pathlib import Path
from typing import Final

_ABSENT: Final = {errno.ENOENT, errno.ENOTDIR, errno.ELOOP}


def exists(path: str | Path) -> bool:
    return _mode(path) != 0


def is_file(path: str | Path) -> bool:
    return stat.S_ISREG(_mode(path))


def is_dir(path: str | Path) -> bool:
    return stat.S_ISDIR(_mode(path))


def _mode(path: str | Path) -> int:
    try:
        return Path(path).stat().st_mode
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
    except ValueError:  # no file has such a name
        pass
    return 0
