"""Summarises a flag's requests of the last hour. It needs no metric, and opens only files with events of that hour."""

from collections.abc import Callable, Iterator
from functools import reduce
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR, MINUTE
from contracts.flags import ROUTE_COLUMNS, Contract
from contracts.times import to_datetime
from readout.format import finite_or_none, to_second
from readout.live_result import ActivityStep, RecentActivity, RequestSummary
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents, ReadPosition
from signals.unit_values.attempts import FAILURE_COLUMNS, is_set
from signals.unit_values.observing import duplicate_keys, hash_texts, observe_rows
from signals.unit_values.served import COST_FIELD, LATENCY_FIELD
from sinks.committing.lineage import newest_manifests
from sinks.formats.arrays import map_lookup
from sinks.storage import Storage
from unit_metrics.kernel.answers import ANSWER_FAULTS, CALL_EVENT
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.kernel.duplicates import find_duplicates
from unit_metrics.kernel.requests import find_evaluations, find_last_attempts

_SHORT_STEP: Final = MINUTE // 6
_MAX_AGE_FOR_SHORT_STEPS: Final = 5 * MINUTE

_COLUMNS: Final = {"kind", "unit_id", "variation", "event_time", *FAILURE_COLUMNS}
_MARKS: Final = ("fallback_used", "failed", "cancelled")
_FIELDS: Final = (LATENCY_FIELD, COST_FIELD)

_ROW: Final = np.dtype(
    [
        *((name, np.int64) for name in ("time", "unit", "copy", "trace", "event")),
        ("variation", np.int16),
        *((name, bool) for name in ("is_exposure", "names_route", *_MARKS, *ANSWER_FAULTS)),
        *((name, float) for name in _FIELDS),
    ]
)
"""An exposure or outcome, with hashes in place of texts. Rows with the same hash in `copy` are duplicates."""

_Rows = npt.NDArray[np.void]


class ActivityReader:
    """Keeps the last hour in memory, so that each further call reads only the new files."""

    def __init__(self, storage: Storage, contract: Contract) -> None:
        self._storage = storage
        self._contract = contract
        self._positions: dict[int, ReadPosition] = {}
        self._rows: _Rows = np.empty(0, _ROW)

    def read(self, now: int) -> RecentActivity:
        """Read the events that are new since the last call, and return the activity of the hour before `now` (µs)."""
        since = (now - HOUR) // MINUTE * MINUTE + MINUTE  # the first whole minute
        flag_key = self._contract.flag_key
        event_filter = EventFilter(since, _COLUMNS, [flag_key], {flag_key: self._contract.window_us})
        new_events = NewEvents(self._storage, event_filter, dict(self._positions))

        parts = [self._rows[self._rows["time"] >= since]]
        for source, events in new_events.read(newest_manifests(self._storage)):
            if source != UNIT_EVENTS_SOURCE:
                parts.append(_to_rows(self._contract, events))
        rows = np.concatenate(parts)
        # Duplicates have the same hash in `copy`.
        is_duplicate = find_duplicates(rows["copy"].copy(), rows["time"], lambda tied: [rows["time"][tied]], HOUR)

        self._rows = rows[~is_duplicate]
        self._positions = new_events.positions

        until_now = self._rows[self._rows["time"] <= now]
        return _summarise_hour(self._contract, _requests_and_outcomes(until_now), now)


def _to_rows(contract: Contract, events: pa.Table) -> _Rows:
    """Convert the flag's exposures and outcomes to compact rows. Events of an unknown variation are dropped."""
    events = events.filter((pc.field("flag_key") == contract.flag_key) & (pc.field("kind") != "guardrail"))
    rows = np.empty(len(events), _ROW)
    if not len(events):
        return rows

    observed = observe_rows(contract, events)
    rows["time"] = observed.time
    rows["unit"] = observed.unit
    rows["variation"] = observed.variation
    rows["copy"] = hash_rows(duplicate_keys(events), rows["unit"], hash_texts(events["kind"]))
    rows["trace"] = hash_texts(events["trace_id"])
    rows["event"] = hash_texts(events["event"])
    rows["is_exposure"] = pc.equal(events["kind"], "exposure")
    rows["names_route"] = reduce(pc.or_, (events[name].is_valid() for name in ROUTE_COLUMNS))
    for name in _MARKS:
        rows[name] = is_set(events[name])
    for name in _FIELDS:
        rows[name] = map_lookup(events["values"], name).to_numpy(zero_copy_only=False)
    is_call = np.asarray(pc.equal(events["event"], CALL_EVENT))
    for name in ANSWER_FAULTS:
        rows[name] = is_call & (map_lookup(events["values"], name).fill_null(0).to_numpy() != 0)
    return rows[observed.variation >= 0]


