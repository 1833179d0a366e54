"""Reads the statistics of a readout from the lake. `unit_metrics.population` selects the units."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from itertools import product
from pathlib import Path

import duckdb
import numpy as np

from contracts.flag_files import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    RollbackRule,
    SegmentRule,
    TelemetryRule,
)
from contracts.flags import Contract, Metric
from contracts.times import to_datetime, to_microseconds
from readout.decide.assessment import assess
from readout.format import join_names, round_significant, to_second
from readout.observe import records, timeline
from readout.observe.analyst_query import analyst_query
from readout.observe.candidates import CandidateReader, entry_span, units_per_day
from readout.observe.early_traffic import find_early_traffic
from readout.observe.exclusions import describe_exclusions
from readout.observe.gate_results import current_results
from readout.observe.live.activity import ActivityReader
from readout.observe.live.protection import protection_of, rollbacks_in_effect, running_responders
from readout.observe.live.values import has_share_values, read_provisional_metrics
from readout.observe.preregistration import find_chosen_later, find_planned_end
from readout.observe.relay import with_relay_losses
from readout.observe.release_plan import observe_plan
from readout.observe.saved import SavedCheckpoints
from readout.observe.segments import choose_attributes, choose_segment_names
from readout.observed import (
    FAILURE_RATE,
    FALLBACK_RATE,
    INCIDENTS,
    ObservedRelease,
    ObservedSignal,
    RecordLosses,
    metrics_by_role,
)
from readout.result import TraceRow
from readout.thresholds import MIN_UNITS_FOR_ABSENCE
from signals.responses import RollbackReader, read_presences
from signals.signal import Signal
from signals.store import IssueReview, SignalStore
from sinks.committing.contract_store import ContractRelease, planned_flag, releases_of
from sinks.imports import ImportFindings, import_findings
from sinks.relay_losses import RelayLosses, read_relay_losses
from sinks.snapshot import longest_window_of
from sinks.storage import location_of, open_storage
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.population.progress import Progress, no_progress
from unit_metrics.population.traces import worst_traces
from unit_metrics.population.traffic import ALL_TIME, TimeSpan
from unit_metrics.query.session import configure_for_entries
from unit_metrics.views import read_with_retries
from unit_metrics.warehouse.views import add_tables


@dataclass(frozen=True, slots=True)
class LakeMetadata:
    """The lake's data that a readout needs besides the tables."""

    signals: Sequence[Signal] = ()
    """Oldest first."""
    reviews: Mapping[str, IssueReview] = field(default_factory=dict)
    releases: Sequence[ContractRelease] = ()
    imported: ImportFindings | None = None
    relay: RelayLosses | None = None


def observe(  # noqa: PLR0913 - options
    lake: str | Path,
    flag_key: str,
    now: datetime,
    *,
    experiment: str | None = None,
    newer: Contract | None = None,
    progress: Progress = no_progress,
) -> ObservedRelease:
    """Read the statistics of a flag's current experiment, or of the named earlier experiment.

    `newer` is a flag file that no worker has read. Raises UnknownFlag, UnknownExperiment, and the errors of `connect`.
    """
    read = partial(
        observe_on, lake=lake, flag_key=flag_key, now=now, experiment=experiment, newer=newer, progress=progress
    )
    window = longest_window_of(newer) if newer else 0
    with read_with_retries(lake, read, flag=flag_key, flag_views=False, longest_window=window) as observed:
        return observed


def observe_on(  # noqa: PLR0913 - the options of `observe`
    connection: duckdb.DuckDBPyConnection,
    lake: str | Path,
    flag_key: str,
    now: datetime,
    *,
    experiment: str | None = None,
    newer: Contract | None = None,
    progress: Progress = no_progress,
) -> ObservedRelease:
    """Like `observe`, on a connection to the lake that the caller also uses, so that both see the same snapshot."""
    configure_for_entries(connection)
    if newer:
        tables = [metric for metric in newer.all_metrics if isinstance(metric, Metric) and metric.table]
        add_tables(connection, location_of(lake), tables)
    progress("Reading traffic", None)
    history = ExperimentHistory.read(connection, flag_key, experiment, newer)
    context = _read_context(lake, flag_key)
    observed = _observe(connection, history, context, now, progress)
    storage = open_storage(str(lake))
    gates = current_results(storage, history.contract)
    observed = replace(observed, gates=gates, early_traffic=[*find_early_traffic(history)])
    if observed.imported or observed.is_superseded:
        return observed

    rollbacks = RollbackReader(storage).read() if observed.signals else {}
    has_control = all(candidate_stats.calls.is_running.control for candidate_stats in observed.candidates.values())
    presences = [*read_presences(storage)]
    if context.releases and (planned := planned_flag(storage, context.releases[-1])):
        responders = running_responders(presences, now)
        observed = replace(observed, plan=observe_plan(connection, history, planned, context.signals, responders))
    return replace(
        observed,
        right_now=ActivityReader(storage, history.contract).read(to_microseconds(now)),
        rollbacks=rollbacks_in_effect(observed.signals, rollbacks, history.traffic),
        protection=protection_of(history.contract, presences, now, has_control=has_control),
    )


