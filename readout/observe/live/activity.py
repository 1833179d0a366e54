"""Summarises a flag's requests of the last hour. It needs no metric, and opens only files with events of that hour."""

from collections.abc import Callable, Iterator
from typing import Final

import numpy as np
import pyarrow.compute as pc

from contracts.durations import HOUR, MINUTE
from contracts.flags import Contract
from contracts.times import to_datetime
from readout.format import finite_or_none, to_second
from readout.live_result import ActivityStep, RecentActivity, RequestSummary
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents, ReadPosition
from sinks.committing.lineage import newest_manifests
from sinks.storage import Storage
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS
from unit_metrics.kernel.requests import Requests

_SHORT_STEP: Final = MINUTE // 6
_MAX_AGE_FOR_SHORT_STEPS: Final = 5 * MINUTE


class ActivityReader:
    """Keeps the last hour in memory, so that each further call reads only the new files."""

    def __init__(self, storage: Storage, contract: Contract) -> None:
        self._storage = storage
        self._contract = contract
        self._positions: dict[int, ReadPosition] = {}
        self._events = CallEvents.empty(contract)

    def read(self, now: int) -> RecentActivity:
        """Read the events that are new since the last call, and return the activity of the hour before `now` (µs)."""
        since = (now - HOUR) // MINUTE * MINUTE + MINUTE  # the first whole minute
        flag_key = self._contract.flag_key
        event_filter = EventFilter(since, CALL_COLUMNS, [flag_key], {flag_key: self._contract.window_us})
        new_events = NewEvents(self._storage, event_filter, dict(self._positions))

        parts = []
        for source, events in new_events.read(newest_manifests(self._storage)):
            if source != UNIT_EVENTS_SOURCE:
                calls = CallEvents.of(self._contract, events.filter(pc.equal(events["flag_key"], flag_key)))
                parts.append(calls.at(calls.is_needed))
        self._events = self._events.at(self._events.time >= since).followed_by(*parts)
        self._positions = new_events.positions

        return _summarise_hour(self._contract, self._events.at(self._events.time <= now).requests(since), now)


def _summarise_hour(contract: Contract, requests: Requests, now: int) -> RecentActivity:
    """Summarise the requests by variation, for the whole hour and for each time step since the first request.

    A step is a minute, or ten seconds if the traffic is less than five minutes old.
    """
    if not len(requests.start):
        return RecentActivity()

    first = min(int(requests.start.min()), now - MINUTE)
    step = _SHORT_STEP if now - first < _MAX_AGE_FOR_SHORT_STEPS else MINUTE
    starts = range(first // step * step, now + 1, step)
    by_time = np.argsort(requests.start)
    rows_by_step = np.split(by_time, requests.start[by_time].searchsorted(starts[1:]))
    steps = [
        ActivityStep(to_datetime(start), dict(_summarise_variations(contract, requests.at(step_rows))))
        for start, step_rows in zip(starts, rows_by_step, strict=True)
    ]
    last_request = to_second(to_datetime(int(requests.start.max())))
    return RecentActivity(step / 1_000_000, steps, dict(_summarise_variations(contract, requests)), last_request)


def _summarise_variations(contract: Contract, all_requests: Requests) -> Iterator[tuple[str, RequestSummary]]:
    """Yield the name and the summary of each variation that has requests, with control first."""
    alphabetical = sorted(contract.variations)  # a request has its variation as an index into this list
    control_first = sorted(contract.variations, key=lambda name: name != contract.control)
    for name in control_first:
        requests = all_requests.at(all_requests.variation == alphabetical.index(name))
        if len(requests.start):
            summary = RequestSummary(
                requests=len(requests.start),
                unanswered=int((~requests.is_answered).sum()),
                fallbacks=int(requests.fallback.sum()),
                latency_ms=_aggregate_known(requests.latency, np.median),
                cost=_aggregate_known(requests.cost, np.mean),
                **{fault: int(requests.has_fault(fault).sum()) for fault in ANSWER_FAULTS},
            )
            yield name, summary


def _aggregate_known(values: Floats, aggregate: Callable[..., float]) -> float | None:
    """Aggregate the values that are not NaN; None if there are none."""
    known = values[~np.isnan(values)]
    return finite_or_none(float(aggregate(known))) if len(known) else None
