"""Reads the statistics of a readout from the lake."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from contracts.flags import Contract
from contracts.release_steps import Step
from contracts.release_summaries import summarize_releases
from contracts.times import to_microseconds
from readout.observe import timeline
from readout.observe.comparison import add_comparison, add_unit_counts, select_population
from readout.observe.early_traffic import find_early_traffic
from readout.observe.gate_results import current_results
from readout.observe.live.activity import ActivityReader
from readout.observe.live.model_health import read_model_health
from readout.observe.live.protection import protection_of, rollbacks_in_effect
from readout.observe.metadata import FlagMetadata
from readout.observe.release_plan import observe_plan
from readout.observe.saved import SavedCheckpoints
from readout.observe.signals import observe_signals
from readout.observed import (
    ObservedRelease,
    RecordLosses,
)
from signals.responses import RollbackReader, RollbackRecord
from sinks.committing.contract_store import ContractStore, planned_flag
from sinks.health_reader import HealthReader
from sinks.pipeline_health import FlagGuard
from sinks.responder_presence import read_presences
from sinks.retention_record import recorded_policy
from sinks.storage import open_storage
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.history.retention_needs import find_shortfalls
from unit_metrics.kernel.spans import ALL_TIME
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views import read_experiment

_TESTING_STATES: Final = frozenset({"internal", "canary", "ab"})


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
) -> ObservedRelease:
    """Read the statistics of a flag's current experiment, or of the named earlier experiment.

    `newer` is a flag file that no worker has read. Raises UnknownFlag, UnknownExperiment, and the errors of `connect`.
    """

    def read(reader: SnapshotReader, history: ExperimentHistory) -> ObservedRelease:
        return observe_snapshot(reader, history, now).release

    return read_experiment(
        lake, flag_key, read, experiment=experiment, newer=newer, open_engine=open_engine, progress=progress
    )


def observe_snapshot(
    reader: SnapshotReader, history: ExperimentHistory, now: datetime, *, with_ids: bool = False
) -> Observation:
    """Like `observe`, for a caller that reads more from the same snapshot. `comparison_rows` needs `with_ids`."""
    storage = open_storage(reader.whole.location)
    metadata = FlagMetadata.read(storage, history.contract.flag_key)
    observed, population = _observe_experiment(reader, history, metadata, now, with_ids=with_ids)

    gates = current_results(storage, history.contract)
    early_traffic = [*find_early_traffic(reader, history)]
    guard = HealthReader(storage).read(to_microseconds(now)).guard_of(observed.flag_key)
    observed = replace(observed, gates=gates, early_traffic=early_traffic, pipeline_problem=guard.problem)
    if observed.is_superseded:
        releases = summarize_releases(ContractStore(storage).steps.read(observed.flag_key), None)
        by_key = {release.experiment_key: release for release in releases}
        observed = replace(observed, ended=by_key.get(history.contract.experiment_key))
    elif not observed.imported:
        observed = _add_present_state(observed, reader, history, metadata, guard)
    return Observation(observed, population)


def observe_checkpoints(lake: str | Path, saved: SavedCheckpoints) -> ObservedRelease:
    """Recompute a readout that version 0.0.2 saved, from the facts and the flag file that it used."""

    def read(reader: SnapshotReader, history: ExperimentHistory) -> ObservedRelease:
        metadata = FlagMetadata.read(open_storage(str(lake)), saved.flag_key)
        with reader.reopen(None) as all_days:
            # Pretend that retention has deleted all events, so that the readout is computed from facts alone.
            all_days.metadata.execute("INSERT INTO retention VALUES (?, '9999-01-01', NULL)", [saved.flag_key])
            history = ExperimentHistory.read(all_days, history.calendar, history.contract, ALL_TIME)
            observed, _ = _observe_experiment(all_days, history.as_of(saved.contract_version), metadata, saved.as_of)
        losses = RecordLosses(saved.refused, unaccounted=saved.unaccounted)
        return replace(observed, epoch=saved.epoch, losses=losses, notes=(), deleted=(), lacks_deciding_data=False)

    return read_experiment(lake, saved.flag_key, read, checkpoints=saved.checkpoints)


def _observe_experiment(
    reader: SnapshotReader, history: ExperimentHistory, metadata: FlagMetadata, now: datetime, *, with_ids: bool = False
) -> Observation:
    """Read the statistics that a running and a past experiment both have."""
    contract = history.contract
    now_us = to_microseconds(now)
    observed = ObservedRelease(
        flag_key=contract.flag_key,
        epoch=history.epoch,
        as_of=now.astimezone(UTC),
        contract=contract.text,
        routes=dict(contract.variations),
        untested=[*history.untested_candidates()],
        phase=history.phase_at(now_us),
        signals=[*observe_signals(reader, history, metadata.signals, metadata.reviews, now_us)],
        is_superseded=history.span.until != ALL_TIME.until,
        experiments=[*timeline.list_experiments(history)],
        imported=metadata.imported,
    )
    if contract.control is None or not contract.all_metrics:
        return Observation(add_unit_counts(observed, reader, history), None)

    population = select_population(reader, history, observed.phase, contract.control, with_ids=with_ids)
    return Observation(add_comparison(observed, population, metadata), population)


def _add_present_state(
    observed: ObservedRelease,
    reader: SnapshotReader,
    history: ExperimentHistory,
    metadata: FlagMetadata,
    guard: FlagGuard,
) -> ObservedRelease:
    """Add what only a running experiment has: its release plan, the last hour, rollbacks and retention warnings."""
    storage = open_storage(reader.whole.location)
    contract = history.contract
    now = observed.as_of
    now_us = to_microseconds(now)
    presences = read_presences(storage)
    winner = None
    last_step = None
    file = contract
    if metadata.releases and (planned := planned_flag(storage, metadata.releases[-1])):
        winner = planned.winner
        last_step = planned.history.last_taken
        file = planned.file
        plan = observe_plan(reader, history, planned, metadata.signals, now)
        early_traffic = [*find_early_traffic(reader, history, planned.history.last_taken)]
        observed = replace(observed, plan=plan, early_traffic=early_traffic)

    manifests = reader.whole.snapshot.manifests
    shortfalls = find_shortfalls(recorded_policy(storage), [file], ContractStore(storage), manifests, now_us)

    rollback_records = RollbackReader(storage).read() if observed.signals else {}
    rollbacks = rollbacks_in_effect(observed.signals, rollback_records, history.traffic)
    stopped_at = _rollback_time(rollbacks, last_step)
    activity = ActivityReader(storage, contract).read(now_us)
    health = read_model_health(storage, contract, activity, metadata.reviews, now_us, planned=winner)
    has_control = all(stats.calls.is_running.control for stats in observed.candidates.values())
    is_testing = not contract.states or contract.state_at(now_us) in _TESTING_STATES
    if health and (winner or not is_testing):
        has_control = False
    traffic = history.traffic if is_testing and not stopped_at else None
    protection = protection_of(
        contract, presences, now, activity=activity, has_control=has_control, health=health, traffic=traffic
    )
    return replace(
        observed,
        retention_warnings=[*map(str, shortfalls)],
        right_now=activity,
        before_rollback=ActivityReader(storage, contract, until=stopped_at).read(stopped_at) if stopped_at else None,
        model_health=health,
        rollbacks=rollbacks,
        protection=protection.under(guard),
    )


def _rollback_time(rollbacks: Sequence[RollbackRecord], last_step: Step | None) -> int | None:
    """Return when the responder or a plan's last step rolled the flag back, in µs; None if that is over."""
    if last_step and last_step.kind == "stop":
        return to_microseconds(last_step.since or last_step.approved_at)
    is_finished = last_step is not None and last_step.kind == "finish"
    return to_microseconds(rollbacks[0].changed_at) if rollbacks and not is_finished else None
