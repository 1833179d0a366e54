"""The destinations to which a lake's results were exported, so that `evidence forget` can list them."""

import hashlib

from sinks.folders import Folder
from sinks.storage import Storage


def record_export(storage: Storage, destination: str) -> None:
    """Remember an absolute path or URL. Raises StorageUnavailable, also if the lake is read-only."""
    text = destination.encode(errors="backslashreplace")
    name = f"{Folder.EXPORTS}/{hashlib.sha256(text).hexdigest()[:16]}.txt"
    if not storage.exists(name):
        storage.create_once(name, text)


def export_destinations(storage: Storage) -> list[str]:
    return sorted(storage.read(name).decode(errors="replace") for name in storage.list(Folder.EXPORTS))
