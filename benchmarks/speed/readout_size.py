"""Measures time, memory and scratch space of readouts, and the CPU time of a plain query for comparison.

python -m benchmarks.speed.readout_size [--keep FOLDER] [--runs N] [LAKE ...]

The lakes of open units and of facts have the example flag, and one call per unit. Those of users are of a chat product
whose users return. All are filled through real checkpoints.
"""

import argparse
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import numpy as np

from benchmarks.workloads.open_events import CONTRACT, START, TOPICS, as_buffer, open_events
from benchmarks.workloads.returning_users import CONTRACT as CHAT
from benchmarks.workloads.returning_users import fill_with_users
from contracts.durations import DAY
from sinks.committing.lineage import open_lake
from sinks.storage import open_storage
from tests.support.pipeline.lab import Lab
from unit_metrics.views import connect

_UNITS_PER_CHECKPOINT: Final = 136_000  # 300,000 events

_PLAIN_QUERY: Final = """
    -- The chat product's three metrics, without periods, segments, checks or intervals.
    WITH entries AS (
        SELECT unit_id, min(event_time) AS entered_at FROM source.records WHERE kind = 'exposure' GROUP BY unit_id
    )
    SELECT
        variation,
        avg(source.value_of("values", 'solved')),
        sum(source.value_of("values", 'cost')) / count(DISTINCT unit_id),
        quantile_cont(source.value_of("values", 'latencyMs'), 0.95)
    FROM source.records
    JOIN entries USING (unit_id)
    WHERE kind = 'outcome' AND event_time < entered_at + INTERVAL 7 DAY
    GROUP BY variation
"""


class Lake(NamedTuple):
    """A lake to measure: its flag, and how to write it to a folder."""

    flag_key: str
    fill: Callable[[Path], None]


class Cost(NamedTuple):
    """What a readout took, in seconds and bytes."""

    wall: float
    cpu: float
    main_thread_cpu: float
    """The coordinator's CPU time. If the lake has a single slice, this thread also runs the tasks."""
    memory: float
    scratch: float


def main(folder: Path, names: Sequence[str], runs: int) -> None:
    """Print a line for each run on each lake; create the lakes that are not in the folder yet."""
    for name in names:
        lake, flag_key = folder / name, LAKES[name].flag_key
        if not lake.exists():
            lake.mkdir(parents=True)
            LAKES[name].fill(lake)

        for _ in range(runs):
            print(f"{name}: {_describe_run(lake, flag_key)}", flush=True)


def _describe_run(lake: Path, flag_key: str) -> str:
    """Measure one readout. The plain query runs before and after it, because the speed of shared cores drifts."""
    has_plain_query = flag_key == CHAT.flag_key
    plain_before = _time_plain_query(lake) if has_plain_query else 0
    cost = _measure_readout(lake, flag_key)
    line = (
        f"{cost.wall:.1f} s, {cost.cpu:.1f} s CPU ({cost.main_thread_cpu / cost.cpu:.0%} coordinator), "
        f"{cost.memory / 1e6:,.0f} MB of memory, {cost.scratch / 1e6:,.0f} MB of scratch"
    )
    if has_plain_query:
        plain = (plain_before + _time_plain_query(lake)) / 2
        line += f", {cost.cpu / plain:.1f} times the CPU of a plain query"
    return line


def _measure_readout(lake: Path, flag_key: str) -> Cost:
    """Run `evidence readout`, and sample its process ten times per second. This needs Linux."""
    command = [sys.executable, "-m", "evidence_pipeline", "readout", flag_key]
    began = time.monotonic()
    main_thread_cpu = memory = scratch = 0.0
    with subprocess.Popen(command, env=os.environ | {"EVIDENCE_LAKE": str(lake)}, stdout=subprocess.DEVNULL) as run:
        process = Path(f"/proc/{run.pid}")
        while not (ended := os.wait4(run.pid, os.WNOHANG))[0]:
            with suppress(OSError):  # the process has just ended, or closed a file
                main_thread_cpu = int((process / f"task/{run.pid}/schedstat").read_text().split()[0]) / 1e9
                memory = max(memory, _peak_memory(process))
                scratch = max(scratch, _unnamed_file_bytes(process))
            time.sleep(0.1)

    _, status, usage = ended
    assert status == 0
    return Cost(time.monotonic() - began, usage.ru_utime + usage.ru_stime, main_thread_cpu, memory, scratch)


def _peak_memory(process: Path) -> int:
    """Return a process's peak resident memory. Unlike `ru_maxrss`, this does not include its parent's peak."""
    kilobytes = re.search(r"VmHWM:\s+(\d+)", (process / "status").read_text())
    return int(kilobytes[1]) * 1024 if kilobytes else 0


def _unnamed_file_bytes(process: Path) -> int:
    """Return the size of a process's open files that have no name, which are its scratch files."""
    files = [descriptor.stat() for descriptor in (process / "fd").iterdir()]
    return sum({file.st_ino: file.st_size for file in files if not file.st_nlink}.values())


def _time_plain_query(lake: Path) -> float:
    with connect(lake, flag=CHAT.flag_key, flag_views=False) as connection:
        began = time.process_time()
        connection.sql(_PLAIN_QUERY).fetchall()
        return time.process_time() - began


def fill(lake: Path, units: int, days: int, *, closes: bool) -> None:
    """Write a lake with `units` units; with `closes`, all their windows are closed at the end."""
    open_lake(open_storage(str(lake)), lambda: "lake")
    writer = Lab(contracts=(CONTRACT,)).writer(open_storage(str(lake)))
    offsets = dict.fromkeys(TOPICS.values(), 0)
    for first in range(0, units, _UNITS_PER_CHECKPOINT):
        numbers = np.arange(first, min(first + _UNITS_PER_CHECKPOINT, units))
        exposed = START + numbers * (days * DAY // units)
        before = dict(offsets)
        events = open_events(numbers, exposed, offsets)
        buffer = as_buffer(events, before, offsets, int(exposed[-1]))
        is_last = first + _UNITS_PER_CHECKPOINT >= units
        writer.commit(buffer, "everything" if closes and is_last else "due")


LAKES: Final[Mapping[str, Lake]] = {
    "open-units": Lake(CONTRACT.flag_key, partial(fill, units=1_000_000, days=1, closes=False)),
    "facts": Lake(CONTRACT.flag_key, partial(fill, units=10_000_000, days=14, closes=True)),
    **{
        f"{users}-users": Lake(CHAT.flag_key, partial(fill_with_users, users=users, partitions=12))
        for users in (300, 30_000, 300_000)
    },
    "3000000-users": Lake(CHAT.flag_key, partial(fill_with_users, users=3_000_000, partitions=48)),
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lakes", nargs="*", metavar="LAKE", help=f"Of {', '.join(LAKES)}. Default: all.")
    parser.add_argument("--keep", type=Path, help="Keep the lakes in this folder, for further runs.")
    parser.add_argument("--runs", type=int, default=1, help="How often to measure each lake.")
    options = parser.parse_args()
    if unknown := set(options.lakes) - LAKES.keys():
        parser.error(f"there is no lake {min(unknown)}; name one of {', '.join(LAKES)}")
    with TemporaryDirectory(prefix="readout-size-") as scratch:
        main(options.keep or Path(scratch), options.lakes or [*LAKES], options.runs)
