"""Counts the requests, retries, fallbacks and failures in the metric window of each entry."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from contracts.durations import DAY, SECOND
from contracts.windows import MetricWindow
from sinks.formats.arrays import Booleans, is_run_start
from unit_metrics.entries.routes import CallMark
from unit_metrics.kernel.first_exposures import FirstExposures
from unit_metrics.kernel.ranges import EntryWindows, EventRanges, UnitEvents, first_rows
from unit_metrics.kernel.requests import find_last_attempts
from unit_metrics.lake.metrics import MAX_COUNT


def has_mark(calls: UnitEvents, mark: CallMark) -> Booleans:
    is_marked: Booleans = calls["marks"] & mark.value > 0
    return is_marked


class _AttemptRoles:
    """The role of each exposure in its request. A request is counted at the time of its last attempt."""

    def __init__(self, exposures: UnitEvents) -> None:
        failed = has_mark(exposures, CallMark.FAILED)
        cancelled = has_mark(exposures, CallMark.CANCELLED)
        last_attempts = find_last_attempts(
            exposures.unit,
            exposures["variation"],
            exposures["trace"],
            exposures["time"],
            failed=failed,
            cancelled=cancelled,
        )
        self.is_attempt = ~has_mark(exposures, CallMark.EVALUATION)
        self.is_last = self.is_attempt & (last_attempts == np.arange(len(last_attempts)))
        self.is_answered = self.is_attempt & ~failed & ~cancelled
        self.is_retried = (failed | cancelled) & ~self.is_last

        self.ends_fallback = np.zeros(len(last_attempts), bool)
        self.ends_fallback[last_attempts[has_mark(exposures, CallMark.FELL_BACK)]] = True


def describe_calls(
    entering: FirstExposures,
    windows: Sequence[MetricWindow],
    routes: Iterable[tuple[int, MetricWindow]],
    grows_until: int,
) -> dict[str, Any]:
    """Return the entries' columns that are computed from exposures. The column `calls` counts requests.

    `routes` has one pair for each column `ran_…`: the number of a compared variation, and a metric window.
    """
    calls = entering.calls
    roles = _AttemptRoles(calls)
    entry_windows = EntryWindows(calls, entering.unit, entering.time, grows_until)
    longest = MetricWindow(max(window.minimum for window in windows), max(window.maximum for window in windows))
    ranges = entry_windows.ranges(longest)

    fallbacks = ranges.count(roles.is_last & roles.ends_fallback)
    failures = ranges.count(roles.is_last & has_mark(calls, CallMark.FAILED))
    after_first_call = EventRanges(ranges.start + 1, ranges.stop)
    columns = entering.columns() | {
        "entered_at": entering.time,
        "scopes": entering.scopes,
        "evaluations": ranges.count(~roles.is_attempt),
        "attempts": ranges.count(roles.is_attempt),
        "retries": ranges.count(roles.is_retried),
        "cache_hits": ranges.count(roles.is_answered & has_mark(calls, CallMark.CACHE_HIT)),
        "all_answers": _count_all_answers(entering, roles),
        "return_days": _count_return_days(entering, grows_until),
        "calls": ranges.count(roles.is_last),
        "unanswered": ranges.count(roles.is_last & ~roles.is_answered),
        "fallbacks": fallbacks,
        "fallback": fallbacks > 0,
        "failures": failures,
        "failed": failures > 0,
        "cancelled": ranges.count(roles.is_last & has_mark(calls, CallMark.CANCELLED)) > 0,
        "route_drift": ranges.count(has_mark(calls, CallMark.DRIFTED)) > 0,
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
        columns[f"ran_{route}_{window}"] = _percentages(entry_windows.ranges(window), ran_route, roles)
    return columns


def _describe_last_calls(entering: FirstExposures) -> dict[str, Any]:
    """Return the time and variation of the last call of each entry's unit, in the first of `EntryQuery.scopes`."""
    calls = entering.calls
    time = np.where(calls["scopes"] & 1 > 0, calls["time"], 0)
    last = first_rows(calls.unit, calls.unit_count, ~time, calls["variation"])

    row_of_unit = np.zeros(calls.unit_count, np.int64)
    row_of_unit[calls.unit[last]] = last
    rows = row_of_unit[entering.unit]
    return {"last_at": time[rows], "last_variation": calls["variation"][rows]}


def _count_all_answers(entering: FirstExposures, roles: _AttemptRoles) -> npt.NDArray[np.uint8]:
    """Count the answered requests of each entry's unit, including requests after its metric windows have ended.

    Only requests in the first of `EntryQuery.scopes` count.
    """
    calls = entering.calls
    is_counted = roles.is_answered & roles.is_last & (calls["scopes"] & 1 > 0)
    counts = np.bincount(calls.unit[is_counted], minlength=calls.unit_count)
    return _as_bytes(counts[entering.unit])


def _count_return_days(entering: FirstExposures, until: int) -> npt.NDArray[np.uint8]:
    """Count the later days on which each entry's unit had a call, in the first of `EntryQuery.scopes`.

    A unit's days begin with its first call, so that a visit around midnight is no return.
    """
    calls = entering.calls
    is_counted = (calls["scopes"] & 1 > 0) & (calls["time"] < until)
    unit = calls.unit[is_counted]
    time = calls["time"][is_counted]
    is_first_call = is_run_start(unit)
    day = (time - time[is_first_call][np.cumsum(is_first_call) - 1]) // DAY
    counts = np.bincount(unit[is_run_start(day) & ~is_first_call], minlength=calls.unit_count)
    return _as_bytes(counts[entering.unit])


def _percentages(ranges: EventRanges, ran_route: Booleans, roles: _AttemptRoles) -> npt.NDArray[np.uint8]:
    """Return the percentage of each entry's calls that ran a route.

    Flag evaluations and retried attempts count only for an entry that has no other calls.
    """
    is_served = roles.is_answered | roles.is_last
    served = ranges.count(is_served)
    ran = ranges.count(ran_route & is_served)
    if not served.all():
        ran = np.where(served > 0, ran, ranges.count(ran_route))
        served = np.where(served > 0, served, ranges.sizes)
    return np.rint(100.0 * ran / served).astype(np.uint8)


def _as_bytes(counts: npt.NDArray[np.integer]) -> npt.NDArray[np.uint8]:
    return np.asarray(np.minimum(counts, MAX_COUNT), np.uint8)
