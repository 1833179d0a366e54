"""Evaluates a rule on one chunk after the other. Between chunks, it keeps what a worker keeps between evaluations."""

from dataclasses import dataclass, field
from typing import Any

from signals.backtest.chunks import Chunk, RuleChunks
from signals.rules.comparison import WorseByDetector
from signals.rules.detector import MAX_LOOKS, Detector, RuleSeries, SavedState
from signals.rules.episodes import find_signal_changes
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.signal import Signal, SignalScope
from signals.statistics.closures import Closures


@dataclass
class Replay:
    """One rule with one set of thresholds. Call `watch` for each chunk in order."""

    detector: Detector[Any]
    chunks: RuleChunks
    max_looks: int = MAX_LOOKS
    next_chunk: int = 0
    has_fired: bool = False
    most_units: int = 0
    signals: dict[str, Signal] = field(default_factory=dict)
    """The last state of each signal that `watch_with_signals` has found, by its ID."""

    def __post_init__(self) -> None:
        self.closures = self.chunks.events.closures.get(self.detector.name, Closures())
        self._states: dict[SignalScope, SavedState] = {}
        self._restarted_states: dict[SignalScope, SavedState] = {}
        """Like `_states`, but a test starts over after each signal. Curves show the test that never does."""

    @property
    def learns(self) -> bool:
        """Whether the rule's result in a chunk depends on its evaluation of the earlier chunks."""
        return isinstance(self.detector, WorseByDetector | MissingTelemetryDetector)

    def watch(self, number: int) -> list[RuleSeries]:
        """Return the rule's series in a chunk."""
        chunk = self._load(number)
        all_series = [*self.detector.watch(*chunk)]
        self._states = self._states | {series.scope: series.state for series in all_series if series.state}
        if isinstance(self.detector, MissingTelemetryDetector):
            self.closures = self.detector.extend_closures(self.closures, *chunk)

        self.next_chunk = number + 1
        for series in all_series:
            self.has_fired |= bool(series.fires.any())
            self.most_units = max(self.most_units, int(series.units.max(initial=0)))
        return all_series

    def watch_with_signals(self, number: int) -> list[RuleSeries]:
        """Like `watch`, but also raise and end signals."""
        observations, time_range = self._load(number)
        all_series = self.watch(number)
        if self.has_fired:
            time_range = time_range._replace(states={**time_range.states, **self._restarted_states})
            latest = {signal.scope: signal for signal in self.signals.values()}
            for signal in find_signal_changes(self.detector, observations, time_range, latest, self._restarted_states):
                self.signals[signal.id] = signal
        return all_series

    def _load(self, number: int) -> Chunk:
        observations, time_range = self.chunks.load(number, self.detector)
        with_past = time_range._replace(
            max_looks=self.max_looks,
            states=self._states,
            closures=self.closures,
            baselines=self.chunks.events.baselines,
        )
        return Chunk(observations, with_past)
