"""Reads the requests of an incident's variation from the lake."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, MINUTE, SECOND, Duration, Instant
from contracts.errors import DamagedFile
from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.times import MAX_TIME, to_datetime
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents, ReadPosition
from signals.incidents import INCIDENT_GAP, Incident
from signals.stories.spans import IncidentTraffic
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Horizon, Manifest
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from sinks.health_reader import HealthReader
from sinks.storage import Storage
from unit_metrics.kernel.arrays import is_set
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents

_LEAD_TIME: Final = 15 * MINUTE
"""A story begins this long before the first signal, to know the variation's usual traffic."""

_MAX_LENGTH: Final = DAY
"""Of a longer incident, only the last requests are read."""

MAX_ROWS: Final = 1_000_000
"""No further partition is begun after so many rows. Partitions are a random sample of the units.

If a variation has twice as many events even so, only the newest are kept.
"""


def story_times(incident: Incident, manifests: Sequence[Manifest], now: Instant) -> tuple[Instant, Instant]:
    """Return from when until when an incident's requests matter. The end is open while a signal is."""
    until = MAX_TIME if incident.ended is None else incident.ended + INCIDENT_GAP
    latest_times = (segment.flags.get(incident.flag_key, 0) for manifest in manifests for segment in manifest.segments)
    newest = min(max(latest_times, default=0) or now, now, until)
    last_day = (newest - _MAX_LENGTH) // INCIDENT_GAP * INCIDENT_GAP  # it moves rarely, so that readers can be kept
    return max(incident.time - _LEAD_TIME, last_day), until


def read_traffic(storage: Storage, incident: Incident, now: Instant) -> IncidentTraffic | None:
    """Return all of an incident's traffic; None if the lake is damaged."""
    with suppress(DamagedFile, FileNotFoundError):
        complete_through = HealthReader(storage).read(now).complete_through
        complete_through = complete_through and min(complete_through, to_datetime(now))
        manifests = newest_manifests(storage)
        reader = TrafficReader(storage, incident, story_times(incident, manifests, now))
        return reader.read(manifests, now).complete_through(complete_through)
    return None


class TrafficReader:
    """Keeps a variation's events in memory, so that each further call reads only the new files."""

    def __init__(self, storage: Storage, incident: Incident, times: tuple[Instant, Instant]) -> None:
        self._storage = storage
        self._incident = incident
        self._since, self._until = times
        self._kept: _KeptEvents | None = None

    def read(self, manifests: Sequence[Manifest], now: Instant) -> IncidentTraffic:
        """Return the traffic so far. Raises DamagedFile, FileNotFoundError or StorageUnavailable."""
        flag_key = self._incident.flag_key
        manifests = [manifest for manifest in manifests if flag_key in manifest.horizons]
        is_deleted = any(_deleted_through(manifest.horizons[flag_key]) > self._since for manifest in manifests)
        if is_deleted or not manifests:
            return IncidentTraffic.empty(self._since, self._until, is_deleted=is_deleted)

        kept, self._kept = self._kept, None  # after an error, the events would not fit the positions
        if kept is None:
            versions = stored_contracts(self._storage, manifests, flag_key)
            if not versions:
                raise DamagedFile(f"the lake has lost the flag files of {flag_key}; run evidence verify")
            kept = _KeptEvents(self._incident, versions, self._since)
        kept.read_new(self._storage, manifests, self._until, now)
        self._kept = kept

        requests = kept.requests
        rows = np.argsort(requests.start, kind="stable")
        rows = rows[requests.start[rows] <= now + ALLOWED_EARLINESS]
        last_answer = kept.since + int(np.flatnonzero(kept.other_answers).max(initial=0)) * SECOND
        return IncidentTraffic(
            since=kept.since,
            until=self._until,
            through=last_answer,
            start=requests.start[rows],
            end=requests.end[rows],
            unit=requests.unit[rows],
            failed=~requests.is_answered[rows],
            other_answers=np.append(0, np.cumsum(kept.other_answers)),
            scale=len(manifests) / len(kept.positions),
        )


