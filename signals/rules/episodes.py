"""Follows harm from its beginning to its end. A scope has at most one open signal. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from signals.rules.detector import Detector, RuleSeries, SavedState, TimeRange
from signals.signal import Signal, SignalScope
from unit_metrics.unit_values.observations import EventArrays


def find_signal_changes(
    detector: Detector[Any],
    observations: EventArrays,
    time_range: TimeRange,
    latest_signals: Mapping[SignalScope, Signal],
    settled: dict[SignalScope, SavedState] | None = None,
) -> Iterator[Signal]:
    """Yield each signal when it is raised, and once more when it has ended.

    `latest_signals` has the last signal of each scope. `settled` receives the states from which to continue later.
    """
    newest = dict(latest_signals)
    finished: set[SignalScope] = set()
    has_ended = True
    while has_ended:  # harm before the end of a signal does not count for the next one, so evaluate the rule again
        has_ended = False
        restarts = {scope: signal.ended for scope, signal in newest.items() if signal.ended is not None}
        for series in detector.watch(observations, time_range._replace(restarts=restarts)):
            if series.scope in finished:
                continue
            if settled is not None and series.state:
                settled[series.scope] = series.state

            finished.add(series.scope)
            for signal in _follow(series, newest.get(series.scope)):
                yield signal
                if signal.ended is not None:
                    newest[series.scope] = signal
                    finished.remove(series.scope)
                    has_ended = True


def _follow(series: RuleSeries, signal: Signal | None) -> Iterator[Signal]:
    """Yield a new signal if the rule fires and no signal is open. Then yield the open signal's end, if it ends."""
    if signal is None or signal.ended is not None:
        fires = series.fires
        if signal and signal.ended is not None:
            fires = fires & (series.until > signal.ended)
        if not fires.any():
            return
        signal = series.signal(int(np.argmax(fires)))
        yield signal

    ends = series.until[series.is_over(signal) & (series.until > signal.time)]
    if len(ends):
        yield signal.model_copy(update={"ended": int(ends[0])})
