"""Measures how long five outages of a candidate take to be rolled back, with both clients and default settings.

Each outage and a healthy candidate have one flag per client, and all play side by side. The exit status is 1 unless
each outage ends in one rollback and one true notification. Needs Node.js, and `npm ci` in client-ts. Measure on an
idle machine: on a busy one, the TypeScript service skips requests. The responder runs without readouts.

python -m benchmarks.speed.outages [--rate 2] [--healthy 60] [--timeout 10] [--bootstrap HOST:PORT]
"""

import argparse
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.testbed import start_testbed
from benchmarks.speed.outages.play import OUTAGES, Plan, play

HEAD = """\
| the candidate | client | first failure, s into the outage | flag changed, s after it | notified, s after it |
|---|---|---:|---:|---:|"""


def main() -> None:
    """Print the table, and everything that went wrong."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.outages", description=__doc__.split("\n")[0])
    parser.add_argument("--rate", type=float, default=Plan.rate, help="requests per second and flag")
    parser.add_argument("--healthy", type=float, default=Plan.healthy_s, help="seconds before the outages")
    parser.add_argument("--timeout", type=float, default=Plan.timeout_s, help="the deadline of a request, in seconds")
    parser.add_argument("--bootstrap", help="use this Kafka instead of starting one")
    options = parser.parse_args()

    with ExitStack() as stack:
        bootstrap = options.bootstrap or stack.enter_context(start_testbed()).broker.bootstrap
        home = Path(stack.enter_context(TemporaryDirectory(prefix="evidence-outages-")))
        trials = play(bootstrap, home, Plan(options.rate, options.healthy, options.timeout))

    print(HEAD)
    for trial in trials:
        delays = [
            _seconds(trial.began_at, trial.first_failure_at),
            _seconds(trial.first_failure_at, trial.changed_at),
            _seconds(trial.first_failure_at, trial.notified_at),
        ]
        print(f"| {OUTAGES[trial.fault]} | {trial.client} | {' | '.join(delays)} |")
    for trial in trials:
        for notification in trial.notifications:
            print(f"\n{notification['title']}\n{notification['message']}", file=sys.stderr)
    sys.exit("\n".join(problem for trial in trials for problem in trial.problems()) or None)


def _seconds(start, end):
    return f"{end - start:.0f}" if start and end else "never"


if __name__ == "__main__":
    main()
