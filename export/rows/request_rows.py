"""Computes the rows of `requests`."""

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import ROUTE_COLUMNS
from contracts.wire.columns import TIMESTAMP
from export.rows.calls import TOKEN_COLUMNS, Calls, as_counts
from export.rows.listed_calls import count_listed
from export.rows.request_rules import NO_FLAG, RequestRules, states_at
from export.rows.unassigned import known_units
from export.specs import REQUESTS
from sinks.formats.arrays import DictionaryColumn
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.calls import CallMark
from unit_metrics.kernel.requests import Ending, Requests

COPIED: Final = (
    *("flag_key", "unit_id", "variation", "user_request_id", "trace_id", "event_id"),
    *(*ROUTE_COLUMNS, "error_type", "attributes", "segments"),
)
"""The columns that a request has from its final attempt."""

_ENDINGS: Final = [*(ending.name.lower() for ending in Ending), "abandoned"]
"""An abandoned answer is usable, so the kernel has no such ending."""


def request_rows(calls: Calls) -> pa.Table:
    """Return a row for each request that these calls make up."""
    if not len(calls.attempts):
        return REQUESTS.schema.empty_table()
    calls = calls.paired
    exposures, attempts, outcomes = calls.exposures, calls.attempts, calls.outcomes
    requests, usage = Requests.of_paired(attempts, outcomes, calls.attempt)
    by_request = usage.by_attempt

    version, variation, model, *route = (
        DictionaryColumn.encode(exposures[name]) for name in ("contract_version", "variation", *ROUTE_COLUMNS)
    )
    rules = DictionaryColumn(version.codes, [calls.rules[name or NO_FLAG] for name in version.values])
    has_drifted = rules.zip_with(variation, model, *route).where(RequestRules.has_drifted)
    final = rules.zip_with(variation, model).take(requests.last_attempt)
    final_marks = DictionaryColumn.encode(pa.array(attempts.marks[requests.last_attempt].astype(np.int64)))

    is_abandoned = calls.by_attempt.any(outcomes.is_abandoned)[requests.last_attempt] & requests.is_usable
    first_token = calls.by_attempt.max(outcomes.time_to_first_token, ~np.isnan(outcomes.time_to_first_token))
    first_token = first_token[requests.last_attempt] + (requests.start - requests.first_start) / 1_000

    copied = exposures.select(COPIED).take(requests.last_attempt)
    columns = {name: copied[name] for name in COPIED} | {
        "experiment_key": final.map_to_strings(lambda rules, *_: rules.experiment_key),
        "state": states_at(
            calls.rules, exposures["contract_version"].take(requests.last_attempt), requests.first_start
        ),
        "unit_id": known_units(copied),
        "requested_at": pa.array(requests.first_start, TIMESTAMP),
        "planned_model": final.map_to_strings(RequestRules.planned_model),
        "model": final.zip_with(final_marks).map_to_strings(RequestRules.model_name),
        "ending": pa.array(_ENDINGS).take(np.where(is_abandoned, len(Ending), requests.ending)),
        "failed": requests.failed,
        "cancelled": requests.cancelled,
        "error_type": pc.if_else(requests.failed, copied["error_type"], None),
        "fallback_used": requests.fallback,
        "route_drift": by_request.any(has_drifted & ~CallMark.INCIDENT.is_in(attempts.marks)),
        "attempts": requests.attempts,
        "model_calls": as_counts(np.bincount(by_request.request, _count_calls(calls)).astype(float)),
        "latency_ms": pa.array(requests.latency, from_pandas=True),  # NaN becomes null
        "time_to_first_token_ms": pa.array(first_token, from_pandas=True),
        "cost": pa.array(usage.complete_total(outcomes.cost), from_pandas=True),
        **{name: as_counts(usage.complete_total(getattr(outcomes, name))) for name in TOKEN_COLUMNS},
    }
    return pa.table(columns).select(REQUESTS.schema.names)


def _count_calls(calls: Calls) -> Floats:
    """Return the number of each attempt's calls: those in its lists, or else its `modelCalls`, or else 1."""
    outcomes = calls.outcomes
    lengths = count_listed(calls.reports["listed_calls"])
    is_listed = ~np.isnan(lengths)
    listed = calls.by_attempt.sum(lengths, where=is_listed)
    reported = calls.by_attempt.sum(outcomes.model_calls, where=~is_listed & ~np.isnan(outcomes.model_calls))

    has_own_call = calls.by_attempt.any(~is_listed & outcomes.has_usage & ~outcomes.is_cached)
    has_own_call |= np.isnan(listed) & (np.isnan(reported) | CallMark.FAILED.is_in(calls.attempts.marks))
    return np.asarray(np.nan_to_num(listed) + np.fmax(reported, has_own_call))
