"""Counts the requests, retries, fallbacks and failures in the metric window of each entry."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from contracts.durations import DAY, SECOND, Instant
from contracts.flags import Contract
from contracts.metrics.windows import MetricWindow
from contracts.wire.spellings import call_field
from sinks.formats.arrays import Booleans, filter_array, is_run_start
from unit_metrics.kernel.arrays import Floats, hash_rows
from unit_metrics.kernel.call_outcomes import (
    ANSWER_FAULTS,
    OUTCOME_COLUMNS,
    CallOutcomes,
    OutcomePreference,
    UnitOutcomes,
    has_any_fault,
    outcome_preferences,
)
from unit_metrics.kernel.calls import Attempts, CallMark
from unit_metrics.kernel.duplicates import find_repeated
from unit_metrics.kernel.event_rows import ANY_VARIATION
from unit_metrics.kernel.first_exposures import FirstExposures
from unit_metrics.kernel.grouping import find_shared_keys
from unit_metrics.kernel.ranges import EntryWindows, EventRanges, UnitEvents, first_rows
from unit_metrics.kernel.requests import Requests, find_helpers
from unit_metrics.kernel.steps import Steps
from unit_metrics.lake.metrics import MAX_COUNT


class CallRoles:
    """The role of each call in its request. A request's columns are on its final attempt."""

    def __init__(self, contract: Contract, calls: UnitEvents, readings: UnitEvents) -> None:
        self.is_attempt = ~CallMark.EVALUATION.is_in(calls["marks"])
        attempts = as_attempts(calls.without(~self.is_attempt))
        may_have_steps = _may_have_bills(readings) or len(find_shared_keys(attempts)) > 0
        self.steps = find_steps(attempts, readings) if may_have_steps else None
        """For each reading; None if every request has one attempt and no bill."""

        # Entries need the outcomes of requests only for faults, and to divide traces.
        needs_outcomes = may_have_steps or readings["faults"].any()
        outcomes = readings.without((readings["preference"] == OutcomePreference.NONE) | (not needs_outcomes))
        requests, usage = Requests.of(attempts, as_outcomes(outcomes))
        last_attempts = np.flatnonzero(self.is_attempt)[requests.last_attempt]

        def by_call(by_request: npt.NDArray[Any]) -> npt.NDArray[Any]:
            column = np.zeros(len(calls.rows), by_request.dtype)
            column[last_attempts] = by_request
            return column

        self.is_last = by_call(requests.attempts > 0)
        self.is_answered = self.is_attempt & ~CallMark.UNANSWERED.is_in(calls["marks"])
        self.is_retried = self.is_attempt & ~self.is_answered & ~self.is_last
        self.retries = self.is_retried.astype(float)
        """Also has the retries that a call's outcome lists, if the readings count them."""
        if "retries" in readings.table.column_names:
            listing = readings.without(~(readings["retries"] > 0))
            attempt = as_outcomes(listing).find_attempts(attempts)
            rows = np.flatnonzero(self.is_attempt)[attempt[attempt >= 0]]
            np.add.at(self.retries, rows, listing["retries"][attempt >= 0])
        self.is_guessed = by_call(requests.is_guessed)
        self.fallback = by_call(requests.fallback)
        self.is_handed_over = by_call(_ends_with_other_variation(attempts, requests) & ~requests.fallback)
        """Whether another variation's model had the last word. That counts as a helper, but may be the answer."""
        self.failed = by_call(requests.failed)
        self.cancelled = by_call(requests.cancelled)
        self.faults = by_call(requests.faults & ~_faults_with_metric(contract))

        self._by_attempt = usage.by_attempt
        self._last_attempts = last_attempts
        is_last = self.is_last[self.is_attempt]
        is_helper = find_helpers(usage, is_last)
        self._is_served = (self.is_answered[self.is_attempt] | is_last) & ~is_helper
        self.drifted = self.share_of_request(CallMark.DRIFTED.is_in(calls["marks"])) > 0

    def share_of_request(self, is_marked: Booleans) -> Floats:
        """Return on each final attempt which share of its request's answers is marked, and 0 on all other calls.

        Helper calls are left out. A final attempt counts even if it has failed.
        """
        if len(self._last_attempts) == len(is_marked) or not is_marked.any():  # each share is 0 or 1
            return is_marked.astype(float)
        shares = np.zeros(len(is_marked))
        marked = self._by_attempt.count_marked(self._is_served & is_marked[self.is_attempt])
        shares[self._last_attempts] = marked / self._by_attempt.count_marked(self._is_served)
        return shares


