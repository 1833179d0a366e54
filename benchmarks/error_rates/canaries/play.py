"""Runs the workers' detectors on simulated traffic."""

import math
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import numpy as np

from benchmarks.error_rates.canaries.scenarios import Scenario
from benchmarks.error_rates.canaries.traffic import ZERO, Requests, Service, microseconds
from contracts.durations import DAY, SECOND
from operations.dev.starter import StarterFlag
from signals.rules.detector import Detector, OutageDetector, TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.signal import Signal, SignalScope
from signals.statistics.windows import STEP
from signals.unit_values.observations import Observations, concatenate
from unit_metrics.kernel.requests import Ending

_SECONDS_ALLOWED: Final = 90
_REQUESTS_ALLOWED: Final = 30
"""A rollback is in time within 90 seconds of the end of the first harmed request, or within 30 harmed requests."""

_BEFORE: Final = 1_000  # seconds of traffic before second 0
_SAMPLED_PER_SECOND: Final = 7
_STEP_SECONDS: Final = STEP // SECOND
_DAY_SECONDS: Final = DAY // SECOND
_BLIP_SECONDS: Final = 20


class Rollback(NamedTuple):
    """When a signal would roll the candidate back, counted from the end of the first harmed request."""

    seconds: float
    harmed: int
    signal: Signal

    @property
    def is_in_time(self) -> bool:
        return self.seconds >= 0 and (self.seconds <= _SECONDS_ALLOWED or self.harmed <= _REQUESTS_ALLOWED)


@cache
def starter_detectors() -> list[Detector[Any]]:
    """Return the detectors of the flag file that `evidence init` writes."""
    with TemporaryDirectory() as directory:
        flag = StarterFlag("answer", "gpt-4.1", "gpt-5")
        return detectors_of(flag.save(Path(directory), datetime.fromtimestamp(ZERO // SECOND - _DAY_SECONDS, UTC)))


def play(scenario: Scenario, service: Service, rng: np.random.Generator, seconds: int) -> Rollback | None:
    """Evaluate the rules on requests every 20 seconds, on the events that have been published by then."""
    first = 0 if scenario.starts_at_zero else -_BEFORE
    visits = rng.uniform(first, seconds, rng.poisson(service.per_second / 2 * (seconds - first)))
    requests = scenario.change(Requests.draw(service, visits, np.arange(len(visits)), rng))
    offset = rng.uniform(0, 300)  # an incident begins at any time of a sliding window
    requests = requests.shifted(offset)

    # Like a worker, look at a sample of a busy control.
    one_in = math.ceil(service.per_second * (1 - service.candidate_share) / _SAMPLED_PER_SECOND) or 1
    requests = requests.at(requests.is_candidate | (requests.user % one_in == 0))
    signals = _follow_live(requests, offset, offset + seconds, one_in)
    signal = next(filter(_rolls_back, signals), None)
    if signal is None:
        return None
    is_harmed = requests.is_harmed & requests.is_candidate & (requests.end >= offset + scenario.harm_from)
    ends = microseconds(requests.end[is_harmed])
    return Rollback(
        (signal.time - ends.min(initial=signal.time + 1)) / SECOND, int((ends <= signal.time).sum()), signal
    )


def play_healthy_release(rng: np.random.Generator, days: int = 14) -> list[Signal]:
    """Return the signals that would roll back a healthy candidate, with all rules of the flag file.

    The service has 0.02 to 0.5 requests per second, ten times as many at noon as at midnight. Users return, some
    very often. Each day, the candidate fails, refuses or is ten times slower for up to 20 seconds.
    """
    service = Service(10 ** rng.uniform(-1.7, -0.3), rng.choice([0.05, 0.2, 0.5]), spread=rng.uniform(0.6, 1.3))
    length = days * _DAY_SECONDS
    times = rng.uniform(0, length, int(service.per_second * length))
    visits = times[rng.random(len(times)) < (1 - 9 / 11 * np.cos(2 * np.pi * times / _DAY_SECONDS)) / 2]
    activity = rng.lognormal(0, 1.3, len(visits) // 10)
    requests = Requests.draw(service, visits, rng.choice(len(activity), len(visits), p=activity / activity.sum()), rng)

    for day in range(days):
        start = rng.choice(visits[visits // _DAY_SECONDS == day])
        is_hit = requests.is_candidate & requests.during(start, start + _BLIP_SECONDS)
        blips = [{"ending": Ending.FAILED}, {"ending": Ending.REFUSED}, {"seconds": 10 * requests.seconds}]
        requests = requests.changed(is_hit, **blips[day % len(blips)])

    events = observe(requests, starter_detectors())
    time_range = TimeRange(ZERO, ZERO + days * DAY, max_looks=12 * days)
    changes = (find_signal_changes(detector, events[detector], time_range, {}) for detector in events)
    return [
        signal for signals in changes for signal in signals if signal.variation == "candidate" and signal.rollback_helps
    ]


def _follow_live(requests: Requests, since: float, until: float, control_one_in: int) -> Iterator[Signal]:
    """Yield the signals as a worker would publish them, each with the time at which it does."""
    events = observe(requests, [detector for detector in starter_detectors() if isinstance(detector, OutageDetector)])
    latest: dict[SignalScope, Signal] = {}
    for step in range(int(since) // _STEP_SECONDS + 1, int(until) // _STEP_SECONDS):
        now = ZERO + step * STEP
        time_range = TimeRange(now - STEP, now, one_in=[1, control_one_in])
        for detector, observations in events.items():
            known = observations.at(observations.arrival < now)
            own = {scope: signal for scope, signal in latest.items() if scope.rule == detector.name}
            for signal in find_signal_changes(detector, known, time_range, own):
                latest[signal.scope] = signal
                yield signal


def observe(requests: Requests, detectors: list[Detector[Any]]) -> dict[Detector[Any], Observations]:
    """Return what each detector keeps of the requests' events."""
    tables = requests.events()
    return {detector: concatenate([*map(detector.observe, tables)]) for detector in detectors}


def _rolls_back(signal: Signal) -> bool:
    return signal.variation == "candidate" and signal.ended is None and signal.rollback_helps
