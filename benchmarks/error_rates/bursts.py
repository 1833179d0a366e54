"""Measures both errors of the rule `unanswered_requests` if a provider fails in bursts, and if users often cancel.

`python -m benchmarks.error_rates.bursts` prints the table in benchmarks/error-rates.md.
"""

import argparse
from dataclasses import replace
from typing import Final, Literal, get_args

import numpy as np

from benchmarks.error_rates.canaries.play import starter_detectors
from benchmarks.error_rates.canaries.traffic import ZERO, Requests, Service
from contracts.durations import SECOND
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from unit_metrics.kernel.requests import Ending

Situation = Literal["shared burst", "blip", "expansion", "own outage", "winner's outage"]

_SERVICE: Final = Service(per_second=20 / 60, candidate_share=0.5)
_BEFORE: Final = 4 * 3_600
_AFTER: Final = 1_500
"""Seconds of traffic around second 0, at which each situation begins."""

_EVALUATED_BEFORE: Final = 600
_WINNER_FAILS_AT: Final = 900
_IN_TIME: Final = 600


def first_rollback(situation: Situation, cancelled: float, rng: np.random.Generator) -> float:
    """Return the second at which the candidate would be rolled back; infinite if never.

    `cancelled` is the share of the requests that users of both variations cancel at all times.
    """
    visits = rng.uniform(-_BEFORE, _AFTER, rng.poisson(_SERVICE.per_second / 2 * (_BEFORE + _AFTER)))
    requests = Requests.draw(_SERVICE, visits, np.arange(len(visits)), rng)
    requests = _change(requests.changed(requests.luck > 1 - cancelled, ending=Ending.CANCELLED), situation, rng)

    [detector] = [detector for detector in starter_detectors() if detector.kind == "failures"]
    endings = {"failed": requests.ending == Ending.FAILED, "cancelled": requests.ending == Ending.CANCELLED}
    exposures = detector.observe(requests.as_table("exposure", "exposed", requests.start, **endings))
    time_range = TimeRange(ZERO - _EVALUATED_BEFORE * SECOND, ZERO + _AFTER * SECOND)
    signals = find_signal_changes(detector, exposures, time_range, {})
    times = [signal.time for signal in signals if signal.variation == "candidate" and signal.rollback_helps]
    return (min(times, default=np.inf) - ZERO) / SECOND


def _change(requests: Requests, situation: Situation, rng: np.random.Generator) -> Requests:
    if situation in {"expansion", "winner's outage"}:
        requests = replace(requests, is_candidate=requests.is_candidate | requests.during(0))
    match situation:
        case "shared burst":
            is_hit = requests.during(0, rng.uniform(60, 1_200)) & (requests.luck < rng.uniform(0.15, 0.8))
        case "blip":
            is_hit = requests.during(0, 20) & requests.is_candidate
        case "expansion":
            return requests
        case "own outage":
            is_hit = requests.during(0) & requests.is_candidate & (requests.luck < 0.5)
        case "winner's outage":
            is_hit = requests.during(_WINNER_FAILS_AT) & (requests.luck < 0.5)
    return requests.changed(is_hit, ending=Ending.FAILED)


def _describe(situation: Situation, seconds: list[float]) -> str:
    if "outage" not in situation:
        return f"{np.isfinite(seconds).sum()} rolled back"
    delays = np.array(seconds) - (_WINNER_FAILS_AT if situation == "winner's outage" else 0)
    in_time = delays[(delays > 0) & (delays <= _IN_TIME)]
    return f"{len(in_time)} stopped" + (f", after {np.median(in_time):.0f} s" if len(in_time) else "")


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=40)
    runs = range(parser.parse_args().runs)
    print(f"| of {len(runs)} runs | nobody cancels | 10% are cancelled |\n|---|---:|---:|")
    for situation in get_args(Situation):
        columns = [
            [first_rollback(situation, cancelled, np.random.default_rng(seed)) for seed in runs]
            for cancelled in (0, 0.1)
        ]
        print(f"| {situation} | {' | '.join(_describe(situation, seconds) for seconds in columns)} |", flush=True)


if __name__ == "__main__":
    _main()
