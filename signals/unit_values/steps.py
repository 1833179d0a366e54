"""Gives a rollback rule one reading per request, if a service publishes each step. See `unit_metrics.kernel.steps`."""

from dataclasses import replace

import numpy as np
import pyarrow as pa

from contracts.flags import Metric
from signals.unit_values.observations import IGNORED, EventArrays, StepArrays
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.call_outcomes import TimedOutcomes
from unit_metrics.kernel.calls import Attempts
from unit_metrics.kernel.duplicates import Copies, hash_copies
from unit_metrics.kernel.steps import Steps


def observe_attempts(rows: EventArrays, exposures: pa.Table) -> StepArrays:
    """Add to the observations of exposures what groups them into requests."""
    attempts = Attempts.of_exposures(rows, exposures)
    columns = {name: getattr(attempts, name) for name in ("call_id", "request_key", "marks", "checksum")}
    copy = hash_copies(exposures, hash_ids=lambda _: attempts.call_id)
    return StepArrays(**vars(rows) | columns, copy=hash_rows(rows.unit, copy))


def observe_steps(metric: Metric, rows: EventArrays, outcomes: pa.Table) -> StepArrays:
    """Add to the observations of call outcomes what pairs them with attempts."""
    return StepArrays(**vars(rows) | vars(TimedOutcomes.of_outcomes(rows, outcomes, BillRule.of(metric.bills))))


def combine_steps(metric: Metric, events: EventArrays, readings: EventArrays) -> EventArrays:
    """Return the readings with a request's value on its last step, and `IGNORED` on its earlier steps.

    `events` has the exposures. The readings must have no duplicates, and be in order of unit and time.
    """
    if not (metric.needs_requests and isinstance(events, StepArrays) and isinstance(readings, StepArrays)):
        return readings
    if not events.request_key.any(where=events.is_exposure):
        return readings

    steps = Steps.of(_distinct_attempts(events), TimedOutcomes.select(readings, np.arange(len(readings))))
    combined = steps.combine(metric, readings.value)
    return replace(readings, value=np.where(np.isnan(combined), IGNORED, combined))


def _distinct_attempts(events: StepArrays) -> Attempts:
    is_distinct = events.is_exposure
    copies = Copies.without_versions(events.copy[is_distinct], events.time[is_distinct], events.checksum[is_distinct])
    is_distinct[np.flatnonzero(is_distinct)[copies.find_duplicates()]] = False
    distinct = events.by_unit(is_distinct)
    return Attempts(
        time=distinct.time,
        unit=distinct.unit,
        variation=distinct.variation,
        arrival=distinct.time,
        call_id=distinct.call_id,
        request_key=distinct.request_key,
        marks=distinct.marks,
        checksum=distinct.checksum,
    )
