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

from contracts.durations import SECOND
from contracts.errors import StorageUnavailable
from operations.readout_jobs.freshness import ReadoutInputs, last_deletion
from sinks.committing.lineage import newest_manifests
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage

MIN_STORED_COST: Final = 10 * SECOND
"""A cheaper comparison is not stored, so all commands read such a flag's records up to now."""

_COMPUTING_PACKAGES: Final = ("contracts", "readout", "sinks", "unit_metrics")


@dataclass(frozen=True, slots=True)
class StoredComparison:
    """The content of a flag's file."""

    inputs: ReadoutInputs
    observed: bytes
    """An `ObservedComparison` as MessagePack. Its classes load DuckDB, which a responder leaves to its children."""


def read_stored(storage: Storage, flag_key: str) -> StoredComparison | None:
    """Return the flag's stored comparison, of any age and basis; None if there is none that this code can use."""
    try:
        if stored_name(flag_key) not in storage.list(Folder.READOUTS):  # all flags share this listing
            return None
        code, _, content = storage.read(stored_name(flag_key)).partition(b"\n")
        if code != code_version():
            return None
        return msgspec.msgpack.decode(zlib.decompress(content), type=StoredComparison)  # zlib has a checksum
    except FileNotFoundError, StorageUnavailable, zlib.error, msgspec.MsgspecError:
        return None


def write_stored(storage: Storage, flag_key: str, comparison: StoredComparison) -> None:
    """Replace the flag's file, unless that is newer or rows were deleted meanwhile. Raises StorageUnavailable.

    `evidence forget` deletes rows first, and these files afterwards. So either it finds the new file, or the check
    after the write finds its deletion.
    """

    def predates_deletion() -> bool:
        return last_deletion(newest_manifests(storage)) != comparison.inputs.basis.deleted_at

    existing = read_stored(storage, flag_key)
    if predates_deletion() or (existing and existing.inputs.at > comparison.inputs.at):
        return
    content = zlib.compress(msgspec.msgpack.encode(comparison))
    storage.replace(stored_name(flag_key), code_version() + b"\n" + content)
    if predates_deletion():
        storage.delete(stored_name(flag_key))


def stored_name(flag_key: str) -> str:
    return f"{Folder.READOUTS}/{log_id(flag_key)}"


@cache
def code_version() -> bytes:
    """Return a hash of the code that computes comparisons. Two commits may have the same version number."""
    root = Path(__file__).parents[2]
    digest = hashlib.sha256()
    for package in _COMPUTING_PACKAGES:
        for file in sorted((root / package).rglob("*")):
            if file.suffix in {".py", ".sql"}:
                digest.update(file.read_bytes())
    return digest.hexdigest().encode()
