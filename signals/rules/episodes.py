"""Follows harm from its beginning to its end. A scope has at most one open signal. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from signals.rules.detector import Detector, SavedState, TimeRange, Watch
from signals.signal import Scope, Signal
from unit_metrics.unit_values.observations import Observations


def episodes(
    detector: Detector[Any],
    seen: Observations,
    time_range: TimeRange,
    known: Mapping[Scope, Signal],
    settled: dict[Scope, SavedState] | None = None,
) -> Iterator[Signal]:
    """Yield each signal when it is raised, and once more when it has ended.

    `known` has the last signal of each scope. `settled` receives the states from which a later time range can go on.
    """
    newest = dict(known)
    finished: set[Scope] = set()
    has_ended = True
    while has_ended:  # harm before the end of a signal does not count for the next one, so evaluate the rule again
        has_ended = False
        restarts = {scope: signal.ended for scope, signal in newest.items() if signal.ended is not None}
        for watch in detector.watch(seen, time_range._replace(restarts=restarts)):
            if watch.scope in finished:
                continue
            if settled is not None and watch.state:
                settled[watch.scope] = watch.state

            finished.add(watch.scope)
            for signal in _follow(watch, newest.get(watch.scope)):
                yield signal
                if signal.ended is not None:
                    newest[watch.scope] = signal
                    finished.remove(watch.scope)
                    has_ended = True


def _follow(watch: Watch, signal: Signal | None) -> Iterator[Signal]:
    """Yield the next signal unless the last one is open, and then its end, as far as they happen."""
    if signal is None or signal.ended is not None:
        fires = watch.fires
        if signal and signal.ended is not None:
            fires = fires & (watch.until > signal.ended)
        if not fires.any():
            return
        signal = watch.signal(int(np.argmax(fires)))
        yield signal

    ends = watch.until[watch.is_over(signal) & (watch.until > signal.time)]
    if len(ends):
        yield signal.model_copy(update={"ended": int(ends[0])})
