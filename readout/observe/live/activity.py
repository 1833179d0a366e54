"""Summarises a flag's requests of the last hour."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import numpy as np

from contracts.durations import MINUTE, SECOND, Instant
from contracts.flags import Contract
from contracts.times import to_datetime
from readout.format import finite_or_none, to_second
from readout.live_result import ActivityStep, RecentActivity, RequestSummary
from readout.observe.live.changes import end_times, find_outage, harm_since, split_since
from readout.observe.live.last_hour import LastHour, count_parts
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import Integers
from sinks.storage import Storage
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS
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

    def __init__(self, storage: Storage, contract: Contract) -> None:
        self._storage = storage
        self._contract = contract
        self._parts: list[LastHour] = []

    def read(self, now: Instant) -> RecentActivity:
        """Read the events that are new since the last call, and return the activity of the hour before `now`."""
        manifests = newest_manifests(self._storage)
        count = count_parts(manifests, self._contract.flag_key, now)
        if count > len(self._parts):
            self._parts = [LastHour(self._storage, self._contract, ALL_TIME.until) for _ in range(count)]
        return _summarise_hour(self._contract, *_read_parts(self._parts, len(self._parts), manifests, now), now)


def read_activity(storage: Storage, contract: Contract, until: Instant) -> RecentActivity:
    """Return the activity of the hour before a time. Only one part's events are in memory at once."""
    manifests = newest_manifests(storage)
    count = count_parts(manifests, contract.flag_key, until)
    parts = (LastHour(storage, contract, until) for _ in range(count))
    return _summarise_hour(contract, *_read_parts(parts, count, manifests, until), until)


def _read_parts(
    parts: Iterable[LastHour], count: int, manifests: Sequence[Manifest], now: Instant
) -> tuple[Requests, Integers]:
    """Like `LastHour.read`, for all partitions. A partition has all events of its units."""
    results = (
        part.read([manifest for manifest in manifests if manifest.partition % count == number], now)
        for number, part in enumerate(parts)
    )
    requests, excluded_units = zip(*results, strict=True)
    return Requests.concatenate(requests), np.concatenate(excluded_units)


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

    served = {name for name, _ in _by_variation(contract, in_split)}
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
