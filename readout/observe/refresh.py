"""Brings the present of an earlier comparison up to date. It reads the records since, and not the whole test."""

from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, Self

import pyarrow as pa

from contracts.durations import HOUR, Instant
from contracts.metrics.intervals import ControlAndCandidate
from contracts.times import to_microseconds
from readout.observe.metadata import FlagMetadata
from readout.observe.present import add_present
from readout.observe.release.signals import observe_answers, observe_signals
from readout.observe.release.timeline import with_present_steps
from readout.observed import CandidateStats, ObservedRelease
from sinks.snapshot import list_snapshot
from sinks.storage import location_of, open_storage
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.selection import open_present
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.reader import LakePart

_OVERLAP: Final = HOUR
"""Traffic is counted again from this long before a comparison's last call, since requests are published as they end."""


@dataclass(frozen=True, slots=True)
class ObservedComparison:
    """The statistics of a readout, with the part of its experiment that the present builds on."""

    release: ObservedRelease
    traffic: bytes
    """`TrafficCounts.rows`, as an Arrow stream."""
    covered: TimeSpan
    last_call: Instant

    @classmethod
    def of(cls, release: ObservedRelease, experiment: FlagExperiment) -> Self:
        rows = experiment.traffic.rows
        buffer = pa.BufferOutputStream()
        with pa.ipc.new_stream(buffer, rows.schema) as stream:
            stream.write_table(rows)
        return cls(
            release, buffer.getvalue().to_pybytes(), experiment.covered, int(experiment.traffic.last.max(initial=0))
        )


def refresh_present(lake: str, comparison: ObservedComparison, now: datetime) -> ObservedRelease:
    """Return the statistics of a comparison, with the signals, steps, rollbacks and traffic of now."""
    storage = open_storage(lake)
    earlier = comparison.release
    traffic = pa.ipc.open_stream(comparison.traffic).read_all()
    since = min(comparison.last_call, to_microseconds(earlier.as_of)) - _OVERLAP

    def attempt() -> ObservedRelease:
        flag = LakePart(location_of(lake), list_snapshot(storage, earlier.flag_key))
        with open_present(flag, traffic, comparison.covered, since) as (reader, experiment):
            metadata = FlagMetadata.read(storage, earlier.flag_key)
            observed = replace(
                earlier,
                refreshed_at=now.astimezone(UTC),
                is_outdated=earlier.is_outdated or experiment.contract.text != earlier.contract,
                signals=[*observe_signals(reader, experiment, metadata, to_microseconds(now))],
                acknowledged=observe_answers(experiment, metadata),
                timeline=with_present_steps(earlier.timeline, experiment, metadata.steps),
                candidates={name: _with_present_traffic(earlier, name, experiment) for name in earlier.candidates},
            )
            return add_present(observed, reader, experiment, metadata)

    return retry_on_compaction(attempt)


def _with_present_traffic(earlier: ObservedRelease, candidate: str, experiment: FlagExperiment) -> CandidateStats:
    """Return a candidate's statistics, with whether it and control get traffic now."""
    stats = earlier.candidates[candidate]
    names = (str(experiment.contract.control), candidate)
    is_running = ControlAndCandidate(*(experiment.is_running(name, earlier.phase, stats.calls.burst) for name in names))
    return replace(stats, calls=replace(stats.calls, is_running=is_running))
