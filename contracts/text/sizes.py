"""Sizes in bytes, as settings write them: `65536`, `64KiB` or `1MB`."""

import re
from typing import Final

_UNITS: Final = {"": 1, "B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "KIB": 2**10, "MIB": 2**20, "GIB": 2**30}
_SIZE: Final = re.compile(r"(\d+)\s*([KMG]i?B|B)?", re.IGNORECASE | re.ASCII)


def parse_size(text: str) -> int:
    """Return a size in bytes. Raises ValueError."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError("not a size; write bytes, or 64KiB, 1MiB, 512MB")
    return int(match[1]) * _UNITS[(match[2] or "").upper()]
