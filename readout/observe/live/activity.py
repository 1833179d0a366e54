"""Summarises a flag's requests of the last hour. It needs no metric, and opens only files with events of that hour."""

import math
from collections.abc import Callable, Iterator
from typing import Final

import numpy as np
import pyarrow.compute as pc

from contracts.durations import HOUR, MINUTE, SECOND, Instant
from contracts.flags import Contract
from contracts.times import to_datetime
from readout.format import finite_or_none, to_second
from readout.live_result import ActivityStep, RecentActivity, RequestSummary
from readout.observe.live.changes import end_times, find_outage, harm_since, split_since
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents, ReadPosition
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import Integers
from sinks.storage import Storage
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents, select_bills
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS
from unit_metrics.kernel.eligibility import exclusion_columns, is_excluded
from unit_metrics.kernel.requests import Requests
from unit_metrics.kernel.spans import ALL_TIME

_NO_REQUESTS: Final = RequestSummary(0, 0, 0, None, None)
_SHORT_STEP: Final = MINUTE // 6
_MAX_AGE_FOR_SHORT_STEPS: Final = 5 * MINUTE
_LONG_STEPS: Final = (MINUTE // 2, MINUTE, 2 * MINUTE, 5 * MINUTE, 10 * MINUTE, 15 * MINUTE)
_MIN_CHART_STEPS: Final = 4
_MIN_REQUESTS_PER_STEP: Final = 10


class ActivityReader:
    """Keeps the last hour in memory, so that each further call reads only the new files."""

    def __init__(self, storage: Storage, contract: Contract, until: Instant = ALL_TIME.until) -> None:
        """`until` saves reading and keeping later events, for a reader that is used once."""
        self._until = until
        self._storage = storage
        self._contract = contract
        self._positions: dict[int, ReadPosition] = {}
        self._events = CallEvents.empty(contract)
        self._is_excluded = np.zeros(0, bool)
        """For each of these events, whether the flag file leaves its exposure out of the test."""

    def read(self, now: Instant) -> RecentActivity:
        """Read the events that are new since the last call, and return the activity of the hour before `now`."""
        since = (now - HOUR) // MINUTE * MINUTE + MINUTE  # the first whole minute
        self._read_new_events(since)
        requests = self._events.at(self._events.time <= now).requests(since)
        return _summarise_hour(self._contract, requests, self._events.unit[self._is_excluded], now)

    def _read_new_events(self, since: Instant) -> None:
        flag_key = self._contract.flag_key
        columns = {*CALL_COLUMNS, "segments", *exclusion_columns(self._contract)}
        manifests = newest_manifests(self._storage)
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


def _may_have_closed(manifest: Manifest, since: Instant) -> bool:
    """Return whether the tables may have events from a time on. By default, all events of the last hour are open."""
    if not manifest.closes:  # they may be archived, or of an earlier generation
        return True
    return any(close.everything or close.closed_through - close.allowed_lateness > since for close in manifest.closes)


def _summarise_hour(contract: Contract, requests: Requests, excluded_units: Integers, now: Instant) -> RecentActivity:
    """Summarise the requests by variation: in each time step, in the whole hour, and since the last change.

    A step is a minute, or ten seconds if the traffic is less than five minutes old. Excluded units, such as
    testers who provoke refusals, cause no outage.
    """
    if not len(requests.start):
        return RecentActivity()

    first = min(int(requests.start.min()), now - MINUTE)
    step = _SHORT_STEP if now - first < _MAX_AGE_FOR_SHORT_STEPS else MINUTE
    starts = range(first // step * step, now + 1, step)
    whole_hour = _summarise_variations(contract, requests)

    split_time = _present_split_since(contract, requests)
    in_split = requests.at(requests.start >= split_time)
    harm_time = harm_since(in_split)
    present = _summarise_variations(contract, in_split.at(end_times(in_split) >= harm_time))
    since = harm_time or split_time

    served = dict(_by_variation(contract, in_split))
    eligible = requests.at(~np.isin(requests.unit, excluded_units))
    outages = {name: find_outage(own) for name, own in _by_variation(contract, eligible) if name in served}

    # A long step would blur when an outage began, and show it as a lower rate.
    long_starts = None if any(outages.values()) else _choose_long_steps(requests, starts)
    return RecentActivity(
        step=step / 1_000_000,
        steps=_summarise_steps(contract, requests, starts),
        long_step=long_starts.step / SECOND if long_starts else None,
        long_steps=_summarise_steps(contract, requests, long_starts) if long_starts else [],
        variations=dict.fromkeys(whole_hour, _NO_REQUESTS) | present,
        last_request=to_second(to_datetime(int(requests.start.max()))),
        since=to_second(to_datetime(since)) if since else None,
        change=("harm" if harm_time else "split") if since else None,
        whole_hour=whole_hour,
        outages={name: outage for name, outage in outages.items() if outage},
    )


def _choose_long_steps(requests: Requests, starts: range) -> range | None:
    """Return the starts of longer steps for the charts; None if the given steps have enough requests.

    At one request per step, a share jumps between 0 and 100%. The long steps are counted back from the end, so that
    the newest step has its full length.
    """
    end = starts[-1] + starts.step
    chosen = None
    for length in (length for length in _LONG_STEPS if length > starts.step):
        count = math.ceil((end - starts[0]) / length)
        if count < _MIN_CHART_STEPS or _has_enough_requests(requests, chosen or starts):
            break
        chosen = range(end - count * length, end, length)
    return chosen


def _has_enough_requests(requests: Requests, starts: range) -> bool:
    """Return whether each variation has enough requests, on average, in the steps in which it has any.

    A variation with a few stray requests does not count beside a larger one, since no step would be long enough.
    """
    positions = (requests.start - starts[0]) // starts.step
    averages = []
    for variation in np.unique(requests.variation):
        counts = np.bincount(positions[requests.variation == variation])
        if counts.sum() >= _MIN_REQUESTS_PER_STEP:
            averages.append(float(counts[counts > 0].mean()))
    return min(averages, default=0) >= _MIN_REQUESTS_PER_STEP


def _summarise_steps(contract: Contract, requests: Requests, starts: range) -> list[ActivityStep]:
    by_time = np.argsort(requests.start)
    rows_by_step = np.split(by_time, requests.start[by_time].searchsorted(starts[1:]))
    return [
        ActivityStep(to_datetime(start), _summarise_variations(contract, requests.at(step_rows)))
        for start, step_rows in zip(starts, rows_by_step, strict=True)
    ]


def _present_split_since(contract: Contract, requests: Requests) -> Instant:
    """Return when the split last changed: with a state of the flag file, or later as the requests show; else 0."""
    first, last = requests.start.min(), requests.start.max()
    declared = max((since for _, since in contract.states if first < since <= last), default=0)
    return split_since(requests.at(requests.start >= declared)) or declared


def _by_variation(contract: Contract, all_requests: Requests) -> Iterator[tuple[str, Requests]]:
    """Yield the name and the requests of each variation that has any, with control first."""
    alphabetical = sorted(contract.variations)  # a request has its variation as an index into this list
    for name in sorted(contract.variations, key=lambda name: name != contract.control):
        requests = all_requests.at(all_requests.variation == alphabetical.index(name))
        if len(requests.start):
            yield name, requests


def _summarise_variations(contract: Contract, all_requests: Requests) -> dict[str, RequestSummary]:
    return {
        name: RequestSummary(
            requests=len(requests.start),
            unanswered=int((~requests.is_answered).sum()),
            fallbacks=int(requests.fallback.sum()),
            latency_ms=_aggregate_known(requests.latency, np.median),
            cost=_aggregate_known(requests.cost, np.mean),
            **{fault: int(requests.has_fault(fault).sum()) for fault in ANSWER_FAULTS},
        )
        for name, requests in _by_variation(contract, all_requests)
    }


def _aggregate_known(values: Floats, aggregate: Callable[..., float]) -> float | None:
    """Aggregate the values that are not NaN; None if there are none."""
    known = values[~np.isnan(values)]
    return finite_or_none(float(aggregate(known))) if len(known) else None
