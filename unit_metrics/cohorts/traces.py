"""Finds the traces of the units with the worst values of a metric."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Final, NamedTuple, Self

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.flags import Metric, RatioMetric
from sinks.sql_text import literal
from unit_metrics.cohorts.cohort import UnitWeights
from unit_metrics.cohorts.counted_readings import CountedReadings, counted_readings
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.lake.records import LakeRecords

TRACES_PER_VARIATION: Final = 3

_MAX_UNITS_SEARCHED: Final = 500
"""The limit per variation. It is high because services may trace only a sample of their calls."""

_HAS_TRACES: Final = """
    SELECT 1 FROM source.records WHERE flag_key = ? AND kind = 'exposure' AND trace_id IS NOT NULL LIMIT 1
"""

_TRACED_CALLS: Final = """
    SELECT place, {owner}, epoch_us(event_time), trace_id
    FROM source.records AS records JOIN chosen ON chosen.unit = hash({owner}) AND chosen.variation = records.variation
    WHERE flag_key = $flag_key AND kind = 'exposure' AND trace_id IS NOT NULL
        AND epoch_us(event_time) - entered_at BETWEEN 0 AND $window - 1
    QUALIFY dense_rank() OVER (PARTITION BY chosen.variation ORDER BY place) <= $units
"""


class _TracedCall(NamedTuple):
    """An exposure with a trace."""

    place: int
    """The row of its unit among the worst units."""
    unit_id: str
    time: Instant
    trace_id: str


class UnitTrace(NamedTuple):
    """A trace of a unit."""

    variation: str
    id: str
    value: float
    """The unit's value of the metric."""


@dataclass(frozen=True, slots=True)
class _WorstUnits:
    """Up to `_MAX_UNITS_SEARCHED` units, the worst first. Among units with equal values, the newest comes first."""

    rows: pa.Table

    @classmethod
    def among(cls, rows: pa.Table) -> Self:
        order = [("badness", "descending"), ("entered_at", "descending"), ("unit", "descending")]
        return cls(rows.sort_by(order).slice(0, _MAX_UNITS_SEARCHED).combine_chunks())

    def __add__(self, other: Self) -> Self:
        return self.among(pa.concat_tables([self.rows, other.rows]))


def worst_traces(population: ExperimentPopulation, candidate: str, metric: Metric | RatioMetric) -> Iterator[UnitTrace]:
    """Yield traces of control and then of the candidate, the worst first. A ratio is ranked by its numerator."""
    experiment = population.experiment
    numerator = metric.parts[0]
    sign = 1 if metric.goal == "decrease" else -1
    cohort = population.cohort(candidate, PHASE_SCOPE, metric.unit)
    values = measure(cohort, numerator, so_far=population.is_provisional).values
    worst_units = pa.concat_tables(side.rows for side in cohort.summarise(_find_worst, values, cohort.weights, sign))

    reader = experiment.survey.reader_for(population.reader, metric.unit)
    find_calls = partial(_find_traced_calls, experiment.contract.flag_key, numerator, worst_units)
    calls_by_place = defaultdict[int, list[_TracedCall]](list)
    for call in sorted(chain(*reader.map(find_calls, "Finding traces"))):
        calls_by_place[call.place].append(call)

    units = worst_units.to_pylist()
    shown: list[list[_TracedCall]] = []
    for name in cohort.names:
        of_variation = (calls for place, calls in calls_by_place.items() if units[place]["variation"] == name)
        shown += islice(of_variation, TRACES_PER_VARIATION)
    if not shown:
        return

    since = population.candidates[candidate]
    readings = counted_readings(population, numerator, since, [calls[0].unit_id for calls in shown])
    for calls in shown:
        unit = units[calls[0].place]
        time = _time_of_worst(readings[calls[0].unit_id], sign) or unit["entered_at"]
        yield UnitTrace(unit["variation"], _trace_at(calls, time), unit["value"])


def _time_of_worst(readings: CountedReadings, sign: int) -> Instant | None:
    """Return the time of the worst reading, or of the last of several."""
    is_known = ~np.isnan(readings.counted)
    badness, times = sign * readings.counted[is_known], readings.time[is_known]
    return int(times[badness == badness.max()].max()) if len(times) else None


def _trace_at(calls: Sequence[_TracedCall], time: Instant) -> str:
    """Return the trace of the last call up to a time, or else of the first call after it."""
    return min(calls, key=lambda call: (call.time > time, abs(call.time - time), call.trace_id)).trace_id


def _find_worst(group: UnitGroup, read_values: ReadValues, weights: UnitWeights, sign: int) -> _WorstUnits:
    """Return the worst units of a block. `sign` is 1 if high values are bad, and -1 if low values are."""
    values = read_values(group)
    means = values.means
    rows = np.flatnonzero(values.is_due & (weights.of_units(group) > 0) & ~np.isnan(means))
    columns = {
        "variation": pa.repeat(group.variation, len(rows)),
        "unit": group["unit"][rows],
        "entered_at": group.entered_at[rows],
        "value": means[rows],
        "badness": sign * means[rows],
    }
    return _WorstUnits.among(pa.table(columns))


def _find_traced_calls(flag_key: str, metric: Metric, units: pa.Table, records: LakeRecords) -> list[_TracedCall]:
    """Return the traced calls of each variation's first units that have any in a part of the snapshot."""
    connection = records.connection
    if not connection.execute(_HAS_TRACES, [flag_key]).fetchall():
        return []
    connection.register("chosen", units.append_column("place", pa.array(np.arange(len(units)))))
    owner = f"source.value_of(attributes, {literal(metric.unit)})" if metric.unit else "unit_id"
    parameters = {"flag_key": flag_key, "window": metric.window_us, "units": TRACES_PER_VARIATION}
    return [*map(_TracedCall._make, connection.execute(_TRACED_CALLS.format(owner=owner), parameters).fetchall())]
