"""Measures a readout that a long-running command repeats after five new minutes, against a single `evidence readout`.

python -m benchmarks.speed.repeated_readouts [LAKE ...] [--scale 1] [--rounds 2] [--other PYTHON] [--export]

As in a command, the readouts share a child process, so only the first pays for the imports. `--other` names the Python
of another installation, such as the last release, which is then the baseline. `--export` compares two running exports.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple, Self

from benchmarks.harness.testbed import BYTECODE, run_evidence, start_testbed
from benchmarks.speed.deployment import cpu_with_children
from benchmarks.speed.third_day import Visits
from benchmarks.workloads.first_release import FLAG_KEY, begin_test, flag_file
from benchmarks.workloads.returning_users import add_calls, fill_with_users
from contracts.durations import DAY, HOUR, MINUTE
from operations.readout_jobs.compute import compute_to_store
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from operations.readout_jobs.isolation.usage import memory_of
from runtime.settings import Settings
from sinks.snapshot import take_snapshot
from sinks.storage import open_storage
from tests.support.waiting import until
from unit_metrics.cache.store_directory import StoreDirectory, size_of

_CALLS_PER_ACTIVE_DAY: Final = 4
_DISK_LIMIT: Final = 5 * 2**30
_HEAD: Final = """\
| lake | events | baseline, CPU s | single | first | repeated | after trouble | store, MB | memory, MB |
|---|---:|---:|---:|---:|---:|---:|---:|---:|"""
_EXPORT_HEAD: Final = "| lake | baseline, CPU s | until new results |\n|---|---:|---:|"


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
    experiment = timedelta(days=27, hours=2)
    with start_testbed() as testbed:
        topics = testbed.prepare("repeated", flag_file(), (), partitions=3)
        with testbed.run(topics) as deployment:
            begin_test(deployment.lake, experiment + timedelta(minutes=1))
            visits = Visits(topics, 7 * scale, since=time.time() - experiment.total_seconds())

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
    parser.add_argument("--export", action="store_true", help="measure running exports instead")
    options = parser.parse_args()
    os.environ.pop(BYTECODE, None)

    print(_EXPORT_HEAD if options.export else _HEAD)
    measure = _measure_export if options.export else _measure
    for name in options.lakes or LAKES:
        with LAKES[name](options.scale) as lake:
            print(f"| {name} | {measure(lake, options.rounds, options.other)} |", flush=True)


class _Responder:
    """Repeats a readout as a responder does, within the disk limit of its pod."""

    def __init__(self, lake: Path) -> None:
        self._settings = Settings(lake=str(lake))
        self.store = StoreDirectory(str(lake), _DISK_LIMIT)
        self._processes = ReadoutProcesses(1, _DISK_LIMIT, self.store)
        self.peak_bytes = 0
        """The most memory of any readout, without the mapped files that the kernel can drop."""

    def time_readout(self) -> float:
        cpu_before = self._processes.cpu_s
        child = self._processes.run(FLAG_KEY, os.getpid)
        work = partial(compute_to_store, self._settings, FLAG_KEY, datetime.now(UTC))
        with ThreadPoolExecutor(1) as thread:
            readout = thread.submit(self._processes.run, FLAG_KEY, work)
            while wait([readout], timeout=0.02).not_done:
                self.peak_bytes = max(self.peak_bytes, memory_of(child))
        readout.result()
        return self._processes.cpu_s - cpu_before

    def close(self) -> None:
        self._processes.stop()
        self.store.close()


def _measure(lake: GrowingLake, rounds: int, other_python: str) -> str:
    """Return a lake's cells. The baseline runs before and after the others, since the speed of shared cores drifts."""

    def time_rounds() -> float:
        times = []
        for _ in range(rounds):
            lake.add_five_minutes()
            times.append(responder.time_readout())
        return median(times)

    events = sum(sum(each.next_offsets.values()) for each in take_snapshot(open_storage(str(lake.path))).manifests)
    with closing(_Responder(lake.path)) as responder:
        before = _time_command(lake.path, other_python)
        times = [_time_command(lake.path, sys.executable), responder.time_readout(), time_rounds()]
        baseline = (before + _time_command(lake.path, other_python)) / 2
        size = size_of(responder.store.open())

        lake.add_trouble()
        responder.time_readout()  # a new outage adds a recount to all units
        times.append(time_rounds())

    shares = [f"{seconds / baseline:.2f}" for seconds in times]
    megabytes = [f"{count / 1e6:,.0f}" for count in (size, responder.peak_bytes)]
    return " | ".join([f"{events:,}", f"{baseline:.1f}", *shares, *megabytes])


def _measure_export(lake: GrowingLake, rounds: int, other_python: str) -> str:
    """Return the CPU time of two running exports, from five new minutes until their new results."""
    lake.add_trouble()
    with ExitStack() as stack:
        exports = [
            stack.enter_context(_RunningExport.start(lake.path, each)) for each in (other_python, sys.executable)
        ]
        times = []
        for _ in range(rounds):
            before = [export.await_rest() for export in exports]
            lake.add_five_minutes()
            with ThreadPoolExecutor() as threads:
                times.append([*threads.map(_RunningExport.time_new_results, exports, before)])

    baseline, own = map(median, zip(*times, strict=True))
    return f"{baseline:.1f} | {own / baseline:.2f}"


class _ExportState(NamedTuple):
    cpu_s: float
    results: bytes


class _RunningExport(NamedTuple):
    """An `evidence export tables --every`."""

    process_id: int
    folder: Path

    @classmethod
    @contextmanager
    def start(cls, lake: Path, python: str) -> Iterator[Self]:
        settings = {"EVIDENCE_LAKE": str(lake), "EVIDENCE_WEB_PORT": "0"}
        with TemporaryDirectory() as folder:
            command = [python, "-P", "-m", "evidence_pipeline", "export", "tables", "--to", folder, "--every", "20s"]
            with subprocess.Popen(command, cwd=lake, env=os.environ | settings, stderr=subprocess.DEVNULL) as process:
                try:
                    yield cls(process.pid, Path(folder))
                finally:
                    process.terminate()

    def await_rest(self) -> _ExportState:
        """Wait until the export has results, and has done next to nothing for a round."""
        while True:
            before = self._read_state()
            time.sleep(20)
            after = self._read_state()
            if after.results and after.results == before.results and after.cpu_s < before.cpu_s + 1:
                return after

    def time_new_results(self, before: _ExportState) -> float:
        until(lambda: self._read_state().results != before.results, 1_800, "new results")
        return self._read_state().cpu_s - before.cpu_s

    def _read_state(self) -> _ExportState:
        results = b"".join(path.read_bytes() for path in self.folder.glob("results/*.parquet"))
        return _ExportState(cpu_with_children(self.process_id), results)


def _time_command(lake: Path, python: str) -> float:
    command = [python, "-P", "-m", "evidence_pipeline", "readout", FLAG_KEY]
    environment = os.environ | {"EVIDENCE_LAKE": str(lake)}
    with subprocess.Popen(command, cwd=lake, env=environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0
    return usage.ru_utime + usage.ru_stime


if __name__ == "__main__":
    main()
