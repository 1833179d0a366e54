"""Replays each rule, and describes what it would have done."""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from contracts.durations import MINUTE, Duration, Instant
from contracts.times import format_time
from signals.backtest.chunks import RuleChunks
from signals.backtest.events import BacktestEvents
from signals.backtest.replay import Replay
from signals.backtest.result import Backtest, Curve, Point, RuleBacktest, Setting, Shortage, WorstValue
from signals.backtest.search import QuietSettingsSearch
from signals.incidents import incidents_of, signals_by_id
from signals.rule_fit import UnitShortage, describe_wait, find_shortage
from signals.rules.detector import Detector, RuleSeries
from signals.rules.excluded_customers import watchers_of_exclusions
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.thresholds import ThresholdDetector
from signals.signal import Signal, SignalScope
from sinks.formats.arrays import Integers, is_run_start
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.tasks.progress import Progress, no_progress

_MAX_CHART_POINTS: Final = 240


class _Measurements:
    """Collects a rule's curves from all chunks."""

    def __init__(self, detector: Detector[Any]) -> None:
        self.most_units = defaultdict[SignalScope, int](int)
        self._detector = detector
        self._pieces = defaultdict[SignalScope, list[tuple[Integers, Floats]]](list)

    def add(self, all_series: Sequence[RuleSeries]) -> bool:
        """Add the series of a chunk, and return whether any of them fires."""
        for series in all_series:
            self.most_units[series.scope] = max(self.most_units[series.scope], int(series.units.max()))
            if series.detector == self._detector:  # a comparison with a route's own past has another scale
                self._pieces[series.scope].append((series.until, series.curve))
        return any(series.fires.any() for series in all_series)

    def curves(self, worst: Callable[..., Any]) -> list[Curve]:
        """Return the curve of the whole flag, or of each variation that had traffic."""
        all_times = [until for pieces in self._pieces.values() for until, _ in pieces]
        times = np.sort(np.concatenate([np.empty(0, int), *all_times]))
        times = times[is_run_start(times)]  # `np.unique` would hash them, which is far slower
        curves = []
        for scope, pieces in self._pieces.items():
            if self.most_units[scope] or not any(self.most_units.values()):
                values = np.full(len(times), np.nan)  # a chunk has no series for an idle variation
                for until, curve in pieces:
                    values[np.searchsorted(times, until)] = curve
                points = _downsample(times, values, worst)
                curves.append(Curve(variation=scope.variation, segment=scope.segment, points=points))
        return curves


def backtest(detectors: Sequence[Detector[Any]], history: BacktestEvents, progress: Progress = no_progress) -> Backtest:
    """Return what each rule would have done, and the incidents that their signals would have formed."""
    rules = [backtest_rule(detector, history, progress) for detector in detectors]
    incidents = incidents_of(Signal.model_validate(signal) for rule in rules for signal in rule["fired"])
    signals = signals_by_id(incidents)
    for rule in rules:
        rule["fired"] = [signals[signal["id"]].model_dump(mode="json", by_alias=True) for signal in rule["fired"]]
    return {
        "flag_key": detectors[0].contract.flag_key,
        "file": detectors[0].contract.file,
        "from": format_time(history.since),
        "until": format_time(history.until),
        "events": history.event_count,
        "rules": rules,
        "incidents": [incident.to_json() for incident in incidents],
        "changed_data": [signal.model_dump(mode="json", by_alias=True) for signal in history.data_warnings],
    }


def backtest_rule(detector: Detector[Any], history: BacktestEvents, progress: Progress = no_progress) -> RuleBacktest:
    """Return when a rule would have fired, how close it came, and which threshold would not have fired."""
    replay = Replay(detector, RuleChunks(detector, history))
    search = QuietSettingsSearch(replay)
    measurements = _Measurements(detector)
    for number in range(len(replay.chunks)):
        progress(f"Testing {detector.name}", number / len(replay.chunks))
        has_fired = measurements.add(replay.watch_with_signals(number))
        search.advance(number, has_fired=has_fired)

    signals = [*replay.signals.values()]
    for watcher in watchers_of_exclusions(detector):
        signals += _signals_of(watcher, history)
    fired = sorted(signals, key=lambda signal: signal.time)

    scale = detector.scale()
    worst = min if scale.worse == "below" else max
    curves = measurements.curves(worst)
    quiet_bound, quiet_settings = search.result()
    shortage = None if fired else _find_lasting_shortage(replay, measurements)
    return {
        "name": detector.name,
        "title": scale.title,
        "measure": scale.measure,
        "limit": scale.limit,
        "worse": scale.worse,
        "window_minutes": scale.window / MINUTE,
        "minimum_units": shortage.needed if shortage else scale.units,
        "most_units": shortage.most if shortage else replay.most_units,
        "shortage": None if fired else _describe_shortage(shortage, detector.longest_wait),
        "reached": _worst_value(curves, worst),
        "quiet": quiet_bound,
        "quiet_settings": [{"name": name, "value": value} for name, value in quiet_settings.items()],
        "fired": [signal.model_dump(mode="json", by_alias=True) for signal in fired],
        "curves": curves,
        "interval_minutes": None,
    }


