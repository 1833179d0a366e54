"""Follows harm from its beginning to its end. A scope has at most one open signal. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from signals.rules.detector import Detector, RuleSeries, SavedState, TimeRange, restarts_after
from signals.signal import Signal, SignalScope
from signals.unit_values.observations import Observations


def find_signal_changes(
    detector: Detector[Any],
    observations: Observations,
    time_range: TimeRange,
    latest_signals: Mapping[SignalScope, Signal],
    settled: dict[SignalScope, SavedState] | None = None,
) -> Iterator[Signal]:
    """Yield each signal that is raised or ends, once, as it is at the end of the time range.

    So harm that is already over gives a signal that has ended, and nobody acts on it. A scope starts over when its
    signal ends, and when its variation is restarted after a rollback: the rule is evaluated again without earlier harm.

    `latest_signals` has the last signal of each scope. `settled` receives the states from which to continue later.
    """
    open_signals = {scope: signal for scope, signal in latest_signals.items() if signal.ended is None}
    restarts = restarts_after(latest_signals)
    time_range = time_range._replace(open_scopes=[*open_signals])
    finished: set[SignalScope] = set()
    has_restarted = True
    while has_restarted:
        has_restarted = False
        for series in detector.watch(observations, time_range._replace(restarts=dict(restarts))):
            scope = series.scope
            if scope in finished:
                continue
            if settled is not None and series.state:
                settled[scope] = series.state

            signals, restart = _follow(series, open_signals.pop(scope, None), restarts.get(scope, 0))
            yield from signals
            if restart is None:
                finished.add(scope)
            else:
                restarts[scope] = restart
                has_restarted = True


def _follow(series: RuleSeries, open_signal: Signal | None, restart: int) -> tuple[list[Signal], int | None]:
    """Return the signals that change until the scope next starts over, and that time; None if it does not."""
    signal = open_signal
    if signal is None:
        windows = np.flatnonzero(series.fires & (series.until > restart))
        if not len(windows):
            return [], None
        if (pause := series.last_pause(int(windows[0]))) > restart:
            return [], pause
        signal = series.signal(int(windows[0]))

    changes = []
    end = _find_end(series, signal)
    successor = None if signal.rollback_helps else series.successor(signal)
    if successor and (end is None or successor.time < end):
        changes.append(signal.model_copy(update={"ended": successor.time}))
        signal = successor
        end = _find_end(series, signal)

    if end is not None:
        changes.append(signal.model_copy(update={"ended": end}))
    elif signal is not open_signal:
        changes.append(signal)
    return changes, end


def _find_end(series: RuleSeries, signal: Signal) -> int | None:
    ends = series.until[series.is_over(signal) & (series.until > signal.time)]
    return int(ends[0]) if len(ends) else None
