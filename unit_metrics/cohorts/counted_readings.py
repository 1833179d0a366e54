"""Lists the readings from which the values of some units are computed. All that explains a figure starts here."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.flags import Metric
from sinks.formats.arrays import Integers
from unit_metrics.cohorts.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.entries.entries import EntryTable
from unit_metrics.kernel.arrays import Floats
from unit_metrics.lake.hashing import hash_ids


class CountedReadings(NamedTuple):
    """A unit's readings in a metric's window, in the order in which the metric's aggregate takes them."""

    time: Integers
    position: Integers
    """`read_positions` of the record; 0 for a row of a table, or for a fact."""
    value: Floats
    """What the event itself adds."""
    counted: Floats
    """What the metric counts. If it combines a request's steps, one step has their value, and the others NaN."""


def counted_readings(
    population: ExperimentPopulation, metric: Metric, since: Instant, unit_ids: Sequence[str]
) -> dict[str, CountedReadings]:
    """Return the readings of those units that have entered the comparisons which began at `since`.

    They are what a readout counts: after corrections, with one copy of each event, and without offline times.
    """
    entries = population.entries(since, metric.unit, tuple(unit_ids))
    blocks = entries.map_blocks(partial(_read_block, metric=metric))
    by_hash = {unit: readings for block in blocks for unit, readings in block.items()}
    hashes = hash_ids(pa.array(unit_ids, pa.string())).tolist()
    return {unit_id: by_hash[unit] for unit_id, unit in zip(unit_ids, hashes, strict=True) if unit in by_hash}


def _read_block(block: EntryTable, metric: Metric) -> dict[int, CountedReadings]:
    readings = {}
    for variation in block.layout.variations:
        group = block.group(variation, PHASE_SCOPE)
        lists = [group.metric_column(metric.name, f"_reading_{name}") for name in CountedReadings._fields]
        for row, unit in enumerate(group["unit"].tolist()):
            time, position, value, counted = (np.asarray(column[row].values) for column in lists)
            readings[unit] = CountedReadings(
                time.astype(np.int64), position.astype(np.int64), value.astype(float), counted.astype(float)
            )
    return readings
