"""Measures what a restart and a round of `evidence export tables` cost, on lakes of several ages.

Each lake has the traffic of `third_day` at one event per second, of which the test has the last day. It is exported
once. Then a worker and the export start, and new events come before each round. Child processes are left out.

python -m benchmarks.speed.export_age [--days 10 120] [--partitions 12] [--rounds 10]
"""

import argparse
import statistics
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.testbed import Testbed, child_of, cpu_seconds, run_evidence, running, start_testbed
from benchmarks.speed.export import flag_files, newest_event
from benchmarks.speed.third_day import Visits
from benchmarks.workloads.first_release import FLAG_KEY
from contracts.durations import SECOND

_DAY_S: Final = 86_400
_PATIENCE_S: Final = 600


class Cost(NamedTuple):
    """CPU seconds until the first new event is exported, CPU seconds of the median round, and the most MB in TMPDIR."""

    start: float
    round: float
    disk: float


def main() -> None:
    """Run the benchmark with the options of the command line."""
    description = (__doc__ or "").split("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.export_age", description=description)
    parser.add_argument("--days", type=int, nargs="+", default=[10, 120])
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()

    print("| lake | CPU until the first new event | CPU of a round | `TMPDIR` |\n|---|---:|---:|---:|")
    costs = []
    with start_testbed() as testbed:
        for days in options.days:
            costs.append(cost := _measure(testbed, days, options.partitions, options.rounds))
            print(f"| {days} days | {cost.start:.1f} s | {cost.round:.2f} s | {cost.disk:.0f} MB |", flush=True)
    ratios = (f"{old / young:.1f}" for young, old in zip(costs[0], costs[-1], strict=True))
    print(f"| ratio | {' | '.join(ratios)} |")


def _measure(testbed: Testbed, days: int, partitions: int, rounds: int) -> Cost:
    flags = flag_files([FLAG_KEY], since=time.time() - _DAY_S)
    topics = testbed.prepare(f"days-{days}", flags, (), partitions=partitions)
    with testbed.run(topics) as deployment:
        place, scratch = deployment.home / "tables", deployment.home / "scratch"
        scratch.mkdir()
        visits = Visits(topics, 1, time.time() - days * _DAY_S)
        visits.catch_up()
        run_evidence(deployment.settings, "worker", "--stop-at-end")
        run_evidence(deployment.settings, "export", "tables", "--to", str(place))

        settings = {**deployment.settings, "EVIDENCE_CHECKPOINT_INTERVAL": "3s"}
        return _follow(settings, visits, place, scratch, rounds)


def _follow(settings: Mapping[str, str], visits: Visits, place: Path, scratch: Path, rounds: int) -> Cost:
    used = []
    disk = 0
    with running(settings) as worker, running({**settings, "TMPDIR": str(scratch)}) as export:
        worker.start("evidence_pipeline", "worker")
        export.start("evidence_pipeline", "export", "tables", "--to", str(place), "--every", "10s")
        for _ in range(rounds + 1):
            exported_through = newest_event(str(place))
            deadline = time.monotonic() + _PATIENCE_S
            visits.go_on(3)
            while newest_event(str(place)) < exported_through + SECOND:
                if time.monotonic() > deadline:
                    raise RuntimeError(f"the export has no new event: {export.log()[-2000:]}")
                time.sleep(0.5)
                with suppress(FileNotFoundError):
                    disk = max(disk, sum(file.stat().st_size for file in scratch.rglob("*") if file.is_file()))
            used.append(cpu_seconds(child_of(export.processes[0].pid)))
    return Cost(used[0], statistics.median(later - earlier for earlier, later in pairwise(used)), disk / 1e6)


if __name__ == "__main__":
    main()
