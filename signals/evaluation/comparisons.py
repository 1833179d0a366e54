"""Evaluates the rules that compare with control, every five minutes of event time.

The events of the last days are in memory, and are read again after a restart. What earlier units have shown is eight
numbers per rule and candidate, which the lake keeps.
"""

import hashlib
import json
import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from contracts.durations import HOUR, MINUTE
from contracts.errors import EvidenceError
from contracts.flags import Contract
from signals.evaluation.recent import MAX_EVENTS, RecentEvents
from signals.rules.comparison import Comparison
from signals.rules.detector import SavedState, TimeRange
from signals.rules.kinds import detectors_of
from signals.signal import Scope, Signal
from signals.statistics.spans import SLOW_STEP
from signals.statistics.windows import Observations
from signals.store import SignalStore
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.storage import Storage

log = logging.getLogger(__name__)

_DIRECTORY: Final = "comparisons"

_LONGEST_GAP: Final = 10 * MINUTE
"""Of event time between two calls. After a longer one, all events are read again."""


@dataclass(frozen=True, slots=True)
class _Record:
    """What the lake keeps of a rule and candidate."""

    routes: str
    """What both variations ran. Units from before a change say nothing about the new routes."""
    question: str
    """The metric and the margin. After a change, the units in memory are judged again."""
    carried: SavedState


class ComparisonEvaluator:
    """Compares each candidate with control."""

    def __init__(self, storage: Storage, signals: SignalStore) -> None:
        self._storage = storage
        self._signals = signals
        self._recent = RecentEvents(storage, 2 * MAX_EVENTS)
        self._manifests = list[Manifest]()
        self._read_until = 0
        self._records: dict[Scope, _Record] = {}
        self._looked: dict[Comparison, int] = {}
        self.evaluated: dict[str, int] = {}
        """By flag with such rules: the event time up to which no look is due, in µs."""

    def evaluate(self, contracts: Sequence[Contract], until: int) -> Iterator[Signal]:
        """Read new events and take the looks that are due; yield the signals that this raises or ends.

        All partitions are read up to `until`, in µs. Raises StorageUnavailable, or FileNotFoundError if a file was
        replaced meanwhile; call it again later.
        """
        detectors = [each for contract in contracts for each in detectors_of(contract) if isinstance(each, Comparison)]
        if until - self._read_until > _LONGEST_GAP:  # windows may have closed, or another worker may have judged
            self._recent.forget()
            self._records.clear()
        flags = {detector.contract.flag_key for detector in detectors}
        self.evaluated = {flag: self.evaluated.get(flag, until) for flag in flags}
        if detectors:
            self._manifests = newest_manifests(self._storage, self._manifests)
        events = self._recent.read(self._manifests, detectors, until)
        self._read_until = until

        look = until // SLOW_STEP * SLOW_STEP
        self._looked = {detector: self._looked.get(detector, 0) for detector in detectors}
        failed = set()
        for detector in detectors:
            try:
                if self._looked[detector] < look:
                    yield from self._look(detector, events[detector], look)
            except (EvidenceError, FileNotFoundError):
                raise
            except Exception:
                log.exception("the rule %s of %s cannot be evaluated", detector.name, detector.contract.flag_key)
                failed.add(detector.contract.flag_key)
        self.evaluated |= dict.fromkeys(flags - failed, until)

    def _look(self, detector: Comparison, seen: Observations, look: int) -> Iterator[Signal]:
        flag_key = detector.contract.flag_key
        records = {detector.scope(name): self._record(detector, name, look) for name in detector.candidates}
        known = self._signals.newest(flag_key, detector.name)
        stretch = TimeRange(
            since=look - SLOW_STEP,
            until=look,
            after={scope: signal.ended for scope, signal in known.items() if signal.ended is not None},
            one_in=self._recent.one_in[flag_key],
            carried={scope: record.carried for scope, record in records.items()},
        )

        for signal in detector.episodes(seen, stretch, known):
            store = self._signals.add if signal.ended is None else self._signals.end
            if store(signal):
                yield signal

        if self._looked[detector] // HOUR < look // HOUR:
            for scope, carried in detector.carried(seen, stretch).items():
                self._save(scope, replace(records[scope], carried=carried))
        self._looked[detector] = look

    def _record(self, detector: Comparison, candidate: str, look: int) -> _Record:
        """Return what still holds of the earlier units, given the flag file as it is now."""
        contract, scope = detector.contract, detector.scope(candidate)
        routes = [contract.variations[name] for name in (str(contract.control), candidate)]
        metric = detector.metric
        fresh = _Record(
            routes=json.dumps([(route.model_route, route.prompt_version, route.retrieval_profile) for route in routes]),
            question=repr((replace(metric, role="other", margin=None), detector.rule.worse_by)),
            carried=SavedState(0),
        )
        record = self._records.get(scope) or self._load(scope) or fresh
        if record.routes != fresh.routes:
            record = replace(fresh, carried=SavedState(look))
        elif record.question != fresh.question:
            record = replace(fresh, carried=SavedState(record.carried.through))
        self._save(scope, record)
        return record

    def _load(self, scope: Scope) -> _Record | None:
        try:
            record = msgspec.json.decode(self._storage.read(_name(scope)), type=_Record)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError:
            log.warning("%s is damaged; the rule %s of %s begins anew", _name(scope), scope.rule, scope.flag_key)
            return None
        self._records[scope] = record
        return record

    def _save(self, scope: Scope, record: _Record) -> None:
        if self._records.get(scope) != record:
            self._storage.replace(_name(scope), msgspec.json.encode(record))
            self._records[scope] = record


def _name(scope: Scope) -> str:
    return f"{_DIRECTORY}/{hashlib.sha256(json.dumps(scope).encode()).hexdigest()[:16]}.json"
