"""Reads the past events of a flag, and stores what its rules observe in them."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.flags import Contract
from contracts.wire.columns import KINDS
from signals.backtest.store import ObservationStore
from signals.evaluation.unit_lookups import find_other_requests
from signals.route_baselines import RouteBaselines
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.detector import Detector, OutageDetector, columns_of_all
from signals.rules.excluded_customers import watchers_of_exclusions
from signals.rules.metric_threshold import MetricThresholdDetector
from signals.rules.severe_issue import SevereIssueDetector
from signals.signal import Signal
from signals.statistics.closures import Closures
from signals.statistics.windows import STEP
from signals.store import SignalStore
from signals.unit_values.findings import attribute_findings
from signals.unit_values.observations import concatenate
from signals.unit_values.warehouse import add_table_rows
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.formats.arrays import to_microseconds
from sinks.snapshot import list_snapshot, take_snapshot
from sinks.storage import Storage, location_of, open_storage
from sinks.time_selection import TimeSelection
from unit_metrics.experiments.stored_fields import find_stored_since, has_added_fields
from unit_metrics.kernel.arrays import hash_texts
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.connection import translated_errors
from unit_metrics.lake.record_selection import RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.engine import LocalEngine
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import LakePart, SnapshotReader


@dataclass(frozen=True, slots=True)
class BacktestEvents:
    """The events of a flag in a span of time."""

    since: Instant
    """When the first event happened."""
    until: Instant
    """When the backtest ends: at the last event or at the workers' last evaluation of rules, whichever is later."""
    event_count: int
    observations: ObservationStore
    known_until: Mapping[str, Instant] = field(default_factory=dict)
    """For each rule that reads warehouse tables, the time up to which the tables are complete."""
    baselines: RouteBaselines = field(default_factory=dict)
    closures: Mapping[str, Closures] = field(default_factory=dict)
    """By rule. See `with_usual_past` for both."""
    data_warnings: Sequence[Signal] = ()


def latest_contract(lake: str | Path, flag_key: str) -> Contract:
    """Return the newest contract of a flag in the lake. Raises UnknownFlag, and LakeError if there is no lake."""
    storage = open_storage(str(lake))
    read_lake_id(storage)
    return take_snapshot(storage, flag_key).contracts[-1]


def read_history(  # noqa: PLR0913 - what to read, and where to report
    lake: str | Path,
    detectors: Sequence[Detector[Any]],
    version: str,
    since: Instant,
    until: Instant,
    *,
    progress: Progress = no_progress,
) -> BacktestEvents:
    """Read the events that the rules of a flag need from `since` to `until`.

    `version` is the version of the flag's latest contract in the lake.
    """
    flag_key = detectors[0].contract.flag_key
    location = location_of(lake)
    storage = open_storage(location)
    versions = {contract.version: contract for contract in stored_contracts(storage, (), flag_key)}
    current = versions.get(version, detectors[0].contract)
    detectors = [
        detector.without_other_tests(versions.values(), current)
        if isinstance(detector, ControlComparisonDetector)
        else detector
        for detector in detectors
    ]
    detectors = [*detectors, *(watcher for detector in detectors for watcher in watchers_of_exclusions(detector))]

    def read() -> BacktestEvents:
        files = LakePart(location, list_snapshot(storage, flag_key)).select(TimeSelection([(since, until)]))
        with translated_errors(location), closing(files.open()) as records:
            return _observe(records, detectors, TimeSpan(since, until), _find_starts(files, detectors), progress)

    events = retry_on_compaction(read)
    for detector in detectors:
        if isinstance(detector, SevereIssueDetector):
            _store_other_requests(storage, detector, events.observations, events.until)
    known_until = {
        detector.name: _store_table_rows(str(lake), detector, events.observations, until)
        for detector in detectors
        if isinstance(detector, ControlComparisonDetector) and detector.reads_warehouse
    }
    # Include the time after the last event, so that a rule on missing telemetry can fire in it.
    evaluated = SignalStore(storage).evaluated_through() or 0
    return replace(events, until=max(events.until, min(evaluated, until)), known_until=known_until)