def observe_checkpoints(lake: str | Path, saved: SavedCheckpoints) -> ObservedRelease:
    """Recompute a readout that version 0.0.2 saved, from the facts and the flag file that it used."""

    def read(connection: duckdb.DuckDBPyConnection) -> ObservedRelease:
        configure_for_entries(connection)
        # Pretend that retention has deleted all events, so that the readout is computed from facts alone.
        connection.execute("INSERT INTO retention VALUES (?, '9999-01-01', NULL)", [saved.flag_key])
        history = ExperimentHistory.read(connection, saved.flag_key).as_of(saved.contract_version)
        observed = _observe(connection, history, _read_context(lake, saved.flag_key), saved.as_of)
        losses = RecordLosses(saved.refused, unaccounted=saved.unaccounted)
        return replace(observed, epoch=saved.epoch, losses=losses, notes=(), deleted=())

    with read_with_retries(lake, read, saved.checkpoints, flag=saved.flag_key, flag_views=False) as observed:
        return observed


def _read_context(lake: str | Path, flag_key: str) -> LakeMetadata:
    storage = open_storage(str(lake))
    store = SignalStore(storage)
    return LakeMetadata(
        store.all(flag_key),
        store.reviews(flag_key),
        releases_of(storage, flag_key),
        import_findings(storage, flag_key),
        read_relay_losses(storage),
    )


def _observe(
    connection: duckdb.DuckDBPyConnection,
    history: ExperimentHistory,
    context: LakeMetadata,
    now: datetime,
    progress: Progress = no_progress,
) -> ObservedRelease:
    contract = history.contract
    now_us = to_microseconds(now)
    observed = ObservedRelease(
        flag_key=contract.flag_key,
        epoch=history.epoch,
        as_of=now.astimezone(UTC),
        contract=contract.text,
        routes=dict(contract.variations),
        phase=history.phase_at(now_us),
        signals=[*_signals(history, context, now_us)],
        is_superseded=history.span.until != ALL_TIME.until,
        experiments=[*timeline.list_experiments(history)],
        imported=context.imported,
    )
    if contract.control is None or not contract.all_metrics:
        return replace(observed, units=_count_units(connection, history))

    attributes, ids = choose_attributes(connection, contract)
    segments = choose_segment_names(connection, history, attributes)
    population = ExperimentPopulation(
        connection, history, observed.phase, contract.control, attributes, ids, segments, progress=progress
    )
    groups = population.groups()
    progress("Comparing variations", None)
    entered = entry_span([*groups.values()])
    losses, gaps = records.read_losses(population, entered)
    if context.relay and entered:
        losses = with_relay_losses(losses, context.relay, population, entered)
    observed = replace(
        observed,
        units={name: len(group) for name, group in groups.items()},
        losses=losses,
        timeline=timeline.read_timeline(population, now_us),
        provisional=() if context.imported else read_provisional_metrics(population),
    )
    if entered is None:
        return replace(observed, notes=[*records.explain_uncounted_records(population)])

    planned_end = find_planned_end(history, context.releases, entered.since) if observed.phase == "ab" else None
    if context.imported and context.imported.single_look:
        planned_end = entered.until
    final_at = planned_end if planned_end and planned_end <= now_us else None
    # Calls may continue after the last new unit has entered, for example with a fixed set of accounts.
    last_call = min(int(history.traffic.last.max()) + 1, history.spans_of_states([observed.phase])[-1].until)
    enrolment = TimeSpan(entered.since, max(entered.until, last_call))

    per_day = {name: units_per_day(group, enrolment) for name, group in groups.items()}
    candidates = {name: CandidateReader(population, name, final_at).read() for name in population.candidates}
    marks = {
        mark: {name: int(np.count_nonzero(group[mark])) for name, group in groups.items()}
        for mark in ("answered", *INCIDENTS.values())
    }
    observed = replace(
        observed,
        per_day=per_day,
        first_entry=to_datetime(entered.since),
        last_entry=to_datetime(entered.until - 1),
        candidates=candidates,
        marks=marks,
        share_metrics=[metric.name for metric in contract.all_metrics if has_share_values(population, metric)],
        chosen_later=find_chosen_later(history, entered.since),
        planned_end=to_datetime(planned_end) if planned_end else None,
        sql=analyst_query(history, final_at),
        notes=[
            *timeline.describe_restarts(population),
            *timeline.describe_outages(history, entered),
            *describe_exclusions(connection, history),
            *gaps,
            *_absent_attributes(population, groups),
            *records.describe_stand_ins(population, entered),
        ],
        deleted=[*records.describe_deleted(population, entered.since)],
    )
    return replace(observed, traces=[*dict.fromkeys(_traces(population, observed))])


