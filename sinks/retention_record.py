"""The workers' retention periods in the lake, so that commands on other machines need not have the same settings."""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from contracts.durations import DAY, Duration, Instant
from sinks.folders import Folder
from sinks.storage import Storage

_FILE: Final = f"{Folder.WORKERS}/retention.json"
"""Exists only while a retention period is set. Readers of the workers' reports skip it, as it is not a report."""


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """How long rows are kept, in µs; None keeps them forever."""

    events: int | None = None
    """The retention period of all rows except facts: joined, unjoined, refused and open records alike."""
    facts: int | None = None

    @property
    def deletes_rows(self) -> bool:
        return self.events is not None or self.facts is not None

    def cutoffs(self, now: Instant, min_period: Duration = 0) -> dict[str, int]:
        """Return each table's cutoff: the start of the first day (UTC) that is kept."""
        from sinks.formats.tables import TABLES  # noqa: PLC0415 - loads Arrow

        spans = {table: self.facts if table == "facts" else self.events for table in TABLES}
        return {
            table: ((now - max(span, min_period)) // DAY + 1) * DAY for table, span in spans.items() if span is not None
        }


def record_policy(storage: Storage, policy: RetentionPolicy) -> None:
    """Record a worker's retention periods, unless the lake has the same ones. Raises StorageUnavailable."""
    if policy == recorded_policy(storage):
        return
    if policy.deletes_rows:
        storage.replace(_FILE, msgspec.json.encode(policy))
    else:
        storage.delete(_FILE)


def recorded_policy(storage: Storage) -> RetentionPolicy:
    """Return the retention periods that a worker has last recorded; they are unlimited if there is no record."""
    if _FILE in storage.list(Folder.WORKERS):  # a readout lists this directory anyway
        with suppress(FileNotFoundError, msgspec.DecodeError):  # the next worker replaces a damaged file
            return msgspec.json.decode(storage.read(_FILE), type=RetentionPolicy)
    return RetentionPolicy()
