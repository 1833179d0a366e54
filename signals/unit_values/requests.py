"""The requests that rollback rules look at, as arrays and in SQL."""

from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import SECOND, Instant
from contracts.flags import Contract
from signals.unit_values.observations import EventArrays
from sinks.formats.arrays import Integers
from sinks.sql_text import literal
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents, select_bills
from unit_metrics.kernel.eligibility import is_excluded, is_excluded_sql
from unit_metrics.kernel.requests import Requests

REQUEST_COLUMNS: Final = {*CALL_COLUMNS, "record_time", "segments"}

_BACKLOG_SPEED: Final = 4
_BACKLOG_INTERVAL: Final = 20 * SECOND
"""Requests are a backlog if they arrive four times as densely as they began, counted in intervals of this length."""

_RETRY_QUANTILE: Final = 0.9
"""An unusable request is left out for as long as this share of the retries takes."""

_BACKOFF: Final = 30 * SECOND
"""The least time for which a retry is awaited, if `userRequestId` shows that the service publishes single attempts."""


@dataclass
class RequestReadings(EventArrays):
    """Requests as the readings of a rate: `value` is 1 for a harmed request."""

    end: Integers = field(kw_only=True)


def observe_calls(contract: Contract, events: pa.Table, call_event: str) -> CallEvents:
    """Return the call outcomes or bills, and the exposures that the flag file does not exclude."""
    if "variation" not in events.column_names:
        events = select_bills(events, call_event)
    calls = CallEvents.of(contract, events, call_event)
    return calls.at(calls.is_needed & ~(calls.is_exposure & is_excluded(contract, events)))


def as_traffic(requests: Requests) -> EventArrays:
    """Return an event for each request, from which a rule can tell that a variation was rolled back."""
    return EventArrays(requests.start, requests.unit, requests.variation, value=np.zeros(len(requests.start)))


def requests_under_way(events: CallEvents, since: Instant, *, needs_outcomes: bool = True) -> Requests:
    """Return the requests that ended at or after `since`, and all that began after the first of them."""
    first_start = events.time.min(initial=since, where=events.is_exposure & (events.arrival >= since))
    requests = events.requests(int(first_start), needs_outcomes=needs_outcomes)
    return _await_retries(replace(requests, end=end_times(requests.start, requests.end)))


def _await_retries(requests: Requests) -> Requests:
    """End each unusable request only when a retry would have been published, and leave it out until then.

    A gateway publishes a failed attempt before its backoff. The flag's earlier retries show how long they take.
    Likewise, it publishes an embedding before the planned model's answer.
    """
    retry_times = requests.retry_time[requests.is_usable & (requests.retry_time > 0)]
    usual_time = int(np.quantile(retry_times, _RETRY_QUANTILE)) if len(retry_times) else 0
    may_be_retried = (~requests.is_usable & ~requests.cancelled) | requests.has_other_model
    wait = np.maximum(usual_time, _BACKOFF * requests.has_parts) * may_be_retried

    end = requests.end + wait
    has_ended = end <= requests.end.max(initial=0)
    return replace(requests, end=end).at(has_ended)


def end_times(starts: Integers, arrivals: Integers) -> Integers:
    """Return when each request ended, in µs.

    That is when it was published, unless it was part of a backlog: if a service publishes five minutes of requests at
    once, their delay is not their duration. Such requests count at their start.
    """
    is_backlog = _count_simultaneous(arrivals) > _BACKLOG_SPEED * (_count_simultaneous(starts) + 1)
    return np.where(is_backlog, starts, arrivals)


def requests_sql(contract: Contract, events: str, times: str, call_event: str) -> str:
    """Return the start of a query that defines `requests`, given the conditions on the flag's events and on times."""
    requests = f"source.requests(records, {literal(contract.version)}, {literal(call_event)})"
    return f"""WITH records AS (
  FROM source.records
  WHERE {events} AND (kind <> 'exposure' OR NOT {is_excluded_sql(contract)})
  UNION ALL BY NAME FROM source.bills
), requests AS (
  SELECT unnest({requests}, recursive := true)
  FROM records
  WHERE {times}
)"""  # noqa: S608 - escaped


def _count_simultaneous(times: Integers) -> Integers:
    """Return for each time how many of the times are in the same interval."""
    interval = times // _BACKLOG_INTERVAL - times.min(initial=NEVER) // _BACKLOG_INTERVAL
    return np.asarray(np.bincount(interval)[interval])
