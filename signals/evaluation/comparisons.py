"""Evaluates the rules that compare with control, every five minutes of event time.

Segment rules, and rules on warehouse tables, are evaluated hourly.

The events of the last days are in memory, and are read again after a restart. The evidence from older units is
summarised in eight numbers per rule and candidate, which are stored in the lake.
"""

import hashlib
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec

from contracts.changes import is_shared_change
from contracts.durations import HOUR, MINUTE
from contracts.errors import EvidenceError, UnreadableTable
from contracts.flags import Contract
from signals.evaluation.recent import RecentEvents
from signals.rule_progress import RuleGroup, kind_of_rule, read_progress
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
from sinks.folders import Folder
from sinks.storage import Storage
from sinks.storage.shared_reads import SharedReads, sharing_reads

log = logging.getLogger(__name__)


_MAX_GAP: Final = 10 * MINUTE
"""If two evaluations are further apart in event time, another worker may have evaluated the rules in between."""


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
        self._recent = RecentEvents(storage)
        self._read_until = 0
        self._contracts: Sequence[Contract] = ()
        self._versions: dict[str, Contract] = {}
        self._records: dict[SignalScope, _Record] = {}
        self._last_looks: dict[ControlComparisonDetector[Any], int] = {}
        """When each rule was last evaluated, in µs; 0 before its first evaluation."""
        self.evaluated: Mapping[tuple[str, RuleGroup], int] = {
            (progress.flag, progress.rules): progress.evaluated_through
            for progress in read_progress(storage)
            if progress.rules == "segment" and progress.evaluated_through is not None
        }
        """The event time in µs up to which rules were evaluated, by flag and kind of rule. Never changed in place."""

    def evaluate(self, contracts: Sequence[Contract], until: int) -> Iterator[Signal]:
        """Read new events and evaluate the rules that are due; yield the signals that begin or end.

        All partitions are read up to `until`, in µs. Raises StorageUnavailable or FileNotFoundError; retry later.
        """
        if until - self._read_until > _MAX_GAP:
            self._records.clear()
        self._read_until = until
        if contracts != self._contracts:
            self._set_contracts(contracts)

        try:
            if due := [
                detector
                for detector, last_look in self._last_looks.items()
                if last_look < _latest_due_look(detector, until)
            ]:
                yield from self._take_looks(due, until)
        finally:
            self._note_progress(until)

    def _set_contracts(self, contracts: Sequence[Contract]) -> None:
        detectors = [
            detector
            for contract in contracts
            for detector in detectors_of(contract)
            if isinstance(detector, ControlComparisonDetector)
        ]
        with sharing_reads(SharedReads()):  # downloads only the new versions
            versions = stored_contracts(self._storage, ()) if detectors else []
        self._versions = {contract.version: contract for contract in versions}
        self._last_looks = {
            detector.without_other_tests(versions, detector.contract): self._last_looks.get(detector, 0)
            for detector in detectors
        }
        self._contracts = contracts

    def _take_looks(self, due: Sequence[ControlComparisonDetector[Any]], until: int) -> Iterator[Signal]:
        """Evaluate the due rules, most frequent first. A rule that fails does not stop the others."""
        events = self._recent.read(newest_manifests(self._storage), [*self._last_looks], until)
        for detector in sorted(due, key=lambda detector: (detector.reads_warehouse, detector.interval)):
            try:
                yield from self._evaluate_rule(detector, events[detector], _latest_due_look(detector, until))
            except UnreadableTable as error:
                log.warning("cannot evaluate the rule %s of %s: %s", detector.name, detector.contract.flag_key, error)
            except (EvidenceError, FileNotFoundError):
                raise
            except Exception:
                log.exception("cannot evaluate the rule %s of %s", detector.name, detector.contract.flag_key)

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

    def _note_progress(self, until: int) -> None:
        """Advance `evaluated` for each flag and kind of rule that has no evaluation pending."""
        is_due: dict[tuple[str, RuleGroup], bool] = {}
        for detector, last_look in self._last_looks.items():
            key = detector.contract.flag_key, kind_of_rule(detector.rule)
            is_due[key] = is_due.get(key, False) or last_look < _latest_due_look(detector, until)

        evaluated = {key: time for key, time in self.evaluated.items() if key in is_due}
        for (flag, rules), is_behind in is_due.items():
            if not is_behind:
                evaluated[flag, rules] = until // HOUR * HOUR if rules == "segment" else until
            elif rules == "window":
                # The flag's reported progress stays here until this rule catches up.
                evaluated.setdefault((flag, rules), until)
        self.evaluated = evaluated

    def _read_records(self, detector: WorseByDetector, look: int) -> dict[SignalScope, _Record]:
        """Return each candidate's saved state, resetting it if the routes, the metric or the margin have changed."""
        contract = detector.contract
        records = {}
        parts = [replace(part, role="other", margin=None) for part in detector.metric.parts]
        for candidate in detector.candidates:
            routes = [contract.variations[name] for name in (str(contract.control), candidate)]
            record = _Record(
                routes=json.dumps(
                    [(route.model_route, route.prompt_version, route.retrieval_profile) for route in routes]
                ),
                question=repr((*parts, detector.rule.worse_by)),
                state=SavedState(0),
                version=contract.version,
            )
            scope = detector.scope(candidate)
            saved = self._records.get(scope) or self._load(scope) or record

            saved_contract = self._versions.get(saved.version)
            is_same_test = (
                is_shared_change(saved_contract, contract, candidate)
                if saved_contract
                else saved.routes == record.routes
            )
            if not is_same_test:
                state = SavedState(look)
            elif saved.question != record.question:
                state = SavedState(saved.state.through)
            else:
                state = saved.state
            records[scope] = msgspec.structs.replace(record, state=state)
            self._save(scope, records[scope])
        return records

    def _load(self, scope: SignalScope) -> _Record | None:
        try:
            record = msgspec.json.decode(self._storage.read(_state_path(scope)), type=_Record)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError:
            log.warning("%s is damaged; the rule %s of %s starts over", _state_path(scope), scope.rule, scope.flag_key)
            return None
        self._records[scope] = record
        return record

    def _save(self, scope: SignalScope, record: _Record) -> None:
        if self._records.get(scope) != record:
            self._storage.replace(_state_path(scope), msgspec.json.encode(record))
            self._records[scope] = record


def _state_path(scope: SignalScope) -> str:
    return f"{Folder.COMPARISONS}/{hashlib.sha256(json.dumps(scope).encode()).hexdigest()[:16]}.json"


def _latest_due_look(detector: ControlComparisonDetector[Any], until: int) -> int:
    """Return when a rule's latest evaluation was due. Warehouse tables are read in full, so their rules run hourly."""
    interval = HOUR if detector.reads_warehouse else detector.interval
    return until // interval * interval
