"""Gives a backtest what workers knew to be usual from the weeks before."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from contracts.durations import HOUR
from signals.backtest.chunks import RuleChunks
from signals.backtest.data_changes import find_data_warnings
from signals.backtest.events import BacktestEvents, read_history
from signals.route_baselines import RouteBaselines, read_baselines, with_accepted_changes
from signals.rules.detector import Detector
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.route_traffic import RouteTraffic
from signals.statistics.closures import Closures
from signals.statistics.usual import LONGEST_PATTERN, RECENT, RouteBaseline
from signals.store import SignalStore
from sinks.storage import open_storage
from unit_metrics.tasks.progress import Progress, no_progress


def with_usual_past(
    lake: str | Path, detectors: Sequence[Detector[Any]], events: BacktestEvents, progress: Progress = no_progress
) -> BacktestEvents:
    """Add each variation's hours, the flag's closures before the first event, and the changes of its data."""
    events = replace(events, data_warnings=find_data_warnings(lake, detectors[0].contract, events))
    learners = [rule for rule in detectors if isinstance(rule, GrossHarmDetector | MissingTelemetryDetector)]
    if not learners:
        return events

    def report(_step: str, share: float | None) -> None:
        progress("Reading the weeks before", share)

    since = events.since - LONGEST_PATTERN - RECENT
    until = min(events.since + 2 * HOUR, events.until)  # so that the hour of the first event is summarised whole
    before = read_history(lake, learners, learners[0].contract.version, since, until, progress=report)
    before = replace(before, until=until)

    closures = {
        rule.name: _closures(rule, replace(before, until=events.since))
        for rule in learners
        if isinstance(rule, MissingTelemetryDetector)
    }
    gross_harm = next((rule for rule in learners if isinstance(rule, GrossHarmDetector)), None)
    baselines = _route_baselines(lake, gross_harm, [before, events], progress) if gross_harm else {}
    return replace(events, baselines=baselines, closures=closures)


def _closures(detector: MissingTelemetryDetector, events: BacktestEvents) -> Closures:
    closures = Closures()
    chunks = RuleChunks(detector, events)
    for number in range(len(chunks)):
        closures = detector.extend_closures(closures, *chunks.load(number, detector))
    return closures


def _route_baselines(
    lake: str | Path, detector: GrossHarmDetector, periods: Sequence[BacktestEvents], progress: Progress
) -> RouteBaselines:
    """Summarise the hours of each variation in consecutive periods, with the restarts that the lake has."""
    flag_key = detector.contract.flag_key
    storage = open_storage(str(lake))
    signals = SignalStore(storage)
    signals.all(flag_key)
    stored = with_accepted_changes(read_baselines(storage, flag_key), signals.accepted_changes(flag_key))
    names = sorted(detector.contract.variations)
    baselines = {name: RouteBaseline(restarts=stored.get(name, RouteBaseline()).restarts) for name in names}

    for events in periods:
        chunks = RuleChunks(detector, events)
        for number in range(len(chunks)):
            progress("Learning what is usual", number / len(chunks))
            calls, time_range = chunks.load(number, detector)
            traffic = RouteTraffic(calls, time_range.since - 2 * HOUR)
            for variation, name in enumerate(names):
                baselines[name] = traffic.extend(baselines[name], variation, time_range.until)
    return baselines
