"""Computes the rows of `requests`."""

from typing import Final

import numpy as np
import pyarrow as pa

from contracts.flags import ROUTE_COLUMNS
from contracts.wire.columns import TIMESTAMP
from operations.table_export.rows.calls import COPIED, Calls
from operations.table_export.rows.request_rules import RequestRules
from operations.table_export.specs import REQUESTS
from sinks.formats.arrays import DictionaryColumn
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.calls import CallMark
from unit_metrics.kernel.requests import Ending, RequestMembers, Requests

_MAX_TOKENS: Final = 2**62


def request_rows(calls: Calls) -> pa.Table:
    """Return a row for each request that these calls make up."""
    exposures, attempts, outcomes = calls.exposures, calls.attempts, calls.outcomes
    attempt = outcomes.find_attempts(attempts)
    outcomes, attempt = outcomes.at(attempt >= 0), attempt[attempt >= 0]
    requests, request_of_attempt = Requests.of_paired(attempts, outcomes, attempt)
    by_attempt = RequestMembers(request_of_attempt, len(requests.attempts))
    by_outcome = RequestMembers(request_of_attempt[attempt], len(requests.attempts))

    version, variation, model, *route = (
        DictionaryColumn.encode(exposures[name]) for name in ("contract_version", "variation", *ROUTE_COLUMNS)
    )
    rules = DictionaryColumn(version.codes, [calls.rules[name] for name in version.values])
    has_drifted = rules.zip_with(variation, model, *route).where(RequestRules.has_drifted)
    final = rules.zip_with(variation, model).take(requests.last_attempt)

    copied = exposures.take(requests.last_attempt)
    columns = {name: copied[name] for name in COPIED} | {
        "experiment_key": final.map_to_strings(lambda rules, *_: rules.experiment_key),
        "requested_at": pa.array(requests.first_start, TIMESTAMP),
        "planned_model": final.map_to_strings(RequestRules.planned_model),
        "model": final.map_to_strings(RequestRules.model_name),
        "ending": pa.array([ending.name.lower() for ending in Ending]).take(requests.ending),
        "failed": requests.failed,
        "cancelled": requests.cancelled,
        "fallback_used": by_attempt.any(CallMark.FALLBACK_USED.is_in(attempts.marks)),
        "route_drift": by_attempt.any(has_drifted & ~CallMark.INCIDENT.is_in(attempts.marks)),
        "attempts": requests.attempts,
        "latency_ms": pa.array(requests.latency, from_pandas=True),  # NaN becomes null
        "cost": pa.array(requests.cost, from_pandas=True),
        "input_tokens": _sum_tokens(by_outcome, outcomes.input_tokens),
        "output_tokens": _sum_tokens(by_outcome, outcomes.output_tokens),
    }
    return pa.table(columns).select(REQUESTS.schema.names)


def _sum_tokens(by_outcome: RequestMembers, tokens: Floats) -> pa.Array:
    sums = by_outcome.sum(tokens, where=~np.isnan(tokens))
    is_known = np.abs(sums) < _MAX_TOKENS
    return pa.array(np.where(is_known, sums, 0).round().astype(np.int64), mask=~is_known)