def with_timeline(rule: RuleBacktest, detector: Detector[Any], history: BacktestEvents) -> RuleBacktest:
    """Return a rule's backtest, with curves that show what happened in each minute instead of its sliding window.

    In a window of 15 minutes, a total outage of 90 seconds is 10%. After the rollback, that rises towards 100%, because
    the healthy minutes leave the window first. A chart of more than four hours has intervals of several minutes.
    """
    minutes = max(math.ceil((history.until - history.since) / MINUTE / _MAX_CHART_POINTS), 1)
    interval = minutes * MINUTE
    edges = np.arange(history.since // interval, history.until // interval + 2) * interval

    values = defaultdict[SignalScope, Floats](lambda: np.full(len(edges) - 1, np.nan))
    replay = Replay(detector, RuleChunks(detector, history))
    for number in range(len(replay.chunks)):
        is_new = edges[1:] > replay.chunks.load(number, detector).time_range.since
        for series in replay.watch(number):
            if series.by_interval is None:
                return rule
            values[series.scope][is_new] = series.by_interval(edges)[is_new]

    curves: list[Curve] = []
    for curve in rule["curves"]:
        of_curve = values[detector.scope(curve["variation"], curve["segment"])]
        curves.append(curve | {"points": [*map(_point, edges[1:].tolist(), of_curve.tolist(), strict=True)]})
    return rule | {"curves": curves, "interval_minutes": minutes}


def _signals_of(detector: Detector[Any], history: BacktestEvents) -> Collection[Signal]:
    replay = Replay(detector, RuleChunks(detector, history))
    for number in range(len(replay.chunks)):
        replay.watch_with_signals(number)
    return replay.signals.values()


def _find_lasting_shortage(replay: Replay, measurements: _Measurements) -> UnitShortage | None:
    """Return why a rule could never have fired, not even in a burst."""
    detector = replay.detector
    if not isinstance(detector, ThresholdDetector | MissingTelemetryDetector):
        return None
    events = replay.chunks.events
    shortage = find_shortage(detector, replay.chunks.newest(), TimeSpan(events.since, events.until))
    if shortage is None:
        return None
    most = max(shortage.most, measurements.most_units[detector.scope(shortage.variation)])
    return replace(shortage, most=most) if most < shortage.needed else None


def _worst_value(curves: Sequence[Curve], worst: Callable[..., WorstValue]) -> WorstValue:
    values = [
        WorstValue(value=point["value"], variation=curve["variation"])
        for curve in curves
        for point in curve["points"]
        if point["value"] is not None
    ]
    return worst(values, key=lambda point: point["value"], default=WorstValue(value=None, variation=None))


def _describe_shortage(shortage: UnitShortage | None, wait: Duration) -> Shortage | None:
    """Say that a rule had too few units, or else that it waits for the end of their metric windows."""
    if shortage is None:
        return {"variation": None, "text": f"it {describe_wait(wait)}", "settings": []} if wait else None
    settings = [Setting(name=name, value=value) for name, value in shortage.advice.settings.items()]
    return {"variation": shortage.variation, "text": f"it {shortage}", "settings": settings}


def _downsample(until: Integers, values: Floats, worst: Callable[..., Any]) -> list[Point]:
    """Downsample a curve for a chart. Each point is the worst value of a group of consecutive values."""
    points = []
    for rows in np.array_split(np.arange(len(values)), min(_MAX_CHART_POINTS, len(values))):
        finite_rows = rows[np.isfinite(values[rows])].tolist()
        row = worst(finite_rows, key=values.__getitem__, default=rows[-1])
        points.append(_point(int(until[row]), values[row]))
    return points


def _point(until: Instant, value: float) -> Point:
    return {"at": format_time(until), "value": float(f"{value:.4g}") if math.isfinite(value) else None}
