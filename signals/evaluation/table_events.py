"""Reads the events that are in tables rather than segments: those without a flag, and those of closed windows."""

from collections.abc import Iterable, Iterator
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import TIMESTAMP
from signals.rules.detector import WATCHED
from sinks.committing.manifest import FileRef
from sinks.formats.parquet import gathered
from sinks.formats.tables import read_table_file
from sinks.query.snapshot import Selection, select_tables
from sinks.storage import Storage

_LOG: Final = ["generation", "partition", "topic"]
_ROWS: Final = 500_000
_BYTES: Final = 64 * 2**20


class EventsWithoutFlag:
    """Follows the table `unit_events`."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._files: set[str] = set()
        self._next: dict[tuple[int, int, str], int] = {}
        """By generation, partition and topic: the first offset that was not read. Merged files repeat earlier rows."""

    def read(self, since: int) -> Iterator[pa.Table]:
        """Yield the events since a time in µs that no earlier call has yielded."""
        files = _files(self._storage, Selection({"unit_events"}, since=max(since, 0)))
        unread = [file for file in files if file.name not in self._files and (file.max_event_time or since) >= since]
        first = dict(self._next)
        for events in _rows(self._storage, unread, [*WATCHED, *_LOG, "offset"], since):
            logs = events.group_by(_LOG).aggregate([("offset", "max")])
            for generation, partition, topic, last in zip(*logs.to_pydict().values(), strict=True):
                log = generation, partition, topic
                self._next[log] = max(self._next.get(log, 0), last + 1)
                is_of_log = (pc.field("generation") == generation) & (pc.field("partition") == partition)
                is_of_log &= pc.field("topic") == topic
                events = events.filter(~is_of_log | (pc.field("offset") >= first.get(log, 0)))  # noqa: PLW2901
            if len(events):
                yield events
        self._files = {file.name for file in files}


def closed_events(storage: Storage, flags: Iterable[str], since: int) -> Iterator[pa.Table]:
    """Yield the events of closed windows since a time in µs, from the files that have events of these flags."""
    selections = [Selection({"events"}, flag, max(since, 0)) for flag in flags]
    files = {file.name: file for selection in selections for file in _files(storage, selection)}
    return _rows(storage, files.values(), ["flag_key", *WATCHED], since)


def _files(storage: Storage, selection: Selection) -> list[FileRef]:
    snapshot = select_tables(storage, selection)
    return [file for file in snapshot.files if file.name not in snapshot.missing]


def _rows(storage: Storage, files: Iterable[FileRef], columns: list[str], since: int) -> Iterator[pa.Table]:
    is_recent = pc.field("event_time") >= pa.scalar(since, TIMESTAMP)
    groups = (rows.filter(is_recent) for file in files for rows in read_table_file(storage, file, columns))
    return gathered(groups, _ROWS, _BYTES)
