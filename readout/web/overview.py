"""The page that lists all flags of a lake."""

from collections.abc import Mapping
from datetime import datetime
from typing import Final, NamedTuple

import duckdb

from contracts.errors import EvidenceError, FilesReplaced
from readout import words
from readout.lake import dead_letters, observed_in
from readout.population import flag_keys
from readout.readout import readout
from readout.result import Readout
from readout.web.page import from_template
from signals.store import SignalStore
from sinks.storage import open_storage
from sinks.views import explained, reading

_URGENCY: Final = ("roll_back", "pause", "unreadable", "expand", "continue", None)


class _Flag(NamedTuple):
    """A flag in the list: its readout, or else why there is none."""

    key: str
    dead_letters: Mapping[str, int]
    """By reason."""
    readout: Readout | None
    problem: str = ""

    @property
    def proposal(self) -> str | None:
        return self.readout.proposal if self.readout else "unreadable"

    @property
    def signals(self) -> int:
        """Rollback signals that keep a variation from being expanded."""
        return sum(signal.recent for signal in self.readout.signals) if self.readout else 0


def overview(lake: str, now: datetime) -> str:
    """Return the page: the flags that need a decision first."""

    def read(connection: duckdb.DuckDBPyConnection) -> list[_Flag]:
        signals, letters = SignalStore(open_storage(lake)).all(), dead_letters(connection)
        found = []
        for key in flag_keys(connection):
            of_flag = letters.get(key, {})
            try:
                found.append(_Flag(key, of_flag, readout(observed_in(connection, signals, key, now))))
            except (EvidenceError, duckdb.Error) as error:
                cause = error if isinstance(error, EvidenceError) else explained(lake, error)
                if isinstance(cause, FilesReplaced):
                    raise cause from None  # all flags are read again
                found.append(_Flag(key, of_flag, None, str(cause)))
        return found

    with reading(lake, read) as flags:
        flags.sort(key=lambda flag: (not flag.signals, _URGENCY.index(flag.proposal), flag.key))
        waiting = sum(flag.proposal not in {"continue", None} for flag in flags)
        lead = f"{waiting} of {len(flags)} need a decision." if flags else "The lake has no flags yet; start a worker."
        at = now.isoformat(" ", "minutes")[:16] + " UTC"
        return from_template("overview.html", flags=flags, lead=lead, lake=lake, at=at, words=words)
