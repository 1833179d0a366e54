"""Measures both errors of the warning about excluded customers, with the rule `unanswered_requests` of `evidence init`.

`python -m benchmarks.error_rates.excluded_outages` prints the table in benchmarks/error-rates.md.
"""

import argparse
from dataclasses import replace
from typing import Final

import numpy as np
import pyarrow as pa

from benchmarks.error_rates.canaries.play import starter_detectors
from benchmarks.error_rates.canaries.traffic import ZERO, Requests, Service
from contracts.durations import DAY, HOUR, MINUTE, SECOND
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.excluded_customers import watchers_of_exclusions
from unit_metrics.kernel.requests import Ending

_SEGMENTS: Final = ((1, 200), (10, 10), (10, 2_000), (60, 2_000))
"""The requests per minute and the customers of each simulated segment."""

_DAYS: Final = 14
_FAILURES: Final = 0.03
_BLIP_SECONDS: Final = 20
_OUTAGES: Final = 40


def _draw(per_minute: int, customers: int, length: int, rng: np.random.Generator) -> Requests:
    """Return a segment's requests on control for `length` µs. Some customers are far more active than others."""
    seconds = length / SECOND
    visits = rng.uniform(0, seconds, rng.poisson(per_minute / 2 * length / MINUTE))
    activity = rng.lognormal(0, 1, customers)
    users = rng.choice(customers, len(visits), p=activity / activity.sum())
    requests = Requests.draw(Service(per_minute / 60, 0), visits, users, rng)
    return replace(requests, ending=np.where(requests.luck < _FAILURES, Ending.FAILED, Ending.USABLE))


def _warning_times(requests: Requests, since: int, until: int) -> list[int]:
    [rule] = [detector for detector in starter_detectors() if detector.kind == "failures"]
    [watcher] = watchers_of_exclusions(replace(rule, contract=replace(rule.contract, exclusions=("enterprise",))))
    segments = pa.repeat(pa.scalar(["enterprise"]), len(requests.start))
    has_failed = requests.ending == Ending.FAILED
    exposures = requests.as_table("exposure", "exposed", requests.start, failed=has_failed, segments=segments)
    signals = find_signal_changes(watcher, watcher.observe(exposures), TimeRange(ZERO + since, ZERO + until), {})
    return [signal.time - ZERO for signal in signals]


def count_false_alarms(per_minute: int, customers: int, rng: np.random.Generator) -> int:
    """Return the warnings in two weeks, in which 3% of the requests fail, and all fail for 20 seconds a day."""
    requests = _draw(per_minute, customers, _DAYS * DAY, rng)
    for start in (np.arange(_DAYS) + rng.random(_DAYS)) * DAY / SECOND:
        requests = requests.changed(requests.during(start, start + _BLIP_SECONDS), ending=Ending.FAILED)
    return len(_warning_times(requests, 0, _DAYS * DAY))


def minutes_to_warning(per_minute: int, customers: int, rng: np.random.Generator) -> float:
    """Return the time from the start of a total outage to its warning; infinite if an hour passes without."""
    onset = 4 * HOUR + int(rng.integers(5 * MINUTE))
    requests = _draw(per_minute, customers, onset + HOUR, rng)
    requests = requests.changed(requests.during(onset / SECOND), ending=Ending.FAILED)
    return (min(_warning_times(requests, onset, onset + HOUR), default=np.inf) - onset) / MINUTE


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fortnights", type=int, default=3)
    fortnights = parser.parse_args().fortnights
    rng = np.random.default_rng(1)
    print(f"| requests per minute | customers | false alarms in {fortnights * _DAYS} days | median | 95% within |")
    print("|---:|---:|---:|---:|---:|")
    for per_minute, customers in _SEGMENTS:
        false_alarms = sum(count_false_alarms(per_minute, customers, rng) for _ in range(fortnights))
        minutes = [minutes_to_warning(per_minute, customers, rng) for _ in range(_OUTAGES)]
        median, slow = np.quantile(minutes, [0.5, 0.95], method="higher")
        print(f"| {per_minute} | {customers:,} | {false_alarms} | {median:.1f} min | {slow:.1f} min |", flush=True)


if __name__ == "__main__":
    _main()
