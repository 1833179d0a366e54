"""Reads a flag's requests of the last hour. It needs no metric, and opens only files with events of that hour."""

from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow.compute as pc

from contracts.durations import HOUR, MINUTE, Instant
from contracts.flags import Contract
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents, ReadPosition
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import Integers
from sinks.storage import Storage
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents, select_bills
from unit_metrics.kernel.eligibility import exclusion_columns, is_excluded
from unit_metrics.kernel.requests import Requests

EVENTS_PER_PART: Final = 1_000_000
"""Assembling requests takes 300 bytes per event. So a flag with more events is read a few partitions at a time.

Each part recognises flag evaluations and aliases of models on its own. It may miss them for a variation whose planned
model has answered only a handful of requests in the hour.
"""


class LastHour:
    """Keeps the last hour of some partitions in memory, so that each further call reads only the new files."""

    def __init__(self, storage: Storage, contract: Contract, until: Instant) -> None:
        self._until = until
        self._storage = storage
        self._contract = contract
        self._positions: dict[int, ReadPosition] = {}
        self._events = CallEvents.empty(contract)
        self._is_excluded = np.zeros(0, bool)
        """For each of these events, whether the flag file leaves its exposure out of the test."""

    def read(self, manifests: Sequence[Manifest], now: Instant) -> tuple[Requests, Integers]:
        """Return the requests of the hour before `now`, and the units that the flag file leaves out of the test."""
        since = (now - HOUR) // MINUTE * MINUTE + MINUTE  # the first whole minute
        self._read_new_events(manifests, since)
        return self._events.at(self._events.time <= now).requests(since), self._events.unit[self._is_excluded]

    def _read_new_events(self, manifests: Sequence[Manifest], since: Instant) -> None:
        flag_key = self._contract.flag_key
        columns = {*CALL_COLUMNS, "segments", *exclusion_columns(self._contract)}
        needs_tables = any(_may_have_closed(manifest, since) for manifest in manifests)
        windows = {flag_key: self._contract.window_us} if needs_tables else {}
        event_filter = EventFilter(since, columns, [flag_key], windows, self._until, with_unit_events=True)
        new_events = NewEvents(self._storage, event_filter, dict(self._positions))

        is_recent = self._events.time >= since
        parts = [self._events.at(is_recent)]
        exclusions = [self._is_excluded[is_recent]]
        for source, events in new_events.read(manifests):
            if source == UNIT_EVENTS_SOURCE:
                of_flag = select_bills(events, self._contract.call_event)
            else:
                of_flag = events.filter(pc.equal(events["flag_key"], flag_key))
            calls = CallEvents.of(self._contract, of_flag)
            is_kept = calls.is_needed & (calls.time <= self._until)
            parts.append(calls.at(is_kept))
            exclusions.append((calls.is_exposure & is_excluded(self._contract, of_flag))[is_kept])
        self._events = CallEvents.followed_by(*parts)
        self._is_excluded = np.concatenate(exclusions)
        self._positions = new_events.positions


def count_parts(manifests: Sequence[Manifest], flag_key: str, now: Instant) -> int:
    """Return into how many parts to divide the partitions. Flags that share a segment are of similar size."""
    segments = (segment for manifest in manifests for segment in manifest.segments)
    recent = [segment for segment in segments if segment.flags.get(flag_key, 0) >= now - HOUR]
    events = sum(segment.rows // len(segment.flags) for segment in recent if segment.min_event_time <= now)
    return min(events // EVENTS_PER_PART + 1, max(len(manifests), 1))


def _may_have_closed(manifest: Manifest, since: Instant) -> bool:
    """Return whether the tables may have events from a time on. By default, all events of the last hour are open."""
    if not manifest.closes:  # they may be archived, or of an earlier generation
        return True
    return any(close.everything or close.closed_through - close.allowed_lateness > since for close in manifest.closes)
