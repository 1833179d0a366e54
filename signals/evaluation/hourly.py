"""Evaluates segment rules once an hour, one flag at a time.

They query all units of a flag, which can take seconds. So they run apart from the window rules.
"""

from collections.abc import Callable, Iterator, Sequence

from contracts.durations import DAY
from contracts.flags import Contract
from signals.rule_progress import kinds_of_rules, read_progress
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from signals.rules.segment_harm import LOOK, SegmentHarm
from signals.signal import Signal
from signals.statistics.windows import Observations
from signals.store import SignalStore
from sinks.storage import Storage


class SegmentEvaluator:
    """Compares the segments of each flag at every full hour of event time."""

    def __init__(
        self,
        storage: Storage,
        signals: SignalStore,
        *,
        units: Callable[[SegmentHarm], Observations],
        active: Callable[[Sequence[str], int], Sequence[str]] = lambda flags, _since: flags,
    ) -> None:
        """`units` returns what a rule compares; `active` selects the flags that may have events since a time."""
        self._signals = signals
        self._units = units
        self._active = active
        self._done: dict[Contract, int] = {}
        self.evaluated = {
            each.flag: each.evaluated_through
            for each in read_progress(storage)
            if each.rules == "segment" and each.evaluated_through is not None
        }
        """By flag: the hour up to which its segments were compared, in µs."""

    def due(self, contracts: Sequence[Contract], until: int) -> list[Contract]:
        """Return the flags to evaluate when events are read up to a time, the one that has waited longest first."""
        hour = until // LOOK * LOOK
        with_rules = [contract for contract in contracts if "segment" in kinds_of_rules(contract)]
        due = [contract for contract in with_rules if self._done.get(contract, 0) < hour]
        return sorted(due, key=lambda contract: self.evaluated.get(contract.flag_key, 0))

    def without_idle(self, contracts: Sequence[Contract], until: int) -> list[Contract]:
        """Return the flags that need a query, and count the others as evaluated.

        A rule cannot fire for a flag that got no unit in the last day.
        """
        hour = until // LOOK * LOOK
        needed = {*self._active([contract.flag_key for contract in contracts], hour - DAY)}
        needed |= {signal.flag_key for signal in self._signals.all() if signal.segment and signal.ended is None}
        for contract in contracts:
            if contract.flag_key not in needed:
                self._done[contract] = self.evaluated[contract.flag_key] = hour
        return [contract for contract in contracts if contract.flag_key in needed]

    def evaluate(self, contract: Contract, until: int) -> Iterator[Signal]:
        """Compare the segments of a flag; yield the signals that this raises or ends. Raises what `units` raises."""
        hour = until // LOOK * LOOK
        for detector in detectors_of(contract):
            if not isinstance(detector, SegmentHarm):
                continue
            units = self._units(detector)
            known = self._signals.newest(contract.flag_key, detector.name)
            for signal in detector.episodes(units, TimeRange(hour - LOOK, hour), known):
                record = self._signals.add if signal.ended is None else self._signals.end
                if record(signal):
                    yield signal
        self._done[contract] = self.evaluated[contract.flag_key] = hour
