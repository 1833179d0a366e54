"""Evaluates the rules that compare with control, every five minutes of event time.

Segment rules, and rules on warehouse tables, are evaluated hourly.

The events of the last days are in memory, and are read again after a restart. The evidence from older units is
summarised in eight numbers per rule and candidate, which are stored in the lake. While the lake refuses them, they stay
in memory.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec

from contracts.durations import HOUR, MINUTE, Duration, Instant
from contracts.flag_files.changes import is_shared_change
from contracts.flags import Contract
from signals.evaluation.recent import RecentEvents
from signals.evaluation.unit_lookups import UnitLookups
from signals.failures import Failures, read_state
from signals.rule_progress import RuleProgress, kind_of_rule
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.comparison import WorseByDetector
from signals.rules.detector import SavedState, TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.signal import Signal, SignalScope
from signals.store import SignalStore
from signals.unit_values.observations import EventArrays
from signals.unit_values.warehouse import add_table_rows
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage
from sinks.storage.shared_reads import SharedReads, sharing_reads
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.corrections import RANK_OF_TIMES

_MAX_GAP: Final = 10 * MINUTE
"""If two evaluations are further apart in event time, another worker may have evaluated the rules in between."""

_LOOK_PATIENCE: Final = 5 * MINUTE
"""How long a due evaluation may take before it holds back its flag's progress. The first one reads days of events."""

_UNIT_LABEL: Final = re.compile(r"measured_in=(None|'[^']*')")
"""The part of a metric's `repr` that changes no value, and so restarts no test."""

_READ_EVENTS: Final = "read the events for comparisons with control"


class _Record(msgspec.Struct, frozen=True):
    """The stored state of one rule for one candidate."""

    routes: str
    """The routes of both variations. Units from before a change say nothing about the new routes."""
    question: str
    """The rule's metric and margin. If either changes, the test restarts from the events that are still in memory."""
    state: SavedState = msgspec.field(name="carried")
    version: str = ""
    """The version of the flag file; empty in records of 0.3.0 and earlier."""


