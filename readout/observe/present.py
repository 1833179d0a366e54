"""Reads the part of a readout that changes within minutes: steps, rollbacks, the guard chain and the last hour."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from msgspec import structs

from contracts.durations import Instant
from contracts.releases.steps import Step
from contracts.releases.summaries import summarize_releases
from contracts.times import to_microseconds
from readout.observe.live.activity import read_activity
from readout.observe.live.model_health import read_model_health
from readout.observe.live.protection import protection_of, rollbacks_in_effect
from readout.observe.metadata import FlagMetadata
from readout.observe.release.gate_results import current_results
from readout.observe.release.plan import observe_plan
from readout.observe.traffic.early_traffic import find_early_traffic
from readout.observed import (
    ObservedRelease,
)
from signals.incidents import incidents_of
from signals.responses import RollbackReader, RollbackRecord
from signals.stories.story import Story
from signals.stories.traffic import read_traffic
from sinks.committing.contract_store import ContractStore, planned_flag
from sinks.health_reader import HealthReader
from sinks.pipeline_health import PipelineHealth
from sinks.responder_presence import read_presences
from sinks.retention_record import recorded_policy
from sinks.storage import Storage, open_storage
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.retention_needs import find_shortfalls
from unit_metrics.tasks.reader import SnapshotReader

_TESTING_STATES: Final = frozenset({"internal", "canary", "ab"})


def add_present(
    observed: ObservedRelease, reader: SnapshotReader, experiment: FlagExperiment, metadata: FlagMetadata
) -> ObservedRelease:
    """Return a comparison with the present of its flag. The reader may have only the latest records."""
    storage = open_storage(reader.whole.location)
    now = observed.refreshed_at or observed.as_of
    gates = current_results(storage, experiment.contract)
    early_traffic = [*find_early_traffic(reader, experiment)]
    health = HealthReader(storage).read(to_microseconds(now))
    problem = health.hold_of(observed.flag_key)
    observed = replace(observed, gates=gates, early_traffic=early_traffic, pipeline_problem=problem)

    if observed.is_superseded:
        releases = summarize_releases(ContractStore(storage).steps.read(observed.flag_key), None)
        by_key = {release.experiment_key: release for release in releases}
        return replace(observed, ended=by_key.get(experiment.contract.experiment_key))
    if observed.imported:
        return observed
    return _add_running_state(observed, reader, experiment, metadata, health)


def _add_running_state(
    observed: ObservedRelease,
    reader: SnapshotReader,
    experiment: FlagExperiment,
    metadata: FlagMetadata,
    pipeline: PipelineHealth,
) -> ObservedRelease:
    """Add what only a running experiment has: its release plan, the last hour, rollbacks and retention warnings."""
    storage = open_storage(reader.whole.location)
    contract = experiment.contract
    now = observed.refreshed_at or observed.as_of
    now_us = to_microseconds(now)
    presences = read_presences(storage)
    plan = None
    winner = None
    last_step = None
    file = contract
    if metadata.releases and (planned := planned_flag(storage, metadata.releases[-1])):
        winner = planned.winner
        last_step = planned.step_log.last_taken
        file = planned.file
        plan = observe_plan(reader, experiment, planned, metadata.signals, now, earlier=observed.plan)
        early_traffic = [*find_early_traffic(reader, experiment, planned.step_log.last_taken)]
        observed = replace(observed, early_traffic=early_traffic)

    manifests = reader.whole.snapshot.manifests
    shortfalls = find_shortfalls(recorded_policy(storage), [file], ContractStore(storage), manifests, now_us)

    activity = read_activity(storage, contract, now_us)
    rollback_records = RollbackReader(storage).read() if observed.signals else {}
    read_rollback = partial(_read_rollback, storage, metadata, rollback_records, now_us)
    rollbacks = rollbacks_in_effect(observed.signals, read_rollback, experiment.traffic, activity)
    stopped_at = _rollback_time(rollbacks, last_step)
    health = read_model_health(storage, contract, activity, metadata.reviews, now_us, planned=winner)
    has_control = all(stats.calls.is_running.control for stats in observed.candidates.values())
    is_testing = not contract.states or contract.state_at(now_us) in _TESTING_STATES
    is_unused = not activity.variations and not observed.candidates
    if (health or is_unused) and (winner or not is_testing):
        has_control = False
    traffic = experiment.traffic if is_testing and not stopped_at else None
    protection = protection_of(
        contract, presences, now, activity=activity, has_control=has_control, health=health, traffic=traffic
    )
    return replace(
        observed,
        plan=plan,
        retention_warnings=[*map(str, shortfalls)],
        right_now=structs.replace(activity, complete_through=pipeline.complete_through),
        before_rollback=read_activity(storage, contract, stopped_at) if stopped_at else None,
        model_health=health,
        rollbacks=rollbacks,
        protection=protection.under(pipeline.guard_of(observed.flag_key)),
    )


def _read_rollback(
    storage: Storage, metadata: FlagMetadata, records: Mapping[str, RollbackRecord], now: Instant, signal_id: str
) -> RollbackRecord | None:
    """Return a signal's rollback as the story of its incident has it."""
    if signal_id not in records:
        return None
    incidents = incidents_of(metadata.signals)
    [incident] = (incident for incident in incidents if any(signal.id == signal_id for signal in incident.signals))
    story = Story(incident, records, metadata.steps, read_traffic(storage, incident, now))
    return structs.replace(story.rollback or records[signal_id], signal_id=signal_id)


def _rollback_time(rollbacks: Sequence[RollbackRecord], last_step: Step | None) -> Instant | None:
    """Return when the responder or a plan's last step rolled the flag back; None if that is over."""
    if last_step and last_step.kind == "stop":
        return to_microseconds(last_step.since or last_step.approved_at)
    is_finished = last_step is not None and last_step.kind == "finish"
    return to_microseconds(rollbacks[0].changed_at) if rollbacks and not is_finished else None
