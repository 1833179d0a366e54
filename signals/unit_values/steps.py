"""Gives a rollback rule one reading per request, if a service publishes each step. See `unit_metrics.kernel.steps`."""

from dataclasses import replace

import numpy as np
import pyarrow as pa

from contracts.flags import Metric
from contracts.request_fields import LATENCY_FIELD
from signals.unit_values.observations import IGNORED, EventArrays, StepArrays
from sinks.formats.arrays import DictionaryColumn, map_lookup
from unit_metrics.kernel.arrays import NEVER, hash_rows, hash_texts
from unit_metrics.kernel.call_outcomes import TimedOutcomes, hash_call_ids
from unit_metrics.kernel.calls import Attempts, read_reported_marks, read_request_keys
from unit_metrics.kernel.duplicates import find_duplicates
from unit_metrics.kernel.steps import Steps


def observe_attempts(rows: EventArrays, exposures: pa.Table) -> StepArrays:
    """Add to the observations of exposures what groups them into requests."""
    call_id = hash_texts(exposures["event_id"])
    keys = read_request_keys(exposures)
    return StepArrays(**vars(rows), call_id=call_id, request_key=keys, marks=read_reported_marks(exposures))


def observe_steps(rows: EventArrays, outcomes: pa.Table) -> StepArrays:
    """Add to the observations of call outcomes what pairs them with attempts."""
    names = DictionaryColumn.encode(outcomes["event"])
    call_id, is_from_client = hash_call_ids(outcomes["event_id"], names, np.ones(len(outcomes), bool))
    latency = map_lookup(outcomes["values"], LATENCY_FIELD).fill_null(np.nan).to_numpy()
    return StepArrays(**vars(rows), call_id=call_id, is_from_client=is_from_client, latency=latency)


def combine_steps(metric: Metric, exposures: EventArrays, readings: EventArrays) -> EventArrays:
    """Return the readings with a request's value on its last step, and `IGNORED` on its earlier steps.

    The readings must have no duplicates, and be in order of unit and time.
    """
    if not (metric.step_rule and isinstance(exposures, StepArrays) and isinstance(readings, StepArrays)):
        return readings
    if not exposures.request_key.any():
        return readings

    steps = Steps.of(_distinct_attempts(exposures), TimedOutcomes.select(readings, np.arange(len(readings))))
    combined = steps.combine(metric, readings.value)
    return replace(readings, value=np.where(np.isnan(combined), IGNORED, combined))


def _distinct_attempts(exposures: StepArrays) -> Attempts:
    """Return each attempt once. Copies of an exposure have the same ID, or else the same time and key."""
    time = exposures.time
    without_id = hash_rows(time, exposures.request_key, exposures.marks.astype(np.int64))
    copy = hash_rows(exposures.unit, np.where(exposures.call_id != 0, exposures.call_id, without_id))
    distinct = exposures.at(~find_duplicates(copy, time, lambda rows: [time[rows]], NEVER))
    return Attempts(
        time=distinct.time,
        unit=distinct.unit,
        variation=distinct.variation,
        arrival=distinct.time,
        call_id=distinct.call_id,
        request_key=distinct.request_key,
        marks=distinct.marks,
    )
