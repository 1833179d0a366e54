"""Short hashes of flag keys, by which manifests say which flags a file has."""

import hashlib
from collections.abc import Collection
from functools import lru_cache
from typing import Final

NO_FLAG: Final = "-"
"""Replaces the hash of a flag key in a file's index, for rows that name no flag."""

ANY_FLAG: Final = "*"
"""Replaces the flag hashes of a file with too many flags to list. Refused records can name any number of flags."""

_MAX_TAGS: Final = 500


@lru_cache(maxsize=4_096)
def flag_tag(flag_key: str | None) -> str:
    """Return a short hash of a flag key.

    Full keys would make manifests five times as large. A collision only causes an unnecessary read.
    """
    if flag_key is None:
        return NO_FLAG
    return hashlib.sha256(flag_key.encode(errors="replace")).hexdigest()[:5]


def split_tags(flag_tags: str | None) -> list[str]:
    """Return the tags in a file's index. A file without an index may have any flag."""
    return (flag_tags or ANY_FLAG).split()


def may_have_flag(flag_tags: str | None, flag_key: str | None) -> bool:
    """Return whether a file with these tags may have rows of a flag."""
    tags = split_tags(flag_tags)
    return ANY_FLAG in tags or flag_tag(flag_key) in tags


def join_tags(flag_keys: Collection[str | None]) -> str:
    return " ".join(sorted(map(flag_tag, flag_keys))) if len(flag_keys) <= _MAX_TAGS else ANY_FLAG