def _traces(population: ExperimentPopulation, observed: ObservedRelease) -> Iterator[TraceRow]:
    """Yield traces only for the metrics that are worse, because each metric takes another pass over the lake."""
    contract = population.history.contract
    for metric, assessment in product(metrics_by_role(contract), assess(contract, observed, population.control)):
        if assessment.verdict(metric) == "worse":
            for trace in worst_traces(population, assessment.names.candidate, metric):
                value = round_significant(trace.value) if isinstance(metric, Metric) else None
                yield TraceRow(metric.name, trace.variation, trace.id, value)


def _count_units(connection: duckdb.DuckDBPyConnection, history: ExperimentHistory) -> dict[str, int]:
    """Count the units of each variation, for a flag file that defines no comparison."""
    contract = history.contract
    first = contract.control or next(iter(contract.variations))
    entries = ExperimentPopulation(connection, history, "ab", first).entries(0)
    counts = {name: len(entries.group(name, PHASE_SCOPE)) for name in dict.fromkeys([first, *contract.variations])}
    return {name: count for name, count in counts.items() if count or name == contract.control}


def _absent_attributes(population: ExperimentPopulation, groups: Mapping[str, UnitGroup]) -> Iterator[str]:
    if sum(map(len, groups.values())) < MIN_UNITS_FOR_ABSENCE:
        return

    def is_present(attribute: str) -> bool:
        return any(group.attribute(attribute).where(lambda value: value is not None).any() for group in groups.values())

    absent = [name for name in population.attributes if not is_present(name)]
    if absent:
        names = join_names(absent)
        yield f"No first exposure has the attribute {names}, so its segments are unchecked. Is it misspelt?"


def _signals(history: ExperimentHistory, context: LakeMetadata, now: int) -> Iterator[ObservedSignal]:
    """Yield the flag's signals as they were at a time, the newest first."""
    for signal in reversed(context.signals):
        if signal.time > min(now, history.span.until):
            continue
        holds = signal.is_open(now)
        if review := context.reviews.get(signal.id):
            is_of_present_route = signal.variation is None or signal.time >= history.route_since(signal.variation)
            holds = review.acknowledgement is None and is_of_present_route
        if holds or signal.time >= history.span.since:
            yield ObservedSignal(
                id=signal.id,
                time=to_second(to_datetime(signal.time)),
                variation=signal.variation,
                severity=signal.severity,
                summary=signal.summary,
                ended=None if signal.is_open(now) else to_second(to_datetime(signal.ended or 0)),
                is_severe_issue=signal.kind == "severe_issue",
                holds=holds,
                rule=signal.rule,
                subject=_subject(history.contract.rollback_rules.get(signal.rule)),
            )


def _subject(rule: RollbackRule | None) -> str | None:
    """Return the name of the metric or rate that a rule watches."""
    match rule:
        case FallbackRule():
            return FALLBACK_RATE
        case FailureRule():
            return FAILURE_RATE
        case ComparisonRule() | MetricRule() | SegmentRule():
            return rule.metric
        case GrossHarmRule() | GuardrailRule() | TelemetryRule() | None:
            return None
