"""Stores the files of a lake in a local directory or a bucket. Start with `Storage` in `protocol.py`.

Names are relative and use `/`, as in `segments/p00003/12-ab34.arrow`. A file is written once under a name of its own
and never changed; it may get another name, and be deleted. Each call is durable when it returns: it survives a power
loss. Nothing changes several names at once.

A missing file is a `FileNotFoundError`, because only the caller knows whether it is damage. Every other failure is a
`StorageUnavailable`.
"""

from pathlib import Path

from contracts.errors import SettingsError
from sinks.extras import install_hint
from sinks.storage.lake_directory import LakeDirectory
from sinks.storage.local import LocalStorage
from sinks.storage.protocol import (
    DAMAGED_FILE_FIX,
    BlockedFile,
    ChecksummedWriter,
    Storage,
    StoredFile,
    damaged_file_fix,
    parallel_map,
    summarize_store_error,
)

__all__ = [
    "DAMAGED_FILE_FIX",
    "BlockedFile",
    "ChecksummedWriter",
    "LocalStorage",
    "Storage",
    "StoredFile",
    "damaged_file_fix",
    "is_bucket",
    "location_of",
    "open_location",
    "open_storage",
    "parallel_map",
    "summarize_store_error",
]


def is_bucket(lake: str) -> bool:
    """Return whether a lake's location is a bucket URL. A malformed URL such as `s3:/bucket` also counts."""
    return ":" in lake.partition("/")[0]


def location_of(lake: str | Path) -> str:
    """Return the root of a lake as an absolute path or a URL, without a trailing slash."""
    return str(lake).rstrip("/") if is_bucket(str(lake)) else str(Path(lake).absolute())


def open_storage(lake: str) -> Storage:
    """Return the storage that `EVIDENCE_LAKE` names: a directory, or a bucket and prefix such as `s3://bucket/lake`.

    Reads and writes nothing yet. Raises SettingsError if the URL is wrong, or support for buckets is not installed.
    """
    return open_location(lake) if is_bucket(lake) else LakeDirectory(Path(lake))


def open_location(location: str) -> Storage:
    """Like `open_storage`, for a directory or bucket that need not be a lake."""
    if not is_bucket(location):
        return LocalStorage(Path(location))
    try:
        from sinks.storage.bucket import BucketStorage  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise SettingsError(
            f"EVIDENCE_LAKE={location}: support for buckets is not installed; {install_hint('cloud')}"
        ) from None
    return BucketStorage(location)
