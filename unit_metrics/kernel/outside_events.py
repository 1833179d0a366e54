"""Says which events without a flag count for a flag. `counts_for_flag` in `rule_readings.sql` says it in SQL.

An event is *outside* a flag if it has the clients' mark for the feedback of a run without an assignment, or if it names
a request that none of the flag's exposures of its unit names. It names its request by `userRequestId`, or else by
`traceId`.

| the metric's `about` | outside events with the mark | other outside events |
|---|---|---|
| none | do not count | count |
| `request` | do not count | do not count |
| `unit` | count | count |

Neither value can be the default. A survey about other features dilutes a loss of 15 points to 3. But billing may name
a user's last request, and the candidate influences which that is. So readouts try both values as a second reading.
"""

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import Metric
from sinks.formats.arrays import Booleans, Integers, has_unassigned_mark
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set, min_by_group
from unit_metrics.kernel.calls import NO_KEY, Codes, request_keys
from unit_metrics.kernel.corrections import has_event_id

UNASSIGNED: Final = -1
"""The *request code* of an event with the mark. Any other code is 31 bits of a request key, or `NO_KEY`."""


def request_codes(keys: Integers) -> Codes:
    """Shorten request keys. They are only compared within a unit."""
    return (keys & np.iinfo(np.int32).max).astype(np.int32)


def trace_codes(traces: Integers | Codes) -> Codes:
    """Return the request codes that name these traces, given at least 32 bits of their hashes."""
    return request_codes(request_keys(np.zeros(len(traces), np.int64), traces.astype(np.int64)))


def read_request_keys(events: pa.Table) -> Integers:
    return request_keys(hash_texts(events["user_request_id"]), hash_texts(events["trace_id"]))


def read_request_codes(events: pa.Table) -> Codes:
    """Return the request code of each event without a flag."""
    return np.where(has_unassigned_mark(events), np.int32(UNASSIGNED), request_codes(read_request_keys(events)))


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
    has_mark = min_by_group(own, outcome, len(subjects))[outcome] == UNASSIGNED
    named = -min_by_group(-own, outcome, len(subjects))[outcome]

    inherited = codes.copy()
    inherited[rows] = np.select([~is_version[rows], has_mark, own == NO_KEY], [own, UNASSIGNED, named], own)
    return inherited


def find_outside(units: Integers, codes: Codes, exposed_units: Integers, *exposed_codes: Codes) -> Booleans:
    """Return which events are outside the flag, given its exposures' units, and their codes by ID and by trace."""
    is_outside = codes == UNASSIGNED
    named = np.flatnonzero(codes > 0)
    if len(named):
        known = np.concatenate([hash_rows(exposed_units, each.astype(np.int64)) for each in exposed_codes])
        wanted = hash_rows(units[named], codes[named].astype(np.int64))
        is_outside[named] = ~is_set(pc.is_in(wanted, pa.array(known)))
    return np.asarray(is_outside)


def checks_requests(metric: Metric) -> bool:
    """Return whether a metric's events are looked up among the exposures. A customer's events name no user."""
    return metric.about == "request" and metric.unit is None
