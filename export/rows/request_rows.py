"""Computes the rows of `requests`."""

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import ROUTE_COLUMNS
from contracts.wire.columns import TIMESTAMP
from export.rows.calls import TOKEN_COLUMNS, Calls, as_counts
from export.rows.listed_calls import count_listed
from export.rows.request_rules import RequestRules
from export.specs import REQUESTS
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.call_outcomes import durations
from unit_metrics.kernel.calls import CallMark
from unit_metrics.kernel.requests import Ending, RequestMembers, Requests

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
    requests, request_of_attempt = Requests.of_paired(attempts, outcomes, calls.attempt)
    by_request = RequestMembers(request_of_attempt, len(requests.attempts))
    totals = _Totals(calls, request_of_attempt, requests.first_start)

    version, variation, model, *route = (
        DictionaryColumn.encode(exposures[name]) for name in ("contract_version", "variation", *ROUTE_COLUMNS)
    )
    rules = DictionaryColumn(version.codes, [calls.rules[name] for name in version.values])
    has_drifted = rules.zip_with(variation, model, *route).where(RequestRules.has_drifted)
    final = rules.zip_with(variation, model).take(requests.last_attempt)
    final_marks = DictionaryColumn.encode(pa.array(attempts.marks[requests.last_attempt].astype(np.int64)))

    is_abandoned = calls.by_attempt.any(outcomes.is_abandoned)[requests.last_attempt] & requests.is_usable
    first_token = calls.by_attempt.max(outcomes.time_to_first_token, ~np.isnan(outcomes.time_to_first_token))
    first_token = first_token[requests.last_attempt] + (requests.start - requests.first_start) / 1_000

    copied = exposures.select(COPIED).take(requests.last_attempt)
    columns = {name: copied[name] for name in COPIED} | {
        "experiment_key": final.map_to_strings(lambda rules, *_: rules.experiment_key),
        "requested_at": pa.array(requests.first_start, TIMESTAMP),
        "planned_model": final.map_to_strings(RequestRules.planned_model),
        "model": final.zip_with(final_marks).map_to_strings(RequestRules.model_name),
        "ending": pa.array(_ENDINGS).take(np.where(is_abandoned, len(Ending), requests.ending)),
        "failed": requests.failed,
        "cancelled": requests.cancelled,
        "error_type": pc.if_else(requests.failed, copied["error_type"], None),
        "fallback_used": by_request.any(CallMark.FALLBACK_USED.is_in(attempts.marks)),
        "route_drift": by_request.any(has_drifted & ~CallMark.INCIDENT.is_in(attempts.marks)),
        "attempts": requests.attempts,
        "model_calls": as_counts(np.bincount(request_of_attempt, _count_calls(calls)).astype(float)),
        "latency_ms": pa.array(requests.latency, from_pandas=True),  # NaN becomes null
        "time_to_first_token_ms": pa.array(first_token, from_pandas=True),
        "cost": pa.array(totals.of(outcomes.cost), from_pandas=True),
        **{name: as_counts(totals.of(getattr(outcomes, name))) for name in TOKEN_COLUMNS},
    }
    return pa.table(columns).select(REQUESTS.schema.names)


class _Totals:
    """Adds up a value of the outcomes by request. A total is NaN if a part is unknown.

    An attempt needs a value from each of its outcomes with usage. Without such an outcome it needs one value, which may
    be another attempt's, since a late bill names only its request. But it needs none if it failed, if a cache answered,
    or if it has no outcome and began during the first attempt's outcome, which then describes the whole request.
    """

    def __init__(self, calls: Calls, request_of_attempt: Integers, first_start: Integers) -> None:
        outcomes, attempts = calls.outcomes, calls.attempts
        count = len(first_start)
        self._calls = calls
        self._by_request = RequestMembers(request_of_attempt, count)
        self._by_outcome = RequestMembers(request_of_attempt[calls.attempt], count)

        has_tokens = ~np.isnan(outcomes.input_tokens) | ~np.isnan(outcomes.output_tokens)
        is_listed = np.asarray(calls.reports["listed_calls"].is_valid())
        self._reported = self._count((has_tokens | is_listed) & ~outcomes.is_cached)

        began = attempts.time[calls.attempt]
        is_of_first = outcomes.has_usage & (began == first_start[self._by_outcome.request])
        spanned_until = self._by_outcome.max(began + durations(outcomes.latency), where=is_of_first)
        is_spanned = attempts.time < spanned_until[request_of_attempt]
        is_spanned &= self._count(np.ones(len(outcomes), bool)) == 0
        is_free = CallMark.FAILED.is_in(attempts.marks) | calls.by_attempt.any(outcomes.is_cached) | is_spanned
        self._needed = np.bincount(request_of_attempt, np.maximum(self._reported, ~is_free), count)

    def of(self, values: Floats) -> Floats:
        is_known = ~np.isnan(values)
        known = self._count(is_known)
        lacks_part = self._by_request.any(known < self._reported)
        lacks_part |= np.bincount(self._by_request.request, known, len(lacks_part)) < self._needed
        return np.where(lacks_part, np.nan, self._by_outcome.sum(values, where=is_known))

    def _count(self, is_counted: Booleans) -> Integers:
        """Count some outcomes by attempt."""
        return np.bincount(self._calls.attempt[is_counted], minlength=len(self._calls.attempts))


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
