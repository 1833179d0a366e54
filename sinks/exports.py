"""What each export records about itself in the lake, for `evidence forget` and `evidence status`."""

import hashlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, Literal

import msgspec

from contracts.durations import MINUTE, Duration, Instant
from sinks.folders import Folder
from sinks.storage import Storage

TableFormat = Literal["parquet", "delta"]

ALL_FLAGS: Final = ""
"""Stands for a flag key in `ResultsExport.calls`, if an export had no `--flag`."""

MAX_SILENCE: Final = 3 * MINUTE
"""A running export writes its record once a minute. After this time without that, it counts as stopped."""

MAX_DELAY: Final = 15 * MINUTE
"""Tables are behind once a round is overdue by this time. The alert has the same limit."""


class ResultsExport(msgspec.Struct, frozen=True, omit_defaults=True, tag="results"):
    """A destination of `evidence export results`."""

    place: str
    """An absolute path or a URL."""
    calls: Mapping[str, str | None] = {}
    """The last `--calls` of each exported flag."""
    has_old_files: bool = False
    """Whether files of a version up to 0.12.0 may remain. Their flags and options are not known."""


class TablesExport(msgspec.Struct, frozen=True, tag="tables"):
    """A destination of `evidence export tables`, and the last sign of life of its export."""

    place: str
    format: TableFormat
    seen_at: Instant
    complete_through: Instant | None = None
    """`events_once` has all records that were published before this time; None if that is not known."""
    every: Duration | None = None
    """The interval of its rounds; None if the export ran once."""
    has_stopped: bool = False
    delay: Duration = 0
    """By how much a round was overdue at `seen_at`."""
    problem: str = ""
    """Why the last round has failed, wholly or for a flag, with the fix."""

    def is_running(self, now: Instant) -> bool:
        return self.every is not None and not self.has_stopped and now - self.seen_at <= MAX_SILENCE


def record_export(storage: Storage, export: ResultsExport | TablesExport) -> None:
    """Replace the record of an export's destination. Raises StorageUnavailable, also if the lake is read-only."""
    record = msgspec.structs.replace(export, place=_text(export.place))
    key = hashlib.sha256(" ".join(_key_of(record)).encode()).hexdigest()[:16]
    storage.replace(f"{Folder.EXPORTS}/{key}.json", msgspec.json.encode(record))


def record_results_export(storage: Storage, place: str, flags: Collection[str], calls: str | None) -> None:
    """Add the options of an export to the record of its destination. No `flags` means all flags."""
    known = (export for export in read_exports(storage) if isinstance(export, ResultsExport))
    earlier = next((export.calls for export in known if export.place == _text(place)), {})
    options = {**earlier, **dict.fromkeys(flags, calls)} if flags else {ALL_FLAGS: calls}
    if options != earlier:
        record_export(storage, ResultsExport(place, options))


def read_exports(storage: Storage) -> list[ResultsExport | TablesExport]:
    """Return the record of each destination, sorted."""
    exports: dict[tuple[str, str], ResultsExport | TablesExport] = {}
    old_places = []
    for name in storage.list(Folder.EXPORTS):
        with suppress(FileNotFoundError, msgspec.DecodeError):
            if name.endswith(".txt"):  # versions up to 0.12.0 stored only the place
                old_places.append(storage.read(name).decode(errors="replace"))
            else:
                export = _DECODER.decode(storage.read(name))
                exports[_key_of(export)] = export

    for place in old_places:
        key = _key_of(ResultsExport(place))
        newer = exports.get(key)
        calls = newer.calls if isinstance(newer, ResultsExport) else {}
        exports[key] = ResultsExport(place, calls, has_old_files=ALL_FLAGS not in calls)
    return [exports[key] for key in sorted(exports)]


def _text(place: str) -> str:
    """Return a place as valid Unicode. The name of a directory may have any bytes."""
    return place.encode(errors="backslashreplace").decode()


def _key_of(export: ResultsExport | TablesExport) -> tuple[str, str]:
    """Return what identifies a record. Both kinds of export may write to one place."""
    return export.place, "tables" if isinstance(export, TablesExport) else "results"


_DECODER: Final = msgspec.json.Decoder(ResultsExport | TablesExport)
