"""Measures how soon the default rollback rules stop a harmful agent, on recorded conversations.

    python -m benchmarks.error_rates.agents STEPS.csv [--seeds 20]

A row of the file is one model call, in order. It has the agent's `work` and `model`, its `conversation` and `turn`, and
`pause_s` before the call, `latency_s` and `cost_usd`. Each agent with at least 400 turns is compared with itself.
"""

import argparse
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

import duckdb
import numpy as np

from benchmarks.error_rates.canaries.play import observe, starter_detectors
from benchmarks.error_rates.canaries.traffic import ZERO, Requests
from contracts.durations import HOUR, MINUTE, SECOND
from signals.rules.detector import OutageDetector, TimeRange
from signals.rules.episodes import find_signal_changes
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.requests import Ending

_USERS_PER_HOUR: Final = 500
_TURNS_PER_USER: Final = 4
_CANARY_SHARE: Final = 0.2
_USUAL_FAILURES: Final = 0.01
_HOURS: Final = 3
"""How long the canary runs. Control has run for an hour before it."""

_TURNS: Final = """
    WITH turns AS (
        SELECT work, model, min(line) AS line, arg_min(pause_s, line) AS pause,
            sum(pause_s + latency_s) - pause AS seconds, sum(cost_usd) AS cost
        FROM (SELECT *, row_number() OVER () AS line FROM read_csv(?))
        GROUP BY work, model, conversation, turn
    )
    SELECT work || ', ' || model, list([pause, seconds, cost] ORDER BY line)
    FROM turns GROUP BY ALL HAVING count(*) >= 400 ORDER BY median(seconds)
"""

_Change = Callable[[Requests], Requests]

_CHANGES: Final[Mapping[str, _Change]] = {
    "a fifth of the requests fail": lambda new: new.changed(new.luck < 1 / 5, ending=Ending.FAILED),
    "six times the time and cost": lambda new: new.changed(new.luck >= 0, seconds=6 * new.seconds, cost=6 * new.cost),
    "five times as slow": lambda new: new.changed(new.luck >= 0, seconds=5 * new.seconds),
    "half are ten times as slow": lambda new: new.changed(new.luck < 1 / 2, seconds=10 * new.seconds),
    "harmless: twice as slow": lambda new: new.changed(new.luck >= 0, seconds=2 * new.seconds),
    "harmless: the same": lambda new: new,
}


def _draw_traffic(turns: Floats, change: _Change, rng: np.random.Generator) -> Requests:
    """Return the requests that end in time. Each user plays consecutive turns, each after the end of the last."""
    user_count = _USERS_PER_HOUR * (_HOURS + 1)
    arrivals = rng.uniform(-HOUR / SECOND, _HOURS * HOUR / SECOND, user_count)
    is_candidate = (arrivals >= 0) & (rng.random(user_count) < _CANARY_SHARE)

    user = np.repeat(np.arange(user_count), _TURNS_PER_USER)
    first_turns = rng.integers(len(turns) - _TURNS_PER_USER, size=(user_count, 1))
    pause, seconds, cost = turns[(first_turns + np.arange(_TURNS_PER_USER)).ravel()].T
    usual = Requests(
        start=arrivals[user],
        user=user,
        is_candidate=is_candidate[user],
        seconds=seconds,
        cost=cost,
        ending=np.where(rng.random(len(user)) < _USUAL_FAILURES, Ending.FAILED, Ending.USABLE),
        luck=rng.random(len(user)),
        is_harmed=np.zeros(len(user), bool),
    )
    new = change(usual)
    requests = usual.changed(usual.is_candidate, seconds=new.seconds, cost=new.cost, ending=new.ending)

    ends = (pause + requests.seconds).reshape(user_count, -1).cumsum(axis=1).ravel()
    requests = requests.shifted(ends - requests.seconds)
    return requests.at(requests.end < _HOURS * HOUR / SECOND)


def _minutes_to_signals(requests: Requests) -> Iterator[float]:
    """Yield for each signal that would roll the candidate back the minutes since the start of the canary."""
    detectors = [detector for detector in starter_detectors() if isinstance(detector, OutageDetector)]
    for detector, events in observe(requests, [*detectors]).items():
        for signal in find_signal_changes(detector, events, TimeRange(ZERO, ZERO + _HOURS * HOUR), {}):
            if signal.variation == "candidate" and signal.rollback_helps:
                yield (signal.time - ZERO) / MINUTE


def _measure(turns: Floats, change: _Change, seeds: int) -> str:
    """Return how many canaries were stopped, and the median time of those."""
    canaries = (_draw_traffic(turns, change, np.random.default_rng(seed)) for seed in range(seeds))
    minutes = [min(signals) for requests in canaries if (signals := [*_minutes_to_signals(requests)])]
    return f"{len(minutes)}, after {np.median(minutes):.0f} min" if minutes else "0"


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", type=Path)
    parser.add_argument("--seeds", type=int, default=20)
    options = parser.parse_args()

    agents = {name: np.array(turns) for name, turns in duckdb.execute(_TURNS, [str(options.steps)]).fetchall()}
    print(f"| stopped, of {options.seeds} | {' | '.join(agents)} |\n|---|{'---:|' * len(agents)}")
    durations = ("{:,.0f} s, {:,.0f} s".format(*np.quantile(turns[:, 1], [0.5, 0.95])) for turns in agents.values())
    print(f"| a request's median and p95 | {' | '.join(durations)} |")
    for title, change in _CHANGES.items():
        cells = (_measure(turns, change, options.seeds) for turns in agents.values())
        print(f"| {title} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    _main()
