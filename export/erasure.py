"""Keeps the promise of `evidence forget`: within an hour, a forgotten ID is in no file of the destination."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa

from contracts.durations import MINUTE, Duration, Instant
from export.comparisons.tables import ComparisonsExport
from export.destination.folder import ERASURE_FILE, TableDestination
from export.lake_state import read_erasure
from sinks.committing.lineage import read_lake_id
from sinks.formats.arrays import DictionaryColumn, map_entries
from sinks.maintenance.tombstones import NOT_FORGOTTEN, TombstoneStore
from sinks.storage import Storage

ERASURE_DEADLINE: Final = 40 * MINUTE
"""How long rounds have to replace the files from before an `evidence forget`."""


class _State(msgspec.Struct):
    noticed_at: dict[str, Instant] = {}
    """When an export first saw each `LakeState.erasure`, in their order, from `completed` on."""
    completed: str = ""
    """The last of them that no file of an export, in use or not, is older than."""
    suspects: list[str] = []
    """The files of other writers that were there at that time."""


class Erasure:
    """Follows each `evidence forget` to its end. Use it from one thread.

    Rounds rewrite the files with a forgotten ID, like any file whose rows have changed. This class does the rest:

    1. It notes in the destination when an export first saw the request, so that no restart puts off the deadline.
    2. At the deadline, it removes the units of each experiment that has no new comparison.
    3. Once all tables reflect the request, it deletes the replaced files and the uploads of killed exports.
    4. It reports what it cannot delete: hours that are overdue, and other writers' files.
    """

    def __init__(
        self,
        lake: Storage,
        destination: TableDestination,
        comparisons: ComparisonsExport,
        erasure_of_hours: Callable[[], str | None],
        clock: Callable[[], Instant],
    ) -> None:
        """`erasure_of_hours` returns `DailyExport.erasure`."""
        self._lake = lake
        self._destination = destination
        self._comparisons = comparisons
        self._erasure_of_hours = erasure_of_hours
        self._clock = clock
        self._state: _State | None = None
        """It is read once, so that each of two exports deletes the older rows that it may have written."""
        self.problems: list[str] = []
        """The files that may still have a forgotten ID."""

    def skip_earlier_requests(self) -> None:
        """Complete all requests so far if the destination is empty, so that a long first export raises no alarm."""
        newest = read_erasure(self._lake)
        if newest and self._destination.is_empty():
            self._state = _State(noticed_at={newest: self._clock()}, completed=newest)
            self._write_state()

    def notice(self) -> bool:
        """Note a new request, and return whether any request is not completed."""
        state = self._read_state()
        newest = read_erasure(self._lake)
        if newest in ["", *state.noticed_at][:-1]:  # the lake was restored from a backup, and lacks the later requests
            read_lake_id(self._lake)  # a lake that has vanished must not seem restored
            state = self._state = _State()
            self._write_state()
        if newest and newest not in state.noticed_at:
            state.noticed_at[newest] = self._clock()
            self._write_state()
        return bool(state.noticed_at) and state.completed != [*state.noticed_at][-1]

    def enforce(self, deadline: Duration = ERASURE_DEADLINE) -> list[str]:
        """Take the steps that are due, and return a message for each experiment whose units were removed."""
        self.notice()
        state = self._read_state()
        if not state.noticed_at:
            self.problems = []
            return []
        requests = ["", *state.noticed_at]
        is_pending = state.completed != requests[-1]

        def progress_of(erasure: str | None) -> int:
            """Return the number of the requests that some files reflect. None stands for files of unknown age.

            A round may see a request that the next request replaces before `notice` does. Its files are not older than
            the completed request.
            """
            if erasure is None or (erasure not in requests and is_pending):
                erasure = state.completed
            return requests.index(erasure) if erasure in requests else 0

        def is_overdue(erasure: str | None) -> bool:
            missed = requests[progress_of(erasure) + 1 :]
            return any(abs(self._clock() - state.noticed_at[request]) >= deadline for request in missed)

        of_hours = self._erasure_of_hours()
        is_late = is_overdue(of_hours)
        withdrawn = self._comparisons.withdraw(is_overdue, requests[-1])
        reflected = min(map(progress_of, {of_hours, *self._comparisons.erasures()}))

        if withdrawn or reflected > progress_of(state.completed):
            self._destination.delete_unused(at_once=True)
            state.suspects = self._destination.foreign_files()
        if withdrawn or reflected != progress_of(state.completed):
            state.completed = requests[reflected]
            state.noticed_at = {request: state.noticed_at[request] for request in requests[max(reflected, 1) :]}
            self._write_state()

        place = self._destination.place.as_given
        self.problems = [
            f"{place}/{name} may have a forgotten ID, and no export has written it; delete it"
            for name in state.suspects
            if self._destination.storage.exists(name)
        ]
        if is_late:
            self.problems.append(f"the files in {place}/*/dt=* may have a forgotten ID until a round is complete")
        return [
            f"the units of {key} are removed until its next comparison, since some may be forgotten"
            for key in withdrawn
        ]

    def _read_state(self) -> _State:
        self._state = self._state or _read_stored_state(self._destination)
        return self._state

    def _write_state(self) -> None:
        self._destination.claim(read_lake_id(self._lake))
        self._destination.storage.replace(ERASURE_FILE, msgspec.json.encode(self._state))


def may_have_forgotten_id(lake: Storage, destination: TableDestination) -> bool:
    """Return whether no export has completed the lake's last `evidence forget` in a destination."""
    return read_erasure(lake) not in {"", _read_stored_state(destination).completed}


def without_forgotten(lake: Storage, rows: pa.Table) -> pa.Table:
    """Leave out the rows whose unit or attribute is a forgotten ID. It is for rows that the lake cannot give again."""
    tombstones = TombstoneStore(lake, read_lake_id(lake))

    def is_forgotten(texts: pa.Array) -> np.ndarray:
        return DictionaryColumn.encode(texts).where(lambda text: tombstones.cutoff(text or "") != NOT_FORGOTTEN)

    is_dropped = is_forgotten(rows["unit_id"])
    if "attributes" in rows.column_names:
        _, values, row = map_entries(rows["attributes"])
        is_dropped[row[is_forgotten(values)]] = True
    return rows.filter(~is_dropped)


def _read_stored_state(destination: TableDestination) -> _State:
    with suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(destination.storage.read(ERASURE_FILE), type=_State)
    return _State()
