"""Says which events without a flag count for a flag. `counts_for_flag` in `rule_readings.sql` says it in SQL.

An event is *outside* a flag if it names a request that none of the flag's exposures of its unit names. It names its
request by `userRequestId`, or else by `traceId`. With the clients' mark for the feedback of a run without an
assignment, it is outside unless an exposure has its `userRequestId`, as when a judge has a run of its own.

| the metric's `about` | outside events with the mark | other outside events |
|---|---|---|
| none | do not count | count |
| `request` | do not count | do not count |
| `unit` | count | count |

Neither value can be the default. A survey about other features dilutes a loss of 15 points to 3. But billing may name
a user's last request, and the candidate influences which that is. So readouts try both values as a second reading.
"""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import Metric
from sinks.formats.arrays import Booleans, Integers, has_unassigned_mark
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set, min_by_group
from unit_metrics.kernel.calls import NO_KEY, Codes, request_keys
from unit_metrics.kernel.corrections import has_event_id


def request_codes(keys: Integers) -> Codes:
    """Shorten request keys to *request codes*, which are only compared within a unit. `NO_KEY` stays."""
    return (keys & np.iinfo(np.int32).max).astype(np.int32)


def is_marked(codes: Codes) -> Booleans:
    """Return which events have the mark, for which `event_codes` inverts their code."""
    return codes < 0


def trace_codes(traces: Integers | Codes) -> Codes:
    """Return the request codes that name these traces, given at least 32 bits of their hashes."""
    return request_codes(request_keys(np.zeros(len(traces), np.int64), traces.astype(np.int64)))


def event_codes(request_ids: Integers, traces: Integers, has_mark: Booleans) -> Codes:
    """Return the request codes of events without a flag, given the hashes of their IDs."""
    codes = request_codes(request_keys(request_ids, np.where(has_mark, NO_KEY, traces)))
    return np.where(has_mark, ~codes, codes)


def read_request_codes(events: pa.Table) -> Codes:
    """Return the request code of each event without a flag."""
    request_ids, traces = hash_texts(events["user_request_id"]), hash_texts(events["trace_id"])
    return event_codes(request_ids, traces, has_unassigned_mark(events))


def inherit_codes(codes: Codes, subject: Integers, version: Integers) -> Codes:
    """Give each correction the mark of its outcome, and that outcome's request if the correction names none.

    A service may publish an outcome with `run.outcome`, and correct it days later with only the user's ID.
    """
    is_version = (version > 0) & has_event_id(subject)
    if not (is_version.any() and codes.any()):
        return codes

    rows = np.flatnonzero(np.isin(subject, subject[is_version]))
    subjects, outcome = np.unique(subject[rows], return_inverse=True)
    own = codes[rows].astype(np.int64)
    lowest = min_by_group(own, outcome, len(subjects))[outcome]
    named = -min_by_group(-own, outcome, len(subjects))[outcome]

    inherited = codes.copy()
    inherited[rows] = np.select([~is_version[rows], lowest < 0, own == NO_KEY], [own, lowest, named], own)
    return inherited


def find_left_out(
    metric: Metric, units: Integers, codes: Codes, exposed_units: Integers, *exposed_codes: Codes
) -> Booleans:
    """Return which events do not count for a metric, given the exposures' units, and their codes by ID and by trace."""
    if metric.about == "unit":
        return np.zeros(len(codes), bool)

    is_left_out = is_marked(codes)
    requests = np.where(is_left_out, ~codes, codes if checks_requests(metric) else NO_KEY)
    named = np.flatnonzero(requests)
    if len(named) and metric.unit is None:
        known = np.concatenate([hash_rows(exposed_units, each.astype(np.int64)) for each in exposed_codes])
        wanted = hash_rows(units[named], requests[named].astype(np.int64))
        is_left_out[named] = ~is_set(pc.is_in(wanted, pa.array(known)))
    return is_left_out


def checks_requests(metric: Metric) -> bool:
    """Return whether a metric's events without the mark are looked up too. A customer's events name no user."""
    return metric.about == "request" and metric.unit is None
