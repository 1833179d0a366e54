"""Reduces exposures to the attempts of requests, and finds the failed requests among them, as `requests` defines it."""

from dataclasses import replace
from enum import IntEnum
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR, SECOND
from contracts.flags import ROUTE_COLUMNS, Contract, Metric
from signals.unit_values.observations import EventArrays
from signals.unit_values.observing import duplicate_keys, hash_texts, observe_rows
from signals.unit_values.sliding import SlidingUnits
from sinks.formats.arrays import Booleans, Integers, to_microseconds
from unit_metrics.kernel.arrays import NEVER, Floats
from unit_metrics.kernel.eligibility import is_excluded, is_excluded_sql
from unit_metrics.kernel.requests import NO_TRACE, find_evaluations, find_last_attempts

FAILURE_RATE: Final = Metric("failed", "", "failed", "proportion", "mean", NEVER, "decrease")

ATTEMPT_COLUMNS: Final = {"event", "record_time", "segments", "fallback_used", "failed", "cancelled", *ROUTE_COLUMNS}
FAILURE_COLUMNS: Final = ATTEMPT_COLUMNS | {"trace_id", "event_id", "checksum", "values"}

_MAX_DURATION: Final = HOUR
"""An exposure that is published with a longer delay is treated as a backfill, and counts at its event time."""

_BACKLOG_SPEED: Final = 4
_BACKLOG_INTERVAL: Final = 20 * SECOND
"""Requests are a backlog if they arrive four times as densely as they began, counted in intervals of this length."""

_ATTEMPTS: Final = """\
WITH attempts AS (  -- without flag evaluations, which do not say what ran while other exposures do
  SELECT *, coalesce({route}) IS NOT NULL AS names_route
  FROM source.records
  WHERE {exposures}
    AND NOT {is_excluded}
  QUALIFY names_route OR NOT bool_or(names_route AND NOT fallback_used) OVER (PARTITION BY variation)
    OR bool_or(fallback_used OR failed OR cancelled) OVER (PARTITION BY variation, event, names_route)
)"""

REQUESTS_SQL: Final = """\
requests AS (  -- the last attempt of each request
  FROM attempts
  QUALIFY 1 = row_number() OVER (
    PARTITION BY variation, unit_id, coalesce(trace_id, copy::VARCHAR)
    ORDER BY event_time DESC, failed IS TRUE, cancelled IS TRUE
  )
)"""

_FAILED: Final = """\
{requests}, units AS (
  SELECT variation, unit_id, avg((({has_failed}) IS TRUE)::DOUBLE) AS value
  FROM requests
  WHERE {span}
  GROUP BY variation, unit_id
)"""


class _Mark(IntEnum):
    """The bits of an attempt's label."""

    NAMES_ROUTE = 1
    FALLBACK_USED = 2
    FAILED = 4
    CANCELLED = 8


def observe_attempts(contract: Contract, exposures: pa.Table, values: Floats, keys: Integers | int = 0) -> EventArrays:
    """Return the exposures that the flag file does not exclude.

    Three columns of `EventArrays` have a special meaning here: `label` has the `_Mark` bits, `rank` has the hash of the
    event name, and `version` has the attempt's duration.
    """
    attempts = replace(observe_rows(contract, exposures), value=values, rank=hash_texts(exposures["event"]))
    attempts.key[:] = keys
    delay = to_microseconds(pc.coalesce(exposures["record_time"], exposures["event_time"])) - attempts.time
    attempts.version = np.where(delay <= _MAX_DURATION, np.maximum(delay, 0), 0)

    for column in ROUTE_COLUMNS:
        attempts.label[np.asarray(exposures[column].is_valid())] = _Mark.NAMES_ROUTE
    for mark in (_Mark.FALLBACK_USED, _Mark.FAILED, _Mark.CANCELLED):
        attempts.label[is_set(exposures[mark.name.lower()])] |= mark.value
    return attempts.at((attempts.variation >= 0) & ~is_excluded(contract, exposures))


def durations(attempts: EventArrays) -> Integers:
    """Return the time from the start of each attempt until it was published, in µs."""
    return attempts.version


def arrival_times(attempts: EventArrays) -> Integers:
    return attempts.time + durations(attempts)


