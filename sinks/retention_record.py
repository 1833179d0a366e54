"""The workers' retention periods in the lake, so that commands on other machines need not have the same settings."""

from contextlib import suppress
from typing import Final

import msgspec

from sinks.folders import Folder
from sinks.maintenance.retention import RetentionPolicy
from sinks.storage import Storage

_FILE: Final = f"{Folder.WORKERS}/retention.json"
"""Exists only while a retention period is set. Readers of the workers' reports skip it, as it is not a report."""


def record_policy(storage: Storage, policy: RetentionPolicy) -> None:
    """Record a worker's retention periods, unless the lake has the same ones. Raises StorageUnavailable."""
    if policy == recorded_policy(storage):
        return
    if policy.deletes_rows:
        storage.replace(_FILE, msgspec.json.encode(policy))
    else:
        storage.delete(_FILE)


def recorded_policy(storage: Storage) -> RetentionPolicy:
    """Return the retention periods that a worker has last recorded; they are unlimited if there is no record."""
    if _FILE in storage.list(Folder.WORKERS):  # a readout lists this directory anyway
        with suppress(FileNotFoundError, msgspec.DecodeError):  # the next worker replaces a damaged file
            return msgspec.json.decode(storage.read(_FILE), type=RetentionPolicy)
    return RetentionPolicy()
