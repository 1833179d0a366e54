"""Simulates rules that compare with control: how often they roll back wrongly, and how soon they find harm.

`python -m benchmarks.error_rates.comparison_alarms` prints the tables in benchmarks/error-rates.md.
It takes about half an hour.
"""

import argparse
import re
from dataclasses import dataclass, replace
from typing import Final, Literal

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import load_contract
from signals.rules.comparison import WorseByDetector
from signals.rules.detector import SavedState, TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.signal import SignalScope
from signals.unit_values.observations import EXPOSED, EventArrays, concatenate
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.event_rows import ANY_VARIATION, UNIT_HASH_COUNT

MetricName = Literal["solved", "cost", "latency"]

FLAG: Final = """\
flag:
  key: route
  type: string
  variations: {control: a, candidate: b}
experiment:
  key: test
  metrics:
    solved: {event: done, field: solved, kind: proportion, aggregate: last, window: 24h, goal: increase}
    cost: {event: done, field: cost, kind: mean, aggregate: sum, window: 24h, goal: decrease}
    latency: {event: done, field: latency, kind: quantile, quantile: 0.95, aggregate: max, window: 1h, goal: decrease}
  rollbackWhen:
"""
MARGINS: Final[dict[MetricName, str]] = {"solved": "0.03", "cost": "10%", "latency": "10%"}

_DAYS: Final = 14
_PATIENCE: Final = 2 * DAY


@dataclass(frozen=True, slots=True)
class Release:
    """The truth about a release. Noon has ten times the traffic of midnight, and the level of each metric drifts."""

    metric: MetricName = "solved"
    split: float | None = 0.5
    """The candidate's share; None for a ramp from 5% over 20% to 50%."""
    harm: float = 0
    """By how many margins the candidate is worse from `onset` on."""
    onset: int = 0
    per_minute: float = 20
    returning: float = 0.3
    """The share of visits by regular users, who differ from each other."""
    regulars: int = 5_000
    good_delay: float = 1
    bad_delay: float = 1
    """How many times later than control's the candidate's good and bad outcomes come."""
    has_outage: bool = False
    """Whether both variations are much worse for two and a half hours on day 6."""
    per_call: bool = False
    """Whether the metrics have `aggregate: each` and a window of seven days."""
    calls: tuple[int, int] = (1, 1)
    """The calls per visit, of control and of the candidate."""


def detector_of(metric: MetricName, *, per_call: bool = False) -> WorseByDetector:
    """Return the only rule of a flag."""
    flag = re.sub(r"aggregate: \w+, window: \w+", "aggregate: each, window: 7d", FLAG) if per_call else FLAG
    [detector] = detectors_of(load_contract(f"{flag}    worse: {{metric: {metric}, worseBy: {MARGINS[metric]}}}", "f"))
    assert isinstance(detector, WorseByDetector)
    return detector


def traffic(release: Release, length: int, rng: np.random.Generator) -> EventArrays:
    """Return the exposures of a release, and outcomes without a flag for 90% of them, 5 minutes later at the median."""
    time = np.sort(rng.integers(0, length, rng.poisson(release.per_minute * length / MINUTE * 20 / 11)))
    time = time[rng.random(len(time)) < 0.55 + 0.45 * np.sin(2 * np.pi * (time / DAY + rng.random()))]
    users = release.regulars + len(time)
    is_regular = rng.random(len(time)) < release.returning
    user = np.where(is_regular, rng.integers(0, release.regulars, len(time)), release.regulars + np.arange(len(time)))

    split = release.split or np.select([time < 2 * DAY, time < 6 * DAY], [0.05, 0.2], 0.5)
    is_candidate = rng.random(users)[user] < split
    calls = np.take(release.calls, is_candidate)
    time, user, is_candidate = (np.repeat(column, calls) for column in (time, user, is_candidate))
    value, is_bad = _values(release, time, is_candidate, rng.standard_normal(users)[user], rng)

    slowness = np.where(is_candidate, np.where(is_bad, release.bad_delay, release.good_delay), 1)
    delay = (5 * MINUTE * rng.lognormal(0, 1, len(time)) * slowness).astype(np.int64)
    unit = rng.integers(0, UNIT_HASH_COUNT, users)[user]
    exposures = EventArrays(time, unit, np.where(is_candidate, 0, 1), np.full(len(time), EXPOSED))
    outcomes = EventArrays(time + delay, unit, np.full(len(time), ANY_VARIATION), value)
    return concatenate([exposures, outcomes.at(rng.random(len(time)) < 0.9)])