def _find_starts(files: LakePart, detectors: Sequence[Detector[Any]]) -> dict[str, Instant]:
    """Return by rule since when the lake has all fields of its metric. Earlier events would seem to lack them."""
    rules = [rule for rule in detectors if isinstance(rule, MetricThresholdDetector | ControlComparisonDetector)]
    metrics = {part.name: part for rule in rules for part in rule.metric.parts}
    if not has_added_fields(metrics.values(), files.snapshot.contracts):
        return {}

    with SnapshotReader.open(files, LocalEngine) as reader:
        stored_since = find_stored_since(reader, files.snapshot.contracts, metrics)
    return {rule.key: max(stored_since.get(part.name, 0) for part in rule.metric.parts) for rule in rules}


def _observe(
    records: LakeRecords,
    detectors: Sequence[Detector[Any]],
    span: TimeSpan,
    starts: Mapping[str, Instant],
    progress: Progress,
) -> BacktestEvents:
    store = ObservationStore({detector.key: detector.observe_nothing() for detector in detectors})
    groups = defaultdict[object, list[Detector[Any]]](list)  # rules on requests observe all events alike
    for detector in detectors:
        groups[detector.outcomes_key if isinstance(detector, OutageDetector) else detector].append(detector)

    first = span.until
    last = span.since
    count = 0
    for events in _read_flag_events(records, detectors, span):
        times = to_microseconds(events["event_time"])
        first = min(first, int(times.min()))
        last = max(last, int(times.max()))
        count += len(events)
        for group in groups.values():
            observed = group[0].observe(events)
            is_known = observed.time >= starts.get(group[0].key, 0)
            store.add([detector.key for detector in group], observed.at(is_known))
        progress("Reading events", count / records.snapshot.rows)

    readers = [detector for detector in detectors if detector.reads_unit_events]
    if readers and records.has_files("unit_events"):
        for events in _within(span, records.query("SELECT * EXCLUDE (record_time) FROM unit_events")):
            for detector in readers:
                store.add([detector.key], detector.observe(events))
    return BacktestEvents(first, last + STEP, count, store)


def _read_flag_events(records: LakeRecords, detectors: Sequence[Detector[Any]], span: TimeSpan) -> Iterator[pa.Table]:
    """Yield the events of the rules' flag. They have no record time, since all have arrived by now."""
    selection = RecordSelection(detectors[0].contract.flag_key, KINDS, columns_of_all(detectors) - {"record_time"})
    for events in _within(span, (batch for _, batch in records.read(selection))):
        hashed = events.append_column("unit_hash", pa.array(hash_texts(events["unit_id"])))
        yield hashed.append_column("record_time", pa.nulls(len(events), events["event_time"].type))


def _within(span: TimeSpan, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.Table]:
    for batch in batches:
        times = to_microseconds(batch["event_time"])
        is_within = (times >= span.since) & (times < span.until)
        if is_within.any():
            yield pa.table(filter_batch(batch, is_within))


def _store_other_requests(
    storage: Storage, detector: SevereIssueDetector, store: ObservationStore, until: Instant
) -> None:
    """Add which findings name a request outside of the flag."""
    findings = concatenate([piece.flagless_findings for piece in store.read(detector.key)])
    if len(findings):
        exposures = [piece.at(np.isin(piece.unit, findings.subject)) for piece in store.read(detector.key)]
        attributed = attribute_findings(detector.contract, findings, concatenate(exposures))
        store.add([detector.key], find_other_requests(storage, newest_manifests(storage), detector, attributed, until))


def _store_table_rows(
    lake: str, detector: ControlComparisonDetector[Any], store: ObservationStore, now: Instant
) -> Instant:
    """Add the warehouse's rows of the exposed units; return the time up to which its tables are complete."""
    parts = []
    for events in store.read(detector.key):
        exposures = events.by_unit(events.is_exposure)
        _, firsts = np.unique(exposures.unit ^ exposures.key, return_index=True)  # of each unit and trace
        parts.append(exposures.at(firsts))

    events, known_until = add_table_rows(lake, detector.metric, concatenate(parts), now)
    store.add([detector.key], events.at(~events.is_exposure))
    return known_until