def describe_calls(
    entering: FirstExposures,
    roles: CallRoles,
    windows: Sequence[MetricWindow],
    routes: Iterable[tuple[int, MetricWindow]],
    grows_until: Instant,
) -> dict[str, Any]:
    """Return the entries' columns about their calls and requests.

    `routes` has one pair for each column `ran_…`: the number of a compared variation, and a metric window.
    """
    calls = entering.calls
    entry_windows = EntryWindows(calls, entering.unit, entering.time, grows_until)
    longest = MetricWindow(max(window.minimum for window in windows), max(window.maximum for window in windows))
    ranges = entry_windows.ranges(longest)

    fallbacks = ranges.count(roles.fallback)
    failures = ranges.count(roles.failed)
    is_drifted = CallMark.DRIFTED.is_in(calls["marks"])
    after_first_call = EventRanges(ranges.start + 1, ranges.stop)
    columns = entering.columns() | {
        "entered_at": entering.time,
        "scopes": entering.scopes,
        "evaluations": ranges.count(~roles.is_attempt),
        "attempts": ranges.count(roles.is_attempt),
        "retried_attempts": ranges.count(roles.is_retried),
        "retries": ranges.sum(roles.retries).astype(np.int32),
        "cache_hits": ranges.count(roles.is_answered & CallMark.CACHE_HIT.is_in(calls["marks"])),
        "all_answers": _count_all_answers(entering, roles),
        "return_days": _count_return_days(entering, grows_until),
        "requests": ranges.count(roles.is_last),
        "guessed_requests": ranges.count(roles.is_guessed),
        "reported_answers": ranges.count(roles.faults > 0),
        "unusable_answers": ranges.count(has_any_fault(roles.faults)),
        **{f"{fault}_answers": ranges.count(roles.faults & bit > 0) for fault, bit in ANSWER_FAULTS.items()},
        "unanswered": ranges.count(roles.is_last & ~roles.is_answered),
        "fallbacks": fallbacks,
        "fallback": fallbacks > 0,
        "reported_fallbacks": ranges.count(roles.fallback & ~roles.drifted),
        "handovers": ranges.count(roles.is_handed_over),
        "drifted_requests": ranges.count(roles.drifted),
        "failures": failures,
        "failed": failures > 0,
        "cancelled": ranges.count(roles.cancelled) > 0,
        "route_drift": ranges.count(is_drifted) > 0,
        "crossover": after_first_call.count(is_run_start(calls["variation"])) > 0,
        "active_seconds": ((calls["time"][ranges.stop - 1] - entering.time) // SECOND).astype(np.int32),
    }

    columns |= _describe_last_calls(entering)

    for window in windows:
        in_window = entry_windows.ranges(window)
        columns[f"steps_{window}"] = _as_bytes(in_window.count(roles.is_answered))
        columns[f"answers_{window}"] = _as_bytes(in_window.count(roles.is_answered & roles.is_last))
    for route, window in routes:
        ran_route = calls["routes"] & (1 << route) > 0
        ran = own = _percentages(entry_windows.ranges(window), ran_route, roles)
        if is_drifted.any():
            own = _percentages(entry_windows.ranges(window), ran_route & ~is_drifted, roles)
        columns |= {f"ran_{route}_{window}": ran, f"kept_{route}_{window}": own}
    return columns


def as_attempts(calls: UnitEvents) -> Attempts:
    columns = {name: calls[name] for name in ("time", "call_id", "request_key", "marks")} | {"checksum": calls["bytes"]}
    return Attempts(unit=calls.unit, variation=calls["variation"].astype(np.int64), arrival=calls["time"], **columns)


def as_outcomes(readings: UnitEvents) -> CallOutcomes:
    columns = {name: readings[name] for name in ("time", *OUTCOME_COLUMNS)}
    return UnitOutcomes(unit=readings.unit, variation=readings["named"].astype(np.int64), **columns)


def find_steps(attempts: Attempts, readings: UnitEvents) -> Steps:
    """Return for each reading which request it is a step of."""
    is_call = np.equal(readings["preference"], OutcomePreference.CALL_EVENT)
    return Steps.of(attempts, as_outcomes(readings.without(~is_call))).spread(is_call)


def _may_have_bills(readings: UnitEvents) -> bool:
    """Return whether any call outcome names a request, but no flag or the same request as another call outcome."""
    named = np.flatnonzero(readings["request_key"])
    if (readings["named"][named] == ANY_VARIATION).any():
        return True
    requests = hash_rows(readings.unit[named], readings["request_key"][named])
    return len(find_repeated(requests)) > 0


def _ends_with_other_variation(attempts: Attempts, requests: Requests) -> Booleans:
    """Return the requests whose final attempt ran a model that another variation declares."""
    marks = attempts.marks[requests.last_attempt]
    return CallMark.OTHER_MODEL.is_in(marks) & ~CallMark.UNKNOWN_MODEL.is_in(marks)


def _faults_with_metric(contract: Contract) -> int:
    """Return the bits of the faults that a primary or guardrail metric reads, and so judges by its own margin."""
    call_outcomes = outcome_preferences(contract, contract.call_event)
    parts = (part for metric in contract.all_metrics if metric.role != "other" for part in metric.parts)
    fields = {call_field(part.field) for part in parts if call_outcomes.keys() & part.events and not part.where}
    return sum(bit for fault, bit in ANSWER_FAULTS.items() if fault in fields)


def _describe_last_calls(entering: FirstExposures) -> dict[str, Any]:
    """Return the time and variation of the last call of each entry's unit, in the first of `EntryQuery.scopes`."""
    calls = entering.calls
    time = np.where(calls["scopes"] & 1 > 0, calls["time"], 0)
    last = first_rows(calls.unit, calls.unit_count, ~time, calls["variation"])

    row_of_unit = np.zeros(calls.unit_count, np.int64)
    row_of_unit[calls.unit[last]] = last
    rows = row_of_unit[entering.unit]
    return {"last_at": time[rows], "last_variation": calls["variation"][rows]}


def _count_all_answers(entering: FirstExposures, roles: CallRoles) -> npt.NDArray[np.uint8]:
    """Count the answered requests of each entry's unit, including requests after its metric windows have ended.

    Only requests in the first of `EntryQuery.scopes` count.
    """
    calls = entering.calls
    is_counted = roles.is_answered & roles.is_last & (calls["scopes"] & 1 > 0)
    counts = np.bincount(calls.unit[is_counted], minlength=calls.unit_count)
    return _as_bytes(counts[entering.unit])


def _count_return_days(entering: FirstExposures, until: Instant) -> npt.NDArray[np.uint8]:
    """Count the later days on which each entry's unit had a call, in the first of `EntryQuery.scopes`.

    A unit's days begin with its first call, so that a visit around midnight is no return.
    """
    calls = entering.calls
    is_counted = (calls["scopes"] & 1 > 0) & (calls["time"] < until)
    unit = filter_array(calls.unit, is_counted)
    time = filter_array(calls["time"], is_counted)
    is_first_call = is_run_start(unit)
    day = (time - time[is_first_call][np.cumsum(is_first_call) - 1]) // DAY
    counts = np.bincount(unit[is_run_start(day) & ~is_first_call], minlength=calls.unit_count)
    return _as_bytes(counts[entering.unit])


def _percentages(ranges: EventRanges, ran_route: Booleans, roles: CallRoles) -> npt.NDArray[np.uint8]:
    """Return the percentage of each entry's requests that ran a route. An entry without requests has its calls."""
    served = ranges.count(roles.is_last)
    ran = ranges.sum(roles.share_of_request(ran_route))
    if not served.all():
        ran = np.where(served > 0, ran, ranges.count(ran_route))
        served = np.where(served > 0, served, ranges.sizes)
    # The sum has a rounding error from the calls of other units, which must not decide how 12.5 is rounded.
    return np.rint((100.0 * ran / served).round(5)).astype(np.uint8)


def _as_bytes(counts: npt.NDArray[np.integer]) -> npt.NDArray[np.uint8]:
    return np.asarray(np.minimum(counts, MAX_COUNT), np.uint8)
