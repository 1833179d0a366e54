"""Finds out whether a lake began after its test, when Kafka had already deleted the test's first exposures.

The offsets show that records were deleted, but not from when or of which flag. So this only adds a note.
"""

from typing import Final

from contracts.durations import Instant
from sinks.committing.lineage import read_creation_time
from sinks.committing.manifest import Manifest
from sinks.storage import open_storage
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan

_UNITS_BY_CHANCE: Final = 2
"""A complete partition also waits for its first unit, on average as long as one unit takes. This allows for two."""


def find_time_before_lake(population: ExperimentPopulation, entered: TimeSpan) -> TimeSpan | None:
    """Return the span from the start of the phase until all partitions have records; None if no units seem lost."""
    phase = population.experiment.spans_of_states([population.phase], min(population.candidates.values(), default=0))
    if not phase or phase[0].since == ALL_TIME.since:  # without states, a test begins with its first exposure
        return None
    start = phase[0].since

    lake = population.reader.whole
    manifests = lake.snapshot.manifests
    oldest_times = (_oldest_event_time(manifest) for manifest in manifests if _began_after_deletion(manifest))
    delays = [time - start for time in oldest_times if time > start]

    units = sum(map(len, population.units_by_variation().values()))
    expected_units = units / len(manifests) * sum(delays) / entered.length
    if expected_units <= MIN_EXPECTED_HITS + _UNITS_BY_CHANCE * len(delays):
        return None

    created_at = read_creation_time(open_storage(lake.location))
    # Only a lake that has waited for the traffic shows a late deploy. Nothing says how long the topics kept records
    # before the lake: their retention may have been raised for its first worker.
    if created_at is not None and created_at <= entered.since:
        return None
    return TimeSpan(start, start + max(delays))


def _began_after_deletion(manifest: Manifest) -> bool:
    """Return whether Kafka had deleted exposures before the partition was first read. Later losses are gaps."""
    first_logs = (log for log in manifest.logs() if log.generation == 1)
    return any(log.first_offset > 0 for log in first_logs if log.kind == "exposure")


def _oldest_event_time(manifest: Manifest) -> Instant:
    """Return the time of a partition's first fact of any flag, or of an earlier open event; 0 if that is unknown."""
    if manifest.first_windows is None:
        return 0
    open_times = (segment.min_event_time for segment in manifest.segments)
    return min([*manifest.first_windows.values(), *open_times], default=0)