class _KeptEvents:
    """The events of a variation from a time on, and how many requests of the other variations were answered."""

    def __init__(self, incident: Incident, versions: Sequence[Contract], since: Instant) -> None:
        """`versions` are those of the flag file, the newest last. The variation may have left it since."""
        with_variation = (version for version in reversed(versions) if incident.variation in version.variations)
        self._contract = next(with_variation, versions[-1])
        self._variations = {incident.variation} if incident.variation else {*self._contract.candidates}
        self.since = since
        self._rows_left = MAX_ROWS
        self._events = CallEvents.empty(self._contract)
        self.positions: dict[int, ReadPosition] = {}
        self.requests = self._events.requests()
        self.other_answers = np.zeros(1, np.int64)
        """For each second from `since` on."""

    def read_new(self, storage: Storage, manifests: Sequence[Manifest], until: Instant, now: Instant) -> None:
        flag_key = self._contract.flag_key
        parts = [self._events]
        for manifest in manifests:
            windows = windows_to_read(manifest, flag_key, self.since)
            event_filter = EventFilter(self.since, CALL_COLUMNS, [flag_key], windows, until)
            answers: list[pa.Table] = []
            select = partial(self._select, answers=answers)
            new_events = NewEvents(storage, event_filter, self.positions, select, history_rows=self._rows_left)
            for source, events in new_events.read([manifest]):
                if source != UNIT_EVENTS_SOURCE and len(events):
                    calls = CallEvents.of(self._contract, events)
                    parts.append(calls.at(calls.is_needed & (calls.time >= self.since) & (calls.time <= until)))
                    if sum(len(part.time) for part in parts) > 2 * MAX_ROWS:
                        parts = [self._keep_newest(CallEvents.followed_by(*parts))]
            self._rows_left = new_events.history_rows
            self._count_answers(answers, min(until, now + ALLOWED_EARLINESS))

        if parts[-1] is not self._events:
            self._events = CallEvents.followed_by(*parts)
            self.requests = self._events.requests(needs_outcomes=False)

    def _keep_newest(self, events: CallEvents) -> CallEvents:
        """Move `since` so that about `MAX_ROWS` events remain, and return them."""
        seconds = int(np.partition(events.time, -MAX_ROWS)[-MAX_ROWS] - self.since) // SECOND
        self.since += seconds * SECOND
        self.other_answers = np.append(self.other_answers[seconds:], 0)
        return events.at(events.time >= self.since)

    def _select(self, source: str, events: pa.Table, answers: list[pa.Table]) -> pa.Table:
        """Return the variation's events, and add the other variations' answered exposures to a list."""
        if source == UNIT_EVENTS_SOURCE:
            return events[:0]
        is_of_flag = DictionaryColumn.encode(events["flag_key"]).where(lambda key: key == self._contract.flag_key)
        is_own = DictionaryColumn.encode(events["variation"]).where(self._variations.__contains__)
        is_exposure = DictionaryColumn.encode(events["kind"]).where(lambda kind: kind == "exposure")
        is_answer = is_exposure & ~is_set(events["failed"]) & ~is_set(events["cancelled"])
        answers.append(events.select(["event_time", "offset"]).filter(is_of_flag & ~is_own & is_answer))
        return events.filter(is_of_flag & is_own)

    def _count_answers(self, answers: Sequence[pa.Table], until: Instant) -> None:
        """Add one partition's new answers. An event that is both in a segment and in a table counts once."""
        none = np.empty(0, np.int64)
        times = np.concatenate([none, *(to_microseconds(rows["event_time"]) for rows in answers)])
        offsets = np.concatenate([none, *(rows["offset"].to_numpy() for rows in answers)])
        times = times[np.unique(offsets, return_index=True)[1]]

        counts = np.bincount(
            (times[(self.since <= times) & (times <= until)] - self.since) // SECOND, minlength=len(self.other_answers)
        )
        counts[: len(self.other_answers)] += self.other_answers
        self.other_answers = counts


def windows_to_read(manifest: Manifest, flag_key: str, since: Instant) -> dict[str, Duration]:
    """Return the `windows` of a filter for a flag's events since a time: none, unless a close may have decided some."""
    horizon = manifest.horizons[flag_key]
    last_window_end = horizon.decided_through + horizon.longest_window + ALLOWED_EARLINESS
    may_have_closed = last_window_end > since or any(close.everything for close in manifest.closes)
    return {flag_key: horizon.longest_window} if may_have_closed else {}


def _deleted_through(horizon: Horizon) -> Instant:
    """Return up to when retention may have deleted events. It deletes whole windows, by their start."""
    if not horizon.events_since:
        return 0
    return max(horizon.events_since, min(horizon.events_since, horizon.decided_through) + horizon.longest_window)
