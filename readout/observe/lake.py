"""Reads the statistics of a readout from the lake."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from contracts.flags import Contract
from contracts.times import to_microseconds
from readout.observe.comparison import add_comparison, add_unit_counts, select_population
from readout.observe.metadata import FlagMetadata
from readout.observe.metrics.findings import find_high_passes, find_late_severities
from readout.observe.present import add_present
from readout.observe.refresh import ObservedComparison
from readout.observe.release import timeline
from readout.observe.release.signals import observe_answers, observe_signals
from readout.observe.saved import SavedCheckpoints
from readout.observed import (
    ObservedRelease,
    RecordLosses,
)
from sinks.storage import open_storage
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.spans import ALL_TIME
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views import read_experiment


class Observation(NamedTuple):
    """The statistics of a readout, and the units behind them."""

    release: ObservedRelease
    population: ExperimentPopulation | None
    """None if the flag file defines no comparison. It can be used until its reader is closed."""


def observe(  # noqa: PLR0913 - options
    lake: str | Path,
    flag_key: str,
    now: datetime,
    *,
    experiment: str | None = None,
    newer: Contract | None = None,
    open_engine: OpenEngine = LocalEngine,
    progress: Progress = no_progress,
    is_repeated: bool = False,
) -> ObservedRelease:
    """Read the statistics of a flag's current experiment, or of the named earlier experiment.

    `newer` is a flag file that no worker has read. A readout that `is_repeated` uses the store of this process, if it
    has one. Raises UnknownFlag, UnknownExperiment, and the errors of `connect`.
    """

    def read(reader: SnapshotReader, opened: FlagExperiment) -> ObservedRelease:
        return observe_snapshot(reader, opened, now).release

    return read_experiment(
        lake,
        flag_key,
        read,
        experiment=experiment,
        newer=newer,
        open_engine=open_engine,
        progress=progress,
        is_repeated=is_repeated,
    )


def observe_snapshot(
    reader: SnapshotReader, experiment: FlagExperiment, now: datetime, *, with_ids: bool = False
) -> Observation:
    """Like `observe`, for a caller that reads more from the same snapshot. `comparison_rows` needs `with_ids`."""
    storage = open_storage(reader.whole.location)
    metadata = FlagMetadata.read(storage, experiment.contract.flag_key)
    observed, population = _observe_experiment(reader, experiment, metadata, now, with_ids=with_ids)
    return Observation(add_present(observed, reader, experiment, metadata), population)


def observe_comparison(lake: str, flag_key: str, now: datetime, open_engine: OpenEngine) -> ObservedComparison:
    """Like `observe`, with all that `refresh_present` needs later."""

    def read(reader: SnapshotReader, experiment: FlagExperiment) -> ObservedComparison:
        return ObservedComparison.of(observe_snapshot(reader, experiment, now).release, experiment)

    return read_experiment(lake, flag_key, read, open_engine=open_engine, is_repeated=True)


def observe_checkpoints(lake: str | Path, saved: SavedCheckpoints) -> ObservedRelease:
    """Recompute a readout that version 0.0.2 saved, from the facts and the flag file that it used."""

    def read(reader: SnapshotReader, experiment: FlagExperiment) -> ObservedRelease:
        metadata = FlagMetadata.read(open_storage(str(lake)), saved.flag_key)
        with reader.reopen(None) as all_days:
            # Pretend that retention has deleted all events, so that the readout is computed from facts alone.
            all_days.metadata.execute("INSERT INTO retention VALUES (?, '9999-01-01', NULL)", [saved.flag_key])
            experiment = FlagExperiment.read(all_days, experiment.calendar, experiment.contract, ALL_TIME)
            observed, _ = _observe_experiment(all_days, experiment.as_of(saved.contract_version), metadata, saved.as_of)
        losses = RecordLosses(saved.refused, unaccounted=saved.unaccounted)
        return replace(observed, epoch=saved.epoch, losses=losses, notes=(), deleted=(), lacks_deciding_data=False)

    return read_experiment(lake, saved.flag_key, read, checkpoints=saved.checkpoints)


def _observe_experiment(
    reader: SnapshotReader, experiment: FlagExperiment, metadata: FlagMetadata, now: datetime, *, with_ids: bool = False
) -> Observation:
    """Read the statistics that a running and a past experiment both have."""
    contract = experiment.contract
    now_us = to_microseconds(now)
    observed = ObservedRelease(
        flag_key=contract.flag_key,
        epoch=experiment.epoch,
        as_of=now.astimezone(UTC),
        contract=contract.text,
        file=metadata.releases[-1].file if metadata.releases else None,
        routes=dict(contract.variations),
        untested=[*experiment.untested_candidates()],
        phase=experiment.phase_at(now_us),
        signals=[*observe_signals(reader, experiment, metadata, now_us)],
        acknowledged=observe_answers(experiment, metadata),
        late_severities=find_late_severities(experiment),
        high_passes=find_high_passes(experiment),
        is_superseded=experiment.span.until != ALL_TIME.until,
        experiments=[*timeline.list_experiments(experiment, reader.flag.snapshot)],
        imported=metadata.imported,
    )
    if contract.control is None or not contract.all_metrics:
        return Observation(add_unit_counts(observed, reader, experiment), None)

    population = select_population(reader, experiment, observed.phase, contract.control, with_ids=with_ids)
    return Observation(add_comparison(observed, population, metadata), population)
