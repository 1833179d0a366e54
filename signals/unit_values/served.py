"""Finds what each request gave its user: how it ended, how long it took, and what it cost.

The exposure says whether a request failed. The rest is in the outcome that the clients publish for each request, the
*call*. A call belongs to the exposure of its unit that began closest to the call's time minus its latency.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.durations import HOUR
from contracts.flags import Contract
from signals.unit_values import attempts
from signals.unit_values.observations import EventArrays, concatenate
from signals.unit_values.observing import filter_by_kind, observe_rows
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, map_entries
from sinks.sql_text import literal
from unit_metrics.kernel.answers import ANSWER_FAULTS
from unit_metrics.kernel.arrays import NEVER, Floats, unit_time_keys

LATENCY_FIELD: Final = "latencyMs"
COST_FIELD: Final = "estimatedCost"
_MODEL_CALLS_FIELD: Final = "modelCalls"

_ANSWERS: Final = """\
{requests}, calls AS (  -- each call with the request that it belongs to
  SELECT requests.copy, calls."values"
  FROM (FROM source.records WHERE {calls}) AS calls JOIN requests USING (unit_id)
  QUALIFY 1 = row_number() OVER (
    PARTITION BY calls.copy
    ORDER BY abs(epoch_ms(calls.event_time) - coalesce({latency}, 0) - epoch_ms(requests.event_time))
  )
), answers AS (
  SELECT variation, unit_id,
    max({latency}) FILTER ({model_calls} IS DISTINCT FROM 0) AS latency,
    max({cost}) FILTER ({model_calls} IS DISTINCT FROM 0) AS cost,
    bool_or(cancelled) IS TRUE AS is_cancelled,
    bool_or(failed OR cancelled OR {is_unusable}) IS TRUE AS is_unusable
  FROM requests LEFT JOIN calls USING (copy)
  WHERE {span}
  GROUP BY variation, unit_id, copy
)"""


class Ending(IntEnum):
    """How a request ended. All endings but the first are *unusable*. Those from `REFUSED` on are fields of the call."""

    USABLE = 0
    FAILED = 1
    CANCELLED = 2
    REFUSED = 3
    FILTERED = 4
    TRUNCATED = 5
    EMPTY = 6


_CALL_ENDINGS: Final = [Ending[fault.upper()] for fault in ANSWER_FAULTS]


@dataclass(frozen=True, slots=True)
class Answers:
    """What the requests of all variations gave their users, in order of unit and start."""

    variation: Integers
    unit: Integers
    start: Integers
    end: Integers
    ending: Integers
    latency: Floats
    """In milliseconds; NaN if unknown. An answer without a model call, such as a cache hit, has no latency or cost."""
    cost: Floats

    @classmethod
    def of(cls, observations: EventArrays, since: int) -> Self:
        """Return the requests that were under way at or after `since`, given the result of `observe_answers`."""
        is_call = observations.label < 0
        exposures = observations.at(~is_call)
        since = attempts.earliest_start(exposures, since)
        requests = attempts.last_attempts(exposures, since).by_unit()
        calls = observations.at(is_call & (observations.time >= since)).by_unit()
        row, is_matched = _nearest_request(requests, calls)
        calls = calls.at(is_matched)

        ending = np.where(attempts.is_cancelled(requests), Ending.CANCELLED, requests.value * Ending.FAILED)
        latency, cost = np.full((2, len(requests)), np.nan)
        np.maximum.at(ending, row, ~calls.label)
        np.fmax.at(latency, row, calls.value)
        np.fmax.at(cost, row, calls.rank.view(float))
        ends = attempts.end_times(requests)
        return cls(requests.variation, requests.unit, requests.time, ends, ending.astype(np.int64), latency, cost)

    @property
    def is_usable(self) -> Booleans:
        return np.equal(self.ending, Ending.USABLE)


def observe_answers(contract: Contract, events: pa.Table, call_event: str) -> EventArrays:
    """Return the attempts of requests, and the calls."""
    parts = []
    if len(exposures := filter_by_kind(events, "exposure")):
        parts.append(attempts.observe_failures(contract, exposures, with_cancelled=True))
    if len(outcomes := filter_by_kind(events, "outcome")):
        is_call = DictionaryColumn.encode(outcomes["event"]).where(call_event.__eq__)
        if is_call.any():
            parts.append(_observe_calls(contract, outcomes if is_call.all() else outcomes.filter(pa.array(is_call))))
    return concatenate(parts)


def answers_sql(outcomes: str, call_event: str, span: str) -> str:
    """Return the SQL that defines `answers` from `attempts`, given the conditions for outcomes and for the time."""

    def field(name: str) -> str:
        return f'source.value_of(calls."values", {literal(name)})'

    return _ANSWERS.format(
        requests=attempts.REQUESTS_SQL,
        calls=f"{outcomes} AND event = {literal(call_event)}",
        latency=field(LATENCY_FIELD),
        cost=field(COST_FIELD),
        model_calls=field(_MODEL_CALLS_FIELD),
        is_unusable="\n      OR ".join(f"{field(ending.name.lower())} > 0" for ending in _CALL_ENDINGS),
        span=span,
    )


def _observe_calls(contract: Contract, outcomes: pa.Table) -> EventArrays:
    """Return the calls, at the time when their request began.

    `value` is the latency, `rank` has the bits of the cost, and `label` is the inverted `Ending`, which is negative.
    `version` is the duration, as for attempts.
    """
    keys, values, row = map_entries(outcomes["values"])
    names = DictionaryColumn.encode(keys)
    numbers = values.to_numpy(zero_copy_only=False)

    def field(name: str) -> Floats:
        column = np.full(len(outcomes), np.nan)
        is_field = names.where(name.__eq__)
        column[row[is_field]] = numbers[is_field]
        return column

    calls = observe_rows(contract, outcomes)
    latency = field(LATENCY_FIELD)
    is_cached = field(_MODEL_CALLS_FIELD) == 0
    calls.value = np.where(is_cached, np.nan, latency)
    calls.rank = np.where(is_cached, np.nan, field(COST_FIELD)).view(np.int64)
    calls.version = np.clip(np.nan_to_num(latency) * 1_000, 0, HOUR).astype(np.int64)
    calls.time = calls.time - calls.version
    calls.label[:] = ~Ending.USABLE
    for ending in _CALL_ENDINGS:
        calls.label[field(ending.name.lower()) > 0] = ~ending
    return calls.at(calls.variation >= 0)


def _nearest_request(requests: EventArrays, calls: EventArrays) -> tuple[Integers, Booleans]:
    """Return the request of each call that has one, and which calls do. Requests are in order of unit and time."""
    if not len(requests):
        return np.empty(0, np.int64), np.zeros(len(calls), bool)
    later = np.searchsorted(unit_time_keys(requests.unit, requests.time), unit_time_keys(calls.unit, calls.time))
    neighbours = np.clip([later - 1, later], 0, len(requests) - 1)
    is_same_unit = requests.unit[neighbours] == calls.unit
    distance = np.where(is_same_unit, np.abs(requests.time[neighbours] - calls.time), NEVER)

    is_matched = np.asarray(is_same_unit.any(axis=0))
    return np.choose(distance.argmin(axis=0), neighbours)[is_matched], is_matched
