"""What each export records about itself in the lake, for `evidence forget` and `evidence status`."""

import hashlib
import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, Literal

import msgspec

from contracts.durations import MINUTE, Duration, Instant
from sinks.folders import Folder
from sinks.storage import Storage

TableFormat = Literal["parquet", "delta"]

MAX_SILENCE: Final = 3 * MINUTE
"""A running export writes its record once a minute. After this time without that, it counts as stopped."""

MAX_DELAY: Final = 15 * MINUTE
"""Tables are behind once a round is overdue by this time. The alert has the same limit."""


class ResultsExport(msgspec.Struct, frozen=True, tag="results"):
    """A destination of `evidence export results`, which versions up to 0.14.0 had. Its files may still name units."""

    place: str
    """An absolute path or a URL."""


class TablesExport(msgspec.Struct, frozen=True, tag="tables"):
    """A destination of `evidence export tables`, and the last sign of life of its export."""

    place: str
    format: TableFormat
    seen_at: Instant
    complete_through: Instant | None = None
    """The daily tables are right for the records that were published before this time; None if that is not known."""
    every: Duration | None = None
    """The interval of its rounds; None if the export ran once."""
    has_stopped: bool = False
    delay: Duration = 0
    """By how much a round was overdue at `seen_at`."""
    problem: str = ""
    """Why the last round has failed, wholly or for a flag, with the fix."""
    flags: Sequence[str] = ()
    """The only flags that the tables have; empty for all flags."""
    events_through: Instant | None = None
    """A running export has also written the records up to this time, but their distant copies wait for a sweep."""
    knows_whole_days: bool = False
    """False up to version 0.17.0, which writes only a file per hour."""

    @property
    def current_through(self) -> Instant | None:
        """The daily tables lack no record that was published before this time."""
        return self.events_through or self.complete_through

    @property
    def command(self) -> str:
        """The command that brings these tables up to date."""
        format_option = [] if self.format == "parquet" else ["--format", self.format]
        return shlex.join(
            ["evidence", "export", "tables", "--to", self.place, *flag_options(self.flags), *format_option]
        )

    def is_running(self, now: Instant) -> bool:
        return self.every is not None and not self.has_stopped and now - self.seen_at <= MAX_SILENCE


def flag_options(flags: Iterable[str]) -> list[str]:
    """Return the arguments of `evidence export tables` that choose these flags."""
    return [f"--flag={flag}" for flag in flags]


def record_export(storage: Storage, export: TablesExport) -> None:
    """Replace the record of an export's destination. Raises StorageUnavailable, also if the lake is read-only."""
    record = msgspec.structs.replace(export, place=_text(export.place))
    key = hashlib.sha256(" ".join(_key_of(record)).encode()).hexdigest()[:16]
    storage.replace(f"{Folder.EXPORTS}/{key}.json", msgspec.json.encode(record))


def read_exports(storage: Storage) -> list[ResultsExport | TablesExport]:
    """Return the record of each destination, sorted."""
    exports: dict[tuple[str, str], ResultsExport | TablesExport] = {}
    for name in storage.list(Folder.EXPORTS):
        with suppress(FileNotFoundError, msgspec.DecodeError):
            content = storage.read(name)
            is_only_place = name.endswith(".txt")  # as versions up to 0.12.0 stored it
            export = ResultsExport(content.decode(errors="replace")) if is_only_place else _DECODER.decode(content)
            exports[_key_of(export)] = export
    return [exports[key] for key in sorted(exports)]


def _text(place: str) -> str:
    """Return a place as valid Unicode. The name of a directory may have any bytes."""
    return place.encode(errors="backslashreplace").decode()


def _key_of(export: ResultsExport | TablesExport) -> tuple[str, str]:
    """Return what identifies a record. Both kinds of export may write to one place."""
    return export.place, "tables" if isinstance(export, TablesExport) else "results"


_DECODER: Final = msgspec.json.Decoder(ResultsExport | TablesExport)
