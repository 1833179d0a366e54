"""Finds out whether most of a dominant unit's total came within minutes, as from one order or one runaway agent."""

from datetime import datetime
from typing import Final

import numpy as np

from contracts.durations import MINUTE
from contracts.flags import Metric
from contracts.times import to_datetime
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.unit_sets import entry_span
from unit_metrics.lake.metrics import MetricColumn
from unit_metrics.lake.templates import render
from unit_metrics.tasks.reader import SnapshotReader

_BURST: Final = 10 * MINUTE
_MIN_SHARE: Final = 0.8


def find_burst(reader: SnapshotReader, cohort: Cohort, metric: Metric, unit_id: str) -> datetime | None:
    """Return when the minutes began that have most of a unit's readings in the test; None if there are none such."""
    entered = entry_span(cohort.units)
    if entered is None or metric.table:
        return None
    column = MetricColumn("reading", "", metric, None, is_by_unit=True)
    query = render("cohorts/unit_readings.sql", column=column, flag_key=cohort.history.contract.flag_key)
    parameters = {"unit_id": unit_id, "since": entered.since}
    rows = sorted(reader.for_unit(unit_id).query(query, parameters))
    times = np.array([time for time, _ in rows], np.int64)
    amounts = np.array([abs(amount) for _, amount in rows], float)

    before = np.append(0, amounts.cumsum())
    in_burst = before[times.searchsorted(times + _BURST)] - before[:-1]
    starts = np.flatnonzero(in_burst > _MIN_SHARE * before[-1])
    return to_datetime(int(times[starts[-1]])) if len(starts) else None
