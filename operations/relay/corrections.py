"""Compares the events of `evidence relay --retry` with the events published before, so that no record counts twice.

An event keeps the ID under which it was first published. That ID may differ from the ID that it would get today,
because version 0.3.0 numbered a record's events differently.
"""

import logging
import re
import sqlite3
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from confluent_kafka import Message

from contracts.durations import Instant
from contracts.wire.columns import KINDS, Kind
from contracts.wire.markers import DELETED_MARKER, MOVED_MARKER, SEQUENCE_MARKER, VERSION_MARKER
from operations.source_files.mapping import MappedEvent
from runtime.kafka.ranges import read_ranges
from runtime.kafka.topics import offsets_since, topic_offsets
from runtime.settings import Settings

log = logging.getLogger(__name__)

SOURCE_HEADER: Final = "evidence.source"
"""The header with the ID of the source record of a relayed event. Up to 0.7.0, only outcomes have it."""

_TABLES: Final = """
    CREATE TABLE published (subject, id, stem, source, kind, value, is_retried DEFAULT 0, PRIMARY KEY (subject, id));
    CREATE INDEX stems ON published (subject, stem);
    CREATE TABLE retried (source PRIMARY KEY);
"""
_NUMBERED: Final = re.compile(r"#\d+$")


class RetryCorrections:
    """Corrects published events that `evidence relay --retry` maps differently. Uses a temporary database."""

    def __init__(self, now: Instant) -> None:
        self.uncorrected = 0
        """The number of changed events that cannot be corrected, so that their original version still counts."""
        self._now = now
        self._database = sqlite3.connect("")
        self._database.executescript(_TABLES)

    def close(self) -> None:
        self._database.close()

    def read(self, settings: Settings, since: Instant) -> None:
        """Load the events that were published since a time, into the temporary database."""
        topics = topic_offsets(settings)
        starts = offsets_since(settings, [*topics], since)
        # A start at the oldest record of a partition that has lost records may have missed events.
        if any(0 < start <= topics[name].first[number] for (name, number), start in starts.items()):
            log.warning(
                "some events of that period may have expired in the input topics; expired events cannot be corrected"
            )

        kinds = dict(zip(settings.topics, KINDS, strict=True))
        ranges = {(name, number): range(start, topics[name].end[number]) for (name, number), start in starts.items()}
        for message in read_ranges(settings, ranges):
            self._add(kinds[message.topic()], message)

    def revise(self, events: list[MappedEvent]) -> None:
        """Give a record's events the IDs that they were published with, and give changed outcomes a new version."""
        matched_rows: set[int] = set()
        for event in events:
            for row_id, event_id, value, is_retried in self._published_versions(event):
                # Each published event is matched to at most one event of the record.
                if row_id not in matched_rows:
                    matched_rows.add(row_id)
                    event.fields["eventId"] = event_id
                    if not is_retried:  # of several records with one ID, the first counts
                        self._correct(event, msgspec.json.decode(value))
                    self._database.execute("UPDATE published SET is_retried = 1 WHERE rowid = ?", [row_id])
                    break

    def note_complete(self, record_id: str) -> None:
        """Note that all events of a record were mapped without a problem."""
        self._database.execute("INSERT OR IGNORE INTO retried VALUES (?)", [record_id])

    def retractions(self) -> Iterator[MappedEvent]:
        """Yield a deletion for each published outcome that its source record no longer maps to.

        Only outcomes without a flag can be deleted. Any other leftover event is counted in `uncorrected`, such as the
        exposure of a wrong unit after the mapping of `unitId` was fixed.
        """
        query = "SELECT kind, value FROM published JOIN retried USING (source) WHERE NOT is_retried"
        for kind, value in self._database.execute(query):
            event = MappedEvent(kind, msgspec.json.decode(value))
            if kind != "outcome" or event.flag:
                self.uncorrected += 1
            elif DELETED_MARKER not in event.fields:
                # A change of a database row keeps its version, so that later changes of that row still win.
                version = event.fields[VERSION_MARKER] if SEQUENCE_MARKER in event.fields else self._now
                yield MappedEvent("outcome", event.fields | {VERSION_MARKER: version, DELETED_MARKER: True})

    def _add(self, kind: Kind, message: Message) -> None:
        """Store a published event. A repeated ID replaces the stored event only if the new event has a version."""
        try:
            event = MappedEvent(kind, msgspec.json.decode(message.value() or b"", type=dict[str, Any]))
        except ValueError, RecursionError:
            return  # not from a relay
        event_id = event.fields.get("eventId")
        if not isinstance(event_id, str):
            return

        source = (dict(message.headers() or ()).get(SOURCE_HEADER) or b"").decode(errors="replace")
        stem = None if source else _NUMBERED.sub("", event_id)  # the ID without the `#2` of version 0.3.0
        conflict = "REPLACE" if VERSION_MARKER in event.fields else "IGNORE"
        row = (_id_scope(event), event_id, stem, source, kind, message.value())
        self._database.execute(f"INSERT OR {conflict} INTO published VALUES (?, ?, ?, ?, ?, ?, 0)", row)  # noqa: S608 - our own word

    def _published_versions(self, event: MappedEvent) -> Iterator[tuple[int, str, bytes, int]]:
        """Yield row ID, event ID, JSON and `is_retried` of each already published version of an event.

        Search by its current ID first, and then by the IDs that relays of version 0.3.0 gave it.
        """
        event_id = event.fields["eventId"]
        searches = [("id", event_id)]
        if SEQUENCE_MARKER not in event.fields:
            searches += [("id", event.given_id), ("stem", event.given_id)]
        for column, wanted in searches:
            query = f"SELECT rowid, id, value, is_retried FROM published WHERE subject = ? AND {column} = ? ORDER BY id"  # noqa: S608 - our own names
            yield from self._database.execute(query, [_id_scope(event), wanted]).fetchall()

    def _correct(self, event: MappedEvent, earlier: dict[str, Any]) -> None:
        """If a retried event differs from its published form, give it a newer version, which replaces that form.

        Only outcomes have versions. A change that cannot take effect is counted in `uncorrected`.
        """
        fields = msgspec.to_builtins(event.fields)
        is_row_change = SEQUENCE_MARKER in fields  # it already has a version, from its source record
        if is_row_change or fields == earlier:
            return

        is_moved = fields.get("timestamp") != earlier.get("timestamp")
        if event.kind == "outcome":
            event.fields[VERSION_MARKER] = self._now
            if is_moved or MOVED_MARKER in earlier:
                event.fields[MOVED_MARKER] = True
        # Events with a flag are deduplicated only within one fact window.
        may_change_window = event.flag and is_moved
        if event.kind != "outcome" or may_change_window:
            self.uncorrected += 1


def _id_scope(event: MappedEvent) -> str:
    """Return the scope within which an event ID is unique."""
    return ascii((event.kind, event.name, event.flag, event.fields.get("unitId")))