def _values(
    release: Release, time: Integers, is_candidate: Booleans, nature: Floats, rng: np.random.Generator
) -> tuple[Floats, Booleans]:
    """Return the value of each visit, and whether that value is bad. `nature` is the user's effect, as a z-score."""
    level = 1 + 0.2 * np.sin(2 * np.pi * (time / DAY + rng.random()))
    is_out = release.has_outage & (time >= 6 * DAY) & (time < 6.1 * DAY)
    margins = release.harm * (is_candidate & (time >= release.onset))
    if release.metric == "solved":
        unsolved = np.where(is_out, 0.7, 0.4 * level) + 0.15 * np.sign(nature) + 0.03 * margins
        is_bad = rng.random(len(time)) < unsolved
        return 1.0 - is_bad, is_bad

    score = 0.6 * nature + 0.8 * rng.standard_normal(len(time))
    spread = 1.0 if release.metric == "cost" else 0.5
    return np.exp(spread * score) * level * np.where(is_out, 4, 1) * (1 + 0.1 * margins), score > 1


def fires(release: Release, rng: np.random.Generator, length: int = _DAYS * DAY) -> bool:
    """Return whether the rule fires in a release: with a look every five minutes at first, then every six hours."""
    detector, seen = detector_of(release.metric, per_call=release.per_call), traffic(release, length, rng)
    early = detector.watch(seen.at(seen.time < 4 * HOUR), TimeRange(0, 4 * HOUR))
    whole = detector.watch(seen, TimeRange(0, length, max_looks=_DAYS * 4))  # a look tests every open cohort
    return any(watch.fires.any() for watch in (*early, *whole))


def hours_to_signal(release: Release, rng: np.random.Generator) -> float:
    """Return the hours from the onset of harm to its signal, with a look every five minutes; infinite after 2 days."""
    detector, seen = (
        detector_of(release.metric, per_call=release.per_call),
        traffic(release, release.onset + _PATIENCE, rng),
    )
    stretch = TimeRange(0, 0)
    for until in [*range(DAY, release.onset + 1, DAY), *range(release.onset, release.onset + _PATIENCE + 1, 2 * HOUR)]:
        recent = seen.at((seen.time >= stretch.until - detector.lookback) & (seen.time < until))
        stretch = stretch._replace(since=stretch.until, until=until)
        settled = dict[SignalScope, SavedState]()
        looks = stretch if until > release.onset else stretch._replace(since=until - detector.interval)
        for signal in find_signal_changes(detector, recent, looks, {}, settled):
            return (signal.time - release.onset) / HOUR
        stretch = stretch._replace(states=settled)
    return np.inf


_USERS: Final = Release(returning=1, per_call=True)

HARMFUL: Final = {
    "4 margins from day 0": Release(harm=4),
    "4 margins from day 5": Release(harm=4, onset=5 * DAY),
    "4 margins from day 0, candidate at 5%": Release(split=0.05, harm=4),
    "2 margins from day 0": Release(harm=2),
    "10 margins from day 5": Release(harm=10, onset=5 * DAY),
    "`each`, 5,000 users; 4 margins from day 5": replace(_USERS, harm=4, onset=5 * DAY),
}

HARMLESS: Final = {
    "equal, 50:50": Release(),
    "equal, ramp": Release(split=None),
    "equal; good outcomes come 12 times later": Release(split=None, good_delay=12),
    "equal; bad outcomes come 12 times later": Release(split=None, bad_delay=12),
    "equal; all visits by 1,000 users": Release(returning=1, regulars=1_000),
    "worse by exactly the margin, ramp": Release(split=None, harm=1),
    "`each`, 200 users; equal": replace(_USERS, regulars=200, per_minute=5),
    "`each`; equal, ramp, a fifth of the calls": Release(split=None, per_call=True, calls=(5, 1), per_minute=2),
}


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--harmless", type=int, default=20, help="releases per kind and metric")
    parser.add_argument("--harmful", type=int, default=21, help="releases per harm and metric")
    options = parser.parse_args()
    rng = np.random.default_rng(1)
    head = f"{' | '.join(MARGINS)} |\n|---|---:|---:|---:|"

    print(f"| hours to a signal, median | {head}")
    for name, harmful in HARMFUL.items():
        releases = [replace(harmful, metric=metric) for metric in MARGINS]
        count = options.harmful // 4 if harmful.per_call else options.harmful  # their looks take longer
        hours = [np.median([hours_to_signal(each, rng) for _ in range(count)]) for each in releases]
        cells = " | ".join(f"{each:.1f}" if np.isfinite(each) else "over 48" for each in hours)
        print(f"| {name} | {cells} |", flush=True)

    print(f"\n| false rollbacks in {options.harmless} releases each | {head}")
    for name, harmless in HARMLESS.items():
        releases = [replace(harmless, metric=metric, has_outage=True) for metric in MARGINS]
        counts = [sum(fires(each, rng) for _ in range(options.harmless)) for each in releases]
        print(f"| {name} | {' | '.join(map(str, counts))} |", flush=True)


if __name__ == "__main__":
    _main()
