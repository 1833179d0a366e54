"""Counts the requests, retries, fallbacks and failures in the metric window of each entry."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from contracts.windows import MetricWindow
from sinks.formats.arrays import Booleans
from unit_metrics.query.metrics import MAX_COUNT
from unit_metrics.unit_values.first_exposures import ENTRY_COLUMN_PATTERN, FirstExposures
from unit_metrics.unit_values.pairs import EntryEventPairs, NumberedEvents, first_rows, min_by_group
from unit_metrics.unit_values.requests import find_last_attempts


class _AttemptRoles:
    """The role of each exposure in its request. A request is counted at the time of its last attempt."""

    def __init__(self, exposures: NumberedEvents) -> None:
        failed = exposures["failed"]
        cancelled = exposures["cancelled"]
        last_attempts = find_last_attempts(
            exposures.unit,
            exposures["variation"],
            exposures["trace"],
            exposures["time"],
            failed=failed,
            cancelled=cancelled,
        )
        self.is_attempt = ~exposures["is_evaluation"]
        self.is_last = self.is_attempt & (last_attempts == np.arange(len(last_attempts)))
        self.is_answered = self.is_attempt & ~failed & ~cancelled
        self.is_retried = (failed | cancelled) & ~self.is_last

        self.ends_fallback = np.zeros(len(last_attempts), bool)
        self.ends_fallback[last_attempts[exposures["fell_back"]]] = True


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
    longest = MetricWindow(max(window.minimum for window in windows), max(window.maximum for window in windows))
    pairs = entering.pair_with(calls, range(longest.maximum)).within(longest, calls, grows_until)
    requests = pairs.having(roles.is_last)

    has_crossed = calls["variation"].take(pairs.event) != entering.variation.take(pairs.entry)
    fallbacks = requests.having(roles.ends_fallback).counts
    failures = requests.having(calls["failed"]).counts

    at_entry = filter(ENTRY_COLUMN_PATTERN.fullmatch, calls.table.column_names)
    columns = {name: calls.table[name].take(entering.rows) for name in at_entry} | {
        "entered_at": entering.time,
        "scopes": entering.scopes,
        "evaluations": pairs.having(~roles.is_attempt).counts,
        "attempts": pairs.having(roles.is_attempt).counts,
        "retries": pairs.having(roles.is_retried).counts,
        "cache_hits": pairs.having(calls["is_cache_hit"] & roles.is_answered).counts,
        "all_answers": _count_all_answers(entering, roles),
        "calls": requests.counts,
        "unanswered": requests.having(~roles.is_answered).counts,
        "fallbacks": fallbacks,
        "fallback": fallbacks > 0,
        "failures": failures,
        "failed": failures > 0,
        "cancelled": requests.having(calls["cancelled"]).counts > 0,
        "route_drift": pairs.having(calls["has_drifted"]).counts > 0,
        "crossover": pairs.where(has_crossed).counts > 0,
        "active_seconds": (-min_by_group(-pairs.age, pairs.entry, pairs.entry_count) // 1_000_000).astype(np.int32),
    }

    columns |= _describe_last_calls(entering)

    within = {window: pairs.within(window, calls, grows_until) for window in windows}
    for window, pairs_in_window in within.items():
        steps = pairs_in_window.having(roles.is_answered)
        columns[f"steps_{window}"] = _small_counts(steps)
        columns[f"answers_{window}"] = _small_counts(steps.having(roles.is_last))
    for route, window in routes:
        served = _prefer_marked(within[window], roles.is_answered | roles.is_last)
        ran = served.having(calls["routes"] & (1 << route) > 0).counts
        columns[f"ran_{route}_{window}"] = np.rint(100.0 * ran / served.counts).astype(np.uint8)
    return columns


def _describe_last_calls(entering: FirstExposures) -> dict[str, Any]:
    """Return the time and variation of the last call of each entry's unit, in the first of `EntryQuery.scopes`."""
    calls = entering.calls
    time = np.where(calls["scopes"] & 1 > 0, calls["time"], 0)
    last = first_rows(calls.unit, calls.unit_count, ~time, calls["variation"])

    row_of_unit = np.zeros(calls.unit_count, np.int64)
    row_of_unit[calls.unit[last]] = last
    rows = row_of_unit.take(entering.unit)
    return {"last_at": time.take(rows), "last_variation": calls["variation"].take(rows)}


def _count_all_answers(entering: FirstExposures, roles: _AttemptRoles) -> npt.NDArray[np.uint8]:
    """Count the answered requests of each entry's unit, including requests after its metric windows have ended.

    Only requests in the first of `EntryQuery.scopes` count.
    """
    calls = entering.calls
    is_counted = roles.is_answered & roles.is_last & (calls["scopes"] & 1 > 0)
    counts = np.bincount(calls.unit[is_counted], minlength=calls.unit_count)
    return np.minimum(counts.take(entering.unit), MAX_COUNT).astype(np.uint8)


def _small_counts(pairs: EntryEventPairs) -> npt.NDArray[np.uint8]:
    return np.minimum(pairs.counts, MAX_COUNT).astype(np.uint8)


def _prefer_marked(pairs: EntryEventPairs, is_marked: Booleans) -> EntryEventPairs:
    """Keep only the events for which `is_marked` is true. An entry without any such event keeps all its events."""
    marked = pairs.having(is_marked)
    if marked.counts.all():
        return marked
    return pairs.where(is_marked.take(pairs.event) | (marked.counts == 0).take(pairs.entry))