class ComparisonEvaluator:
    """Compares each candidate with control, as a whole and in segments."""

    def __init__(self, storage: Storage, signals: SignalStore, lake: str = ".") -> None:
        """Relative paths of warehouse tables are resolved against `lake`."""
        self._storage = storage
        self._signals = signals
        self._lake = lake
        self._recent = RecentEvents(storage, is_clustered=True)
        self._lookups = UnitLookups(storage)
        self.loading: Mapping[str, Instant] = {}
        """By flag whose history is loading: how far the lake was read at the last step of loading."""
        self._read_until = 0
        self._contracts: Sequence[Contract] = ()
        self._versions: dict[str, Contract] = {}
        self._records: dict[SignalScope, _Record] = {}
        self._saved: dict[SignalScope, _Record | None] = {}
        """What the lake has, for each scope whose file was read; None if there is no file."""
        self._failures = Failures()
        self._last_looks: dict[ControlComparisonDetector[Any], Instant] = {}
        """When each rule was last evaluated; 0 before its first evaluation."""
        self._due_at: dict[tuple[str, str], Instant] = {}
        """By flag and rule: the event time of its next look. It outlasts changes of the flag file."""

    def evaluate(self, contracts: Sequence[Contract], until: Instant, history_rows: int = NEVER) -> Iterator[Signal]:
        """Read new events and evaluate the rules that are due; yield the signals that begin or end.

        All partitions are read up to `until`. Errors are logged, and `progress` reports them. With `history_rows`, as
        for `RecentEvents.read`, call it again while any flag is `loading`.
        """
        if until - self._read_until > _MAX_GAP:
            self._records.clear()
            self._saved.clear()
        self._read_until = until

        with self._failures.attempt(_READ_EVENTS):
            if {*contracts} != {*self._contracts}:
                self._set_contracts(contracts)
            last_looks = self._last_looks.items()
            due = [detector for detector, look in last_looks if look < _latest_due_look(detector, until)]
            if due or self.loading:
                yield from self._take_looks(due, until, history_rows)

    def progress(
        self, contracts: Sequence[Contract], until: Instant | None, responsible_since: Instant = 0
    ) -> Iterator[RuleProgress]:
        """Yield how far each rule is evaluated, if all partitions are read up to `until`. Any thread may call it.

        A window rule has nothing to evaluate before its next look. For example, after the look of 12:00 it counts as
        evaluated up to 12:05. Unless the next look fails, that look has five minutes to finish, so up to 12:10. A
        worker that has just taken over the rules, at `responsible_since`, also has five minutes.
        """
        last_looks = {(rule.contract.flag_key, rule.name): look for rule, look in self._last_looks.copy().items()}
        for detector in _comparisons_of(contracts):
            flag_key = detector.contract.flag_key
            problem = self._failures.problem(f"evaluate {detector.full_name}") or self._failures.problem(_READ_EVENTS)
            last_look = last_looks.get((flag_key, detector.name))
            group = kind_of_rule(detector.rule)
            if group == "segment" or until is None:
                yield RuleProgress(flag_key, group, last_look or None, problem)
                continue

            if last_look:
                due_at = self._due_at[flag_key, detector.name] = last_look + _look_interval(detector)
            else:
                due_at = self._due_at.setdefault((flag_key, detector.name), until)
            deadline = due_at if problem else max(due_at, responsible_since) + _LOOK_PATIENCE
            yield RuleProgress(flag_key, group, min(until, deadline), problem, self.loading.get(flag_key))

    def _set_contracts(self, contracts: Sequence[Contract]) -> None:
        detectors = _comparisons_of(contracts)
        with sharing_reads(SharedReads()):  # downloads only the new versions
            versions = stored_contracts(self._storage, ()) if detectors else []
        self._versions = {contract.version: contract for contract in versions}
        self._last_looks = {
            detector.without_other_tests(versions, detector.contract): self._last_looks.get(detector, 0)
            for detector in detectors
        }
        self._contracts = contracts

    def _take_looks(
        self, due: Sequence[ControlComparisonDetector[Any]], until: Instant, history_rows: int
    ) -> Iterator[Signal]:
        """Evaluate the due rules, most frequent first. A rule that fails does not stop the others."""
        manifests = newest_manifests(self._storage)
        events = self._recent.read(manifests, [*self._last_looks], until, history_rows)
        self._lookups.keep_only(events)
        self.loading = {detector.contract.flag_key: until for detector in self._recent.loading}
        loaded = [detector for detector in due if detector in events]
        for detector in sorted(loaded, key=lambda detector: (detector.reads_warehouse, detector.interval)):
            with self._failures.attempt(f"evaluate {detector.full_name}"):
                self._recent.raise_error(detector)
                observations = self._with_originals(detector, events[detector], manifests)
                yield from self._evaluate_rule(detector, observations, _latest_due_look(detector, until))

    def _with_originals(
        self, detector: ControlComparisonDetector[Any], observations: EventArrays, manifests: Sequence[Manifest]
    ) -> EventArrays:
        """Add the originals of corrections. The lowest version in days of outcomes is that of originals.

        Versions that are times, or a counter of all events, do not tell a correction from an original.
        """
        if observations.version.any():
            versions = observations.version[~observations.is_exposure]
            lowest = int(versions.min())
            if lowest < RANK_OF_TIMES and (lowest == 0 or (versions == lowest).sum() > 1):
                self._lookups.find_originals(detector, observations, manifests, above=lowest)
        return self._lookups.complete(detector, observations)

    def _evaluate_rule(
        self, detector: ControlComparisonDetector[Any], observations: EventArrays, look: int
    ) -> Iterator[Signal]:
        records = self._read_records(detector, look) if isinstance(detector, WorseByDetector) else {}
        latest_signals = self._signals.newest(detector.contract.flag_key, detector.name)
        states = {scope: record.state for scope, record in records.items()}
        time_range = TimeRange(look - detector.interval, look, one_in=self._recent.one_in(detector), states=states)
        if detector.reads_warehouse and len(observations):
            observations, known_until = add_table_rows(self._lake, detector.metric, observations, self._read_until)
            time_range = time_range._replace(known_until=known_until)

        settled: dict[SignalScope, SavedState] = {}
        yield from filter(
            self._signals.record, find_signal_changes(detector, observations, time_range, latest_signals, settled)
        )

        if self._last_looks[detector] // HOUR < look // HOUR:
            for scope, state in settled.items():
                self._save(scope, msgspec.structs.replace(records[scope], state=state))
        self._last_looks[detector] = look

    def _read_records(self, detector: WorseByDetector, look: int) -> dict[SignalScope, _Record]:
        """Return each candidate's saved state, resetting it if the routes, the metric or the margin have changed."""
        contract = detector.contract
        records = {}
        parts = [replace(part, role="other", margin=None) for part in detector.metric.parts]
        defaults = [(part.name, part.default) for part in parts if part.default is not None]  # not in a metric's repr
        weighted = [part.name for part in parts if part.shares_unit_weight]  # not in its repr either
        bills = [part.bills for part in parts if part.bills]  # nor is this
        subjects = [(part.name, part.about) for part in parts if part.about]  # nor this
        events = [(part.name, *part.further_events) for part in parts if part.further_events]  # nor these
        for candidate in detector.candidates:
            routes = [contract.variations[name] for name in (str(contract.control), candidate)]
            record = _Record(
                routes=json.dumps(
                    [(route.model_route, route.prompt_version, route.retrieval_profile) for route in routes]
                ),
                question=repr((*parts, detector.rule.worse_by, *defaults, *weighted, *bills, *subjects, *events)),
                state=SavedState(0),
                version=contract.version,
            )
            scope = detector.scope(candidate)
            if scope not in self._saved:
                with self._failures.attempt(f"read the earlier evidence of {detector.full_name}"):
                    self._load(scope)
            saved = self._records.get(scope, record)

            saved_contract = self._versions.get(saved.version)
            is_same_test = (
                is_shared_change(saved_contract, contract, candidate)
                if saved_contract
                else saved.routes == record.routes
            )
            if not is_same_test:
                state = SavedState(look)
            elif _UNIT_LABEL.sub("", saved.question) != _UNIT_LABEL.sub("", record.question):
                state = SavedState(saved.state.through)
            else:
                state = saved.state
            records[scope] = msgspec.structs.replace(record, state=state)
            self._save(scope, records[scope])
        return records

    def _load(self, scope: SignalScope) -> None:
        """Read a scope's file. Its state replaces any that began without it."""
        consequence = f"the rule {scope.rule} of {scope.flag_key} starts over"
        if record := read_state(self._storage, _state_path(scope), _Record, consequence):
            self._records[scope] = record
        self._saved[scope] = record

    def _save(self, scope: SignalScope, record: _Record) -> None:
        """Keep a state, and write it unless the lake has it. A file that could not be read is never overwritten."""
        self._records[scope] = record
        if scope in self._saved and self._saved[scope] != record:
            with self._failures.attempt(f"save the evidence of the rule {scope.rule} of {scope.flag_key}"):
                self._storage.replace(_state_path(scope), msgspec.json.encode(record))
                self._saved[scope] = record


def _comparisons_of(contracts: Sequence[Contract]) -> list[ControlComparisonDetector[Any]]:
    detectors = [detector for contract in contracts for detector in detectors_of(contract)]
    return [detector for detector in detectors if isinstance(detector, ControlComparisonDetector)]


def _state_path(scope: SignalScope) -> str:
    return f"{Folder.COMPARISONS}/{log_id(json.dumps(scope))}.json"


def _latest_due_look(detector: ControlComparisonDetector[Any], until: Instant) -> Instant:
    """Return when a rule's latest evaluation was due."""
    return until // _look_interval(detector) * _look_interval(detector)


def _look_interval(detector: ControlComparisonDetector[Any]) -> Duration:
    """Return the time between two evaluations. Warehouse tables are read in full, so their rules run hourly."""
    return HOUR if detector.reads_warehouse else detector.interval
