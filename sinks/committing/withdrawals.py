"""Records in the lake which release plans no worker has any more.

The lake keeps a deleted flag file in use, so that its events are still read. But its plan must not go on. So a worker
that lacks the file adds a marker, and a worker that has the file deletes all its markers. A marker that stays shows
that no worker has the file.
"""

from collections.abc import Collection
from typing import Final

from contracts.durations import Instant
from sinks.folders import Folder
from sinks.storage import Storage

TIME_TO_OBJECT: Final = 15_000_000
"""How long a marker must stay. Each worker reads its flag files several times meanwhile."""


class PlanWithdrawals:
    """The markers of a lake. A plan is named by the version of its flag file."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage

    def report_missing(self, missing: Collection[str], now: Instant) -> None:
        """Mark the plans in use that this worker lacks, and delete all other markers."""
        markers = self._markers()
        if obsolete := [name for name, (version, _) in markers.items() if version not in missing]:
            self._storage.delete(*obsolete)
        for version in {*missing} - {version for version, _ in markers.values()}:
            self._storage.create_once(f"{Folder.WITHDRAWN}/{version}-{now}", b"")

    def withdrawn(self, now: Instant) -> set[str]:
        """Return the plans that no worker has."""
        return {version for version, marked_at in self._markers().values() if now - marked_at >= TIME_TO_OBJECT}

    def _markers(self) -> dict[str, tuple[str, int]]:
        """Return the plan and the time of each marker, by file name."""
        markers = {}
        for name in self._storage.list(Folder.WITHDRAWN):
            version, _, marked_at = name.removeprefix(f"{Folder.WITHDRAWN}/").partition("-")
            if marked_at.isdecimal():
                markers[name] = version, int(marked_at)
        return markers