def end_times(requests: EventArrays) -> Integers:
    """Return when each request ended, in µs.

    That is when it was published, unless it was part of a backlog: if a service publishes five minutes of requests at
    once, their delay is not their duration. Such requests count at their start.
    """
    arrivals = arrival_times(requests)
    is_backlog = _count_simultaneous(arrivals) > _BACKLOG_SPEED * (_count_simultaneous(requests.time) + 1)
    return np.where(is_backlog, requests.time, arrivals)


def observe_failures(contract: Contract, exposures: pa.Table, *, with_cancelled: bool) -> EventArrays:
    """Return the attempts. `value` is 1 for a failure, and `key` identifies the request."""
    has_failed = ~is_answered(exposures) if with_cancelled else is_set(exposures["failed"])
    trace = hash_texts(exposures["trace_id"])
    request = np.where(trace == NO_TRACE, duplicate_keys(exposures), trace)
    return observe_attempts(contract, exposures, has_failed.astype(float), request)


def without_evaluations(attempts: EventArrays, since: int) -> EventArrays:
    """Return the attempts at or after `since`, without flag evaluations."""
    is_evaluation = find_evaluations(
        attempts.variation,
        attempts.rank,
        names_route=_has_any_mark(attempts, _Mark.NAMES_ROUTE),
        fell_back=_has_any_mark(attempts, _Mark.FALLBACK_USED),
        is_unanswered=_has_any_mark(attempts, _Mark.FAILED | _Mark.CANCELLED),
    )
    return attempts.at(~is_evaluation & (attempts.time >= since))


def failure_rates(attempts: EventArrays, since: int) -> SlidingUnits:
    """Return each unit's share of failed requests, in the spans that begin at or after `since`."""
    return SlidingUnits.of_readings(FAILURE_RATE, last_attempts(attempts, since).by_unit())


def last_attempts(attempts: EventArrays, since: int) -> EventArrays:
    """Return the requests that began at or after `since`, each as its last attempt."""
    rows = without_evaluations(attempts, since)
    failed = _has_any_mark(rows, _Mark.FAILED)
    cancelled = _has_any_mark(rows, _Mark.CANCELLED)
    last = find_last_attempts(rows.unit, rows.variation, rows.key, rows.time, failed=failed, cancelled=cancelled)
    return rows.at(last == np.arange(len(rows)))


def earliest_start(attempts: EventArrays, since: int) -> int:
    """Return the earliest start of the attempts that were published at or after `since`; at most `since`."""
    return int(attempts.time[arrival_times(attempts) >= since].min(initial=since))


def is_cancelled(attempts: EventArrays) -> Booleans:
    return _has_any_mark(attempts, _Mark.CANCELLED)


def attempts_sql(contract: Contract, exposures: str) -> str:
    """Return the start of a query that defines `attempts`, given the condition that selects exposures."""
    return _ATTEMPTS.format(route=", ".join(ROUTE_COLUMNS), exposures=exposures, is_excluded=is_excluded_sql(contract))


def failure_rates_sql(span: str, *, with_cancelled: bool) -> str:
    """Return the SQL that defines `units` from `attempts`, given the condition for their time."""
    has_failed = "failed OR cancelled" if with_cancelled else "failed"
    return _FAILED.format(requests=REQUESTS_SQL, has_failed=has_failed, span=span)


def is_answered(exposures: pa.Table) -> Booleans:
    """Return which calls got an answer. Unanswered calls may not report their model."""
    return ~is_set(exposures["failed"]) & ~is_set(exposures["cancelled"])


def is_set(column: pa.ChunkedArray) -> Booleans:
    """Return a column of booleans, with false for null."""
    return np.asarray(pc.fill_null(column, fill_value=False))


def _count_simultaneous(times: Integers) -> Integers:
    """Return for each time how many of the times are in the same interval."""
    interval = times // _BACKLOG_INTERVAL - times.min(initial=NEVER) // _BACKLOG_INTERVAL
    return np.asarray(np.bincount(interval)[interval])


def _has_any_mark(attempts: EventArrays, marks: int) -> Booleans:
    return attempts.label & int(marks) > 0
