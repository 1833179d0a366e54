"""Keeps the newest comparison of each large flag in the lake, so that only the responder computes it.

The file is only a cache. If it is missing, damaged, unreadable or from other code, readers compute their own readout.
"""

import hashlib
import zlib
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from contracts.durations import SECOND, Duration, Instant
from contracts.errors import StorageUnavailable
from operations.readouts.inputs import MAX_AGE, ReadoutInputs, last_deletion
from sinks.committing.lineage import newest_manifests
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage

MIN_STORED_COST: Final = 10 * SECOND
"""A cheaper comparison is not stored, so all commands read such a flag's records up to now."""

MAX_CPU_SHARE: Final = 0.1
"""The share of one core for the routine readouts of small flags, and for the comparisons of each large flag."""

_COMPUTING_PACKAGES: Final = ("contracts", "readout", "sinks", "unit_metrics")


@dataclass(frozen=True, slots=True)
class ComparisonStamp:
    """What a comparison was computed from, and what that took."""

    inputs: ReadoutInputs
    cost: Duration
    """Its CPU time; on a Dask cluster, its duration."""
    duration: Duration

    def is_due(self, inputs: ReadoutInputs) -> bool:
        """Return whether the responder computes the next comparison: at once for a new basis, and else for new data."""
        has_paused = inputs.at - self.inputs.at >= self._pause
        return inputs.basis != self.inputs.basis or (has_paused and inputs.has_new_data(self.inputs))

    def has_expired(self, now: Instant) -> bool:
        """Return whether the next comparison is an hour overdue, so that readers stop relying on the responder.

        For example, a comparison of 2 minutes is repeated hourly, and is used for up to 2 hours and 2 minutes.
        """
        expected_at = self.inputs.at + max(MAX_AGE, self._pause) + self.duration
        return now > expected_at + MAX_AGE

    @property
    def _pause(self) -> Duration:
        return round(self.cost / MAX_CPU_SHARE)


@dataclass(frozen=True, slots=True)
class StoredComparison:
    """The content of a flag's file."""

    stamp: ComparisonStamp
    observed: bytes
    """An `ObservedComparison` as MessagePack. Its classes load DuckDB, which a responder leaves to its children."""


def read_stored(storage: Storage, flag_key: str) -> StoredComparison | None:
    """Return the flag's stored comparison, of any age and basis; None if there is none that this code can use."""
    if stored_version(storage, flag_key) is None:
        return None
    try:
        code, _, content = storage.read(stored_name(flag_key)).partition(b"\n")
        if code != _code_version():
            return None
        return msgspec.msgpack.decode(zlib.decompress(content), type=StoredComparison)  # zlib has a checksum
    except (FileNotFoundError, StorageUnavailable, zlib.error, msgspec.MsgspecError):
        return None


def stored_version(storage: Storage, flag_key: str) -> str | None:
    """Return a text that changes with the flag's file; None without a file. All flags share one listing."""
    try:
        return storage.versions(Folder.READOUTS).get(stored_name(flag_key))
    except StorageUnavailable:
        return None


def write_stored(storage: Storage, flag_key: str, comparison: StoredComparison) -> bool:
    """Replace the flag's file and return True, unless rows were deleted meanwhile. Raises StorageUnavailable.

    `evidence forget` deletes rows first, and these files afterwards. So either it finds the new file, or the check
    after the write finds its deletion.
    """

    def predates_deletion() -> bool:
        return last_deletion(newest_manifests(storage)) != comparison.stamp.inputs.basis.deleted_at

    if predates_deletion():
        return False
    content = zlib.compress(msgspec.msgpack.encode(comparison))
    storage.replace(stored_name(flag_key), _code_version() + b"\n" + content)
    if predates_deletion():
        storage.delete(stored_name(flag_key))
        return False
    return True


def stored_name(flag_key: str) -> str:
    return f"{Folder.READOUTS}/{log_id(flag_key)}"


@cache
def _code_version() -> bytes:
    """Return a hash of the code that computes comparisons. Two commits may have the same version number."""
    root = Path(__file__).parents[2]
    digest = hashlib.sha256()
    for package in _COMPUTING_PACKAGES:
        for file in sorted((root / package).rglob("*")):
            if file.suffix in {".py", ".sql"}:
                digest.update(file.read_bytes())
    return digest.hexdigest().encode()
