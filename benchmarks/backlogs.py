"""Measures the worker on backlogs of returning users with 7-day windows: by their number, and by spelling.

One partition stands for each of many. Start-up is measured on empty topics, and left out.

python -m benchmarks.backlogs users [--users 17500]
python -m benchmarks.backlogs spellings [--users 5000]
"""

import argparse
from collections.abc import Iterable, Iterator

from benchmarks.chat import NO_EVENTS, SPELLINGS, fortnight
from benchmarks.testbed import Testbed, Usage, start_testbed
from operations.demo.traffic import Message


def main() -> None:
    """Run the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backlogs", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("by", choices=["users", "spellings"])
    parser.add_argument("--users", type=int, help="in each backlog; by users, also ten times as many")
    options = parser.parse_args()
    if options.by == "users":
        users = options.users or 17_500
        backlogs = {f"{count:,} users": fortnight(count) for count in (users, 10 * users)}
    else:
        backlogs = {name: fortnight(options.users or 5_000, name) for name in SPELLINGS}

    print("| backlog | events | CPU µs per event | times the first | peak MB |\n|---|---:|---:|---:|---:|", flush=True)
    with start_testbed() as testbed:
        _, start = _work(testbed, "empty", ())
        costs = []
        for number, (name, messages) in enumerate(backlogs.items()):
            events, usage = _work(testbed, f"backlog{number}", messages)
            costs.append((usage.cpu - start.cpu) / events * 1e6)
            row = f"| {name} | {events:,} | {costs[-1]:.1f} | {costs[-1] / costs[0]:.2f} | {usage.peak / 1e6:,.0f} |"
            print(row, flush=True)


def _work(testbed: Testbed, name: str, messages: Iterable[Message]) -> tuple[int, Usage]:
    """Publish the messages and let a worker read them; return their number, and what it needed."""
    events = 0

    def counted() -> Iterator[Message]:
        nonlocal events
        for message in messages:
            events += 1
            yield message

    with testbed.run(testbed.prepare(name, NO_EVENTS, counted(), partitions=1)) as run:
        run.start("evidence_pipeline", "worker", "--stop-at-end")
        [usage] = run.wait()
    return events, usage


if __name__ == "__main__":
    main()
