"""The journals of unfinished deletions, from which any later `evidence forget` can finish them.

A journal's file never changes: a command saves a new file, and then deletes only the files that it has read or written.
So two commands may work on one request at the same time, and neither loses the units that the other has found.
"""

import secrets
from contextlib import suppress

import msgspec

from sinks.folders import Folder
from sinks.storage import Storage


class Journal(msgspec.Struct):
    """A request, the secret key of its pseudonyms, and the units found so far."""

    key: bytes
    units: set[str]
    ids: set[str] | None = None
    """Like the next two fields, it is missing in the journals of versions up to 0.16.0."""
    attributes: set[tuple[str, str]] = set()
    keep_facts: bool | None = None


class JournalFiles:
    """The files of one request."""

    def __init__(self, storage: Storage, request_id: str) -> None:
        self._storage = storage
        self.request_id = request_id
        self._names: list[str] = []

    def read(self) -> Journal | None:
        """Return the journal, with the units of all its files; None if it has none. Raises msgspec.DecodeError."""
        self._names = [name for name in self._storage.list(Folder.FORGETTING) if _request_id(name) == self.request_id]
        journals = []
        for name in self._names:
            with suppress(FileNotFoundError):  # a running command has replaced it
                journals.append(msgspec.json.decode(self._storage.read(name), type=Journal))
        if not journals:
            return None
        return msgspec.structs.replace(journals[0], units=set().union(*(journal.units for journal in journals)))

    def save(self, journal: Journal) -> None:
        name = f"{Folder.FORGETTING}/{self.request_id}.{secrets.token_hex(8)}.json"
        self._storage.replace(name, msgspec.json.encode(journal))
        self.delete()
        self._names = [name]

    def delete(self) -> None:
        if self._names:
            self._storage.delete(*self._names)


def unfinished_requests(storage: Storage) -> list[str]:
    """Return the IDs of the requests that have a journal. Their commands are running, or were interrupted."""
    return sorted({*map(_request_id, storage.list(Folder.FORGETTING))})


def _request_id(name: str) -> str:
    return name.removeprefix(f"{Folder.FORGETTING}/").partition(".")[0]
