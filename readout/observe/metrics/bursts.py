"""Finds out whether most of a dominant unit's total came within minutes, as from one order or one runaway agent."""

from datetime import datetime
from typing import Final

import numpy as np

from contracts.durations import MINUTE
from contracts.flags import Metric
from contracts.times import to_datetime
from unit_metrics.cohorts.counted_readings import counted_readings
from unit_metrics.cohorts.population import ExperimentPopulation

_BURST: Final = 10 * MINUTE
_MIN_SHARE: Final = 0.8


def find_burst(population: ExperimentPopulation, candidate: str, metric: Metric, unit_id: str) -> datetime | None:
    """Return when the minutes began that have most of a unit's readings in the test; None if there are none such."""
    if metric.table:  # a row's time may stand for a whole day
        return None
    readings = counted_readings(population, metric, population.candidates[candidate], [unit_id]).get(unit_id)
    if readings is None:  # its ID was deleted
        return None
    is_counted = np.isfinite(readings.counted) & (readings.position > 0)  # a fact has the time of its window
    times, amounts = readings.time[is_counted], np.abs(readings.counted[is_counted])

    before = np.append(0, amounts.cumsum())
    in_burst = before[times.searchsorted(times + _BURST)] - before[:-1]
    starts = np.flatnonzero(in_burst > _MIN_SHARE * before[-1])
    return to_datetime(int(times[starts[-1]])) if len(starts) else None
