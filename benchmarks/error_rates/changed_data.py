"""Measures how often and how soon changed data is noticed, and how often healthy services are warned.

python -m benchmarks.error_rates.changed_data [--users 50] [--runs 20]

The tests are those of workers and readouts, on generated arrays. A healthy service is searched every 17 hours, in the
events that have arrived by then.
"""

import argparse
from collections.abc import Iterator
from statistics import median
from typing import Final

import numpy as np

from benchmarks.workloads.deploys import CONTRACT, DEPLOY, END, FAULTS, HABITS, MONDAY, Deploy, Service
from contracts.durations import HOUR
from contracts.text.formatting import duration
from signals.changed_data.change import DataChange
from signals.changed_data.sample import EventSample
from signals.changed_data.search import find_changes
from signals.changed_data.watch import DataWatch

WATCH: Final = DataWatch.of(CONTRACT)


def play(deploy: Deploy, users_per_day: int, seed: int) -> Service:
    service = Service(users_per_day, np.random.default_rng(seed))
    deploy(service)
    return service


def search(service: Service, interval: int = END) -> Iterator[list[DataChange]]:
    """Yield the changes at each look. The last look is at the end."""
    sample = EventSample({})
    for since in range(MONDAY, END, interval):
        arrived = service.arrivals(since, min(since + interval, END))
        sample = EventSample.merge([sample, *(EventSample.of(WATCH, events) for events in arrived)])
        yield find_changes(WATCH, sample)


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--users", type=int, default=50, help="per day")
    parser.add_argument("--runs", type=int, default=20)
    options = parser.parse_args()

    print(f"| deploy | found, of {options.runs} | median delay | further changes |\n|---|---:|---:|---:|")
    for title, (rule, deploy) in FAULTS.items():
        runs = [next(search(play(deploy, options.users, seed))) for seed in range(options.runs)]
        firsts = (next((change for change in changes if change.rule == rule), None) for changes in runs)
        delays = [change.noticed_at - DEPLOY for change in firsts if change]
        delay = duration(median(delays)) if delays else ""
        print(f"| {title} | {len(delays)} | {delay} | {sum(map(len, runs)) - len(delays)} |", flush=True)

    print(f"\n| healthy service | ever warned, of {options.runs} | held at the end |\n|---|---:|---:|")
    for title, habit in HABITS.items():
        looks = [[*search(play(habit, options.users, seed), 17 * HOUR)] for seed in range(options.runs)]
        print(f"| {title} | {sum(map(any, looks))} | {sum(bool(own[-1]) for own in looks)} |", flush=True)


if __name__ == "__main__":
    _main()
