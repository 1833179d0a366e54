"""Measures a readout that a long-running command repeats after five new minutes, against a single `evidence readout`.

python -m benchmarks.speed.repeated_readouts [LAKE ...] [--scale 1] [--rounds 2] [--other PYTHON]

Each readout gets a new child process, so its CPU time includes the imports. `--other` names the Python of another
installation, such as the last release, whose `evidence readout` is then the baseline.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from benchmarks.harness.testbed import BYTECODE, run_evidence, start_testbed
from benchmarks.speed.third_day import Visits
from benchmarks.workloads.first_release import FLAG_KEY, begin_test, flag_file
from benchmarks.workloads.returning_users import add_calls, fill_with_users
from contracts.durations import DAY, HOUR, MINUTE
from operations.readout_jobs.compute import compute_to_store
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from runtime.settings import Settings
from sinks.snapshot import take_snapshot
from sinks.storage import open_storage
from unit_metrics.tasks.store_directory import StoreDirectory, size_of

_CALLS_PER_ACTIVE_DAY: Final = 4
_HEAD: Final = """\
| lake | events | baseline, CPU s | single | first | repeated | with a changed copy and an outage | store, MB |
|---|---:|---:|---:|---:|---:|---:|---:|"""


class GrowingLake(NamedTuple):
    """A lake, and the functions that add events to it."""

    path: Path
    add_five_minutes: Callable[[], object]
    add_trouble: Callable[[], object]


@contextmanager
def _users(users: int, active_share: float, scale: float) -> Iterator[GrowingLake]:
    users = round(users * scale)

    with TemporaryDirectory() as directory:
        lake = Path(directory)

        def add(duration: int, *, has_trouble: bool = False) -> None:
            calls = round(users * active_share * _CALLS_PER_ACTIVE_DAY * duration / DAY)
            add_calls(lake, users, max(calls, 40), duration, has_trouble=has_trouble)

        fill_with_users(lake, users, partitions=4, active_share=active_share)
        yield GrowingLake(lake, partial(add, 5 * MINUTE), partial(add, HOUR, has_trouble=True))


@contextmanager
def _fourth_week(scale: float) -> Iterator[GrowingLake]:
    """Yield the lake of `fourth_week 7`. Its events end two hours ago, which leaves time for the rounds."""
    history = timedelta(days=27, hours=2)
    with start_testbed() as testbed:
        topics = testbed.prepare("repeated", flag_file(), (), partitions=3)
        with testbed.run(topics) as deployment:
            begin_test(deployment.lake, history + timedelta(minutes=1))
            visits = Visits(topics, 7 * scale, since=time.time() - history.total_seconds())

            def add(publish: Callable[[float], None], seconds: float) -> None:
                publish(seconds)
                run_evidence(deployment.settings, "worker", "--stop-at-end")

            add(visits.add, 27 * 86_400)
            yield GrowingLake(deployment.lake, partial(add, visits.add, 300), partial(add, visits.add_trouble, 3_600))


LAKES: Final[Mapping[str, Callable[[float], AbstractContextManager[GrowingLake]]]] = {
    "returning-users": partial(_users, 44_000, 0.4),
    "rare-users": partial(_users, 800_000, 0.05),
    "fourth-week": _fourth_week,
}


def main() -> None:
    """Run the benchmark with the options of the command line."""
    description = (__doc__ or "").split("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.repeated_readouts", description=description)
    parser.add_argument("lakes", nargs="*", choices=LAKES, help="default: all")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the traffic")
    parser.add_argument("--rounds", type=int, default=2, help="repeated readouts, of which the median counts")
    parser.add_argument("--other", default=sys.executable, metavar="PYTHON", help="runs the baseline")
    options = parser.parse_args()
    os.environ.pop(BYTECODE, None)

    print(_HEAD)
    for name in options.lakes or LAKES:
        with LAKES[name](options.scale) as lake, closing(StoreDirectory(str(lake.path), None)) as store:
            print(f"| {name} | {_measure(lake, store, options.rounds, options.other)} |", flush=True)


def _measure(lake: GrowingLake, store: StoreDirectory, rounds: int, other_python: str) -> str:
    """Return a lake's cells. The baseline runs before and after the others, since the speed of shared cores drifts."""

    def time_rounds() -> float:
        times = []
        for _ in range(rounds):
            lake.add_five_minutes()
            times.append(_time_in_child(lake.path, store))
        return median(times)

    events = sum(sum(each.next_offsets.values()) for each in take_snapshot(open_storage(str(lake.path))).manifests)
    before = _time_command(lake.path, other_python)
    times = [_time_command(lake.path, sys.executable), _time_in_child(lake.path, store), time_rounds()]
    baseline = (before + _time_command(lake.path, other_python)) / 2
    size = size_of(store.open())

    lake.add_trouble()
    _time_in_child(lake.path, store)  # a new outage adds a recount to all units
    times.append(time_rounds())
    shares = [f"{seconds / baseline:.2f}" for seconds in times]
    return " | ".join([f"{events:,}", f"{baseline:.1f}", *shares, f"{size / 1e6:,.0f}"])


def _time_in_child(lake: Path, store: StoreDirectory) -> float:
    processes = ReadoutProcesses(1, None, store)
    try:
        processes.run(FLAG_KEY, partial(compute_to_store, Settings(lake=str(lake)), FLAG_KEY, datetime.now(UTC)))
    finally:
        processes.stop()
    return processes.cpu_s


def _time_command(lake: Path, python: str) -> float:
    command = [python, "-P", "-m", "evidence_pipeline", "readout", FLAG_KEY]
    environment = os.environ | {"EVIDENCE_LAKE": str(lake)}
    with subprocess.Popen(command, cwd=lake, env=environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0
    return usage.ru_utime + usage.ru_stime


if __name__ == "__main__":
    main()
