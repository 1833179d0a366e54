"""Takes the figures away from a metric whose values are too large to compare, and names the unit.

Workers refuse such values. But a lake of an earlier version may have them, and so may the table of a metric.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from contracts.metrics.intervals import ControlAndCandidate
from contracts.wire.limits import MAX_NUMBER
from readout.observe.metrics.influential_units import InfluenceFinder
from readout.observed import MetricSample, MetricStats, SamplePair, SourceCoverage
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup

_MAX_MAGNITUDE: Final = 1e60  # the comparison takes squares of variances


def is_absurd(samples: Sequence[MetricSample]) -> bool:
    """Return whether any sample, or any part of a ratio, is too large to compare."""
    summaries = [sample.summary for sample in samples if sample.summary]
    is_large = any(max(abs(summary.value), summary.variance**0.5) > _MAX_MAGNITUDE for summary in summaries)
    return is_large or any(is_absurd(sample.parts) for sample in samples)


def without_figures(overall: SamplePair, readers: Sequence[ReadValues], finder: InfluenceFinder) -> MetricStats:
    """Return a metric's counts of units, and a problem that names a unit to which `readers` give an absurd value."""
    hashes = sorted({unit for side in finder.cohort.summarise(_find_units, readers) for unit in side})
    problem = "its values are too large to compare"
    if hashes:
        unit = finder.look_up_id(finder.cohort.query.unit, hashes[0])
        others = f" and {len(hashes) - 1:,} more" if len(hashes) > 1 else ""
        problem = f"the values of the unit {unit!r}{others} are too large to compare"
    coverage = SourceCoverage(problem=f"{problem}; run evidence correct or evidence forget")
    return MetricStats(ControlAndCandidate(*map(_only_counts, overall)), coverage=coverage)


def _only_counts(sample: MetricSample) -> MetricSample:
    parts = [*map(_only_counts, sample.parts)]
    return MetricSample(None, sample.units, sample.units_with_rows, sample.value_share, parts=parts)


def _find_units(group: UnitGroup, readers: Sequence[ReadValues]) -> dict[int, None]:
    """Return the hashes of the units with a value beyond the workers' limit."""
    is_beyond = np.zeros(len(group), np.bool_)
    for values in (read(group) for read in readers):
        for part in (values, *values.parts):
            is_beyond |= np.abs(part.total) > MAX_NUMBER
    return dict.fromkeys(group["unit"][is_beyond].tolist())
