"""Measures the worker on backlogs of returning users with 7-day windows: by their number, and by spelling.

The topics have one partition. Start-up is measured on empty topics, and left out.

python -m benchmarks.backlogs users [--users 17500]
python -m benchmarks.backlogs spellings [--users 5000]
"""

import argparse
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import NamedTuple

from benchmarks.chat import NO_EVENTS, SPELLINGS, fortnight
from benchmarks.testbed import Testbed, Usage, start_testbed
from operations.publishing import SyntheticMessage


class Backlog(NamedTuple):
    """Published events, and the settings of a worker that reads them."""

    settings: Mapping[str, str]
    events: int


def main() -> None:
    """Run the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backlogs", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("by", choices=["users", "spellings"])
    parser.add_argument("--users", type=int, help="in each backlog; by users, also ten times as many")
    options = parser.parse_args()
    with start_testbed() as testbed:
        [start] = _work(testbed, _publish(testbed, "empty", ()))
        if options.by == "users":
            _compare_sizes(testbed, options.users or 17_500, start)
        else:
            _compare_spellings(testbed, options.users or 5_000, start)


def _compare_sizes(testbed: Testbed, users: int, start: Usage) -> None:
    print("| backlog | events | CPU µs per event | peak MB |\n|---|---:|---:|---:|", flush=True)
    for count in (users, 10 * users):
        backlog = _publish(testbed, f"users{count}", fortnight(count, "IDs and traces"))
        [usage] = _work(testbed, backlog)
        cost = (usage.cpu - start.cpu) / backlog.events * 1e6
        print(f"| {count:,} users | {backlog.events:,} | {cost:.1f} | {usage.peak / 1e6:,.0f} |", flush=True)


def _compare_spellings(testbed: Testbed, users: int, start: Usage) -> None:
    """Read each spelling at the same time as the plain one, since the speed of a shared machine drifts."""
    print("| spelling | CPU µs per event | times the plain spelling |\n|---|---:|---:|", flush=True)
    plain = _publish(testbed, "plain", fortnight(users))
    for number, name in enumerate(SPELLINGS):
        backlog = _publish(testbed, f"spelling{number}", fortnight(users, name))
        cpu, plain_cpu = (usage.cpu - start.cpu for usage in _work(testbed, backlog, plain))
        print(f"| {name} | {cpu / backlog.events * 1e6:.1f} | {cpu / plain_cpu:.2f} |", flush=True)


def _publish(testbed: Testbed, name: str, messages: Iterable[SyntheticMessage]) -> Backlog:
    events = 0

    def counted() -> Iterator[SyntheticMessage]:
        nonlocal events
        for message in messages:
            events += 1
            yield message

    settings = testbed.prepare(name, NO_EVENTS, counted(), partitions=1)
    return Backlog(settings, events)


def _work(testbed: Testbed, *backlogs: Backlog) -> list[Usage]:
    """Let a worker read each backlog, all at the same time; return each worker's CPU time and memory."""
    with ExitStack() as stack:
        runs = [stack.enter_context(testbed.run(backlog.settings)) for backlog in backlogs]
        for run in runs:
            run.start("evidence_pipeline", "worker", "--stop-at-end")
        return [usage for run in runs for usage in run.wait()]


if __name__ == "__main__":
    main()