def _requests_and_outcomes(rows: _Rows) -> _Rows:
    """Return the outcomes, and one exposure for each request: its last attempt. Flag evaluations are dropped.

    A request counts as a fallback if any of its attempts used a fallback.
    """
    exposures = rows[rows["is_exposure"]]
    is_evaluation = find_evaluations(
        exposures["variation"],
        exposures["event"],
        names_route=exposures["names_route"],
        fell_back=exposures["fallback_used"],
        is_unanswered=exposures["failed"] | exposures["cancelled"],
    )
    attempts = exposures[~is_evaluation]
    request_columns = (attempts[name] for name in ("unit", "variation", "trace", "time"))
    # For each attempt: the index of the last attempt of its request.
    last_attempt = find_last_attempts(*request_columns, failed=attempts["failed"], cancelled=attempts["cancelled"])
    requests_with_fallback = last_attempt[attempts["fallback_used"]]
    attempts["fallback_used"][requests_with_fallback] = True

    is_last = last_attempt == np.arange(len(attempts))
    outcomes = rows[~rows["is_exposure"]]
    return np.concatenate([attempts[is_last], outcomes])


def _summarise_hour(contract: Contract, rows: _Rows, now: int) -> RecentActivity:
    """Summarise the requests by variation, for the whole hour and for each time step since the first request.

    A step is a minute, or ten seconds if the traffic is less than five minutes old.
    """
    request_times = rows["time"][rows["is_exposure"]]
    if not len(request_times):
        return RecentActivity()

    first = min(int(request_times.min()), now - MINUTE)
    step = _SHORT_STEP if now - first < _MAX_AGE_FOR_SHORT_STEPS else MINUTE
    starts = range(first // step * step, now + 1, step)
    rows = rows[np.argsort(rows["time"])]
    first_rows = np.searchsorted(rows["time"], starts)
    rows_by_step = np.split(rows, first_rows)[1:]  # the first piece has the outcomes before the first step
    steps = [
        ActivityStep(to_datetime(start), dict(_summarise_variations(contract, step_rows)))
        for start, step_rows in zip(starts, rows_by_step, strict=True)
    ]
    last_request = to_second(to_datetime(int(request_times.max())))
    return RecentActivity(step / 1_000_000, steps, dict(_summarise_variations(contract, rows)), last_request)


def _summarise_variations(contract: Contract, all_rows: _Rows) -> Iterator[tuple[str, RequestSummary]]:
    """Yield the name and the summary of each variation that has rows, with control first."""
    alphabetical = sorted(contract.variations)  # a row has its variation as an index into this list
    control_first = sorted(contract.variations, key=lambda name: name != contract.control)
    for name in control_first:
        rows = all_rows[all_rows["variation"] == alphabetical.index(name)]
        if len(rows):
            summary = RequestSummary(
                requests=int(rows["is_exposure"].sum()),
                unanswered=int((rows["failed"] | rows["cancelled"]).sum()),
                fallbacks=int(rows["fallback_used"].sum()),
                latency_ms=_aggregate_known(rows[LATENCY_FIELD], np.median),
                cost=_aggregate_known(rows[COST_FIELD], np.mean),
                **{fault: int(rows[fault].sum()) for fault in ANSWER_FAULTS},
            )
            yield name, summary


def _aggregate_known(values: npt.NDArray[np.float64], aggregate: Callable[..., float]) -> float | None:
    """Aggregate the values that are not NaN; None if there are none."""
    known = values[~np.isnan(values)]
    return finite_or_none(float(aggregate(known))) if len(known) else None
