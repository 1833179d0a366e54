"""Publishes events to Apache Kafka, runs each program over them several times, compares the facts, prints the medians.

python -m benchmarks.speed.end_to_end [--units 1000000] [--rounds 3] [--only worker ...]
"""

import argparse
import sys
import time
from statistics import median
from typing import Final

import duckdb

from benchmarks.harness.batch import different
from benchmarks.harness.testbed import CLOSING, Run, Testbed, Usage, start_testbed
from benchmarks.speed.peers.arguments import COLUMNS
from benchmarks.workloads.stream import EXAMPLE, PLAIN, Stream

PROGRAMS: Final = {
    "worker": "evidence worker",
    "plain_consumer": "plain consumer, pydantic",
    "polars_batches": "Polars micro-batches",
    "duckdb_files": "DuckDB over files",
}
"""The worker, and the modules in `benchmarks.speed.peers`."""
METRICS: Final = {"resolved", "human_correction", "latency", "cost"}
HEAD: Final = """\
| | events/s | CPU µs/event | without start-up | start-up, CPU s | peak MB | loop blocked, ms: most | p99.9 |
|---|---:|---:|---:|---:|---:|---:|---:|"""


def main() -> None:
    """Run the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.end_to_end", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--units", type=int, default=1_000_000, help="units, each with 2.2 events")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each program")
    parser.add_argument("--partitions", type=int, default=4, help="partitions of each topic")
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=list(PROGRAMS), help="programs")
    options = parser.parse_args()
    stream = Stream(PLAIN, int(options.units * 2.2), EXAMPLE)
    runs: dict[tuple[str, str], list[Usage]] = {}
    with start_testbed() as testbed:
        settings = {}
        for topics, messages in (("empty", ()), ("full", stream.messages(time.time_ns() // 1_000_000))):
            given = testbed.write_files(topics, messages)
            settings[topics] = testbed.prepare(topics, stream, given, partitions=options.partitions)
        for name in options.only:  # compiles the modules
            _run(testbed, name, settings["empty"], "empty")
        for _ in range(options.rounds):  # in turns, so that other load on the machine affects all of them
            for name in options.only:
                for topics in ("empty", "full"):
                    runs.setdefault((name, topics), []).append(_run(testbed, name, settings[topics], topics))
    print(HEAD)
    for name in options.only:
        print(_row(PROGRAMS[name], runs[name, "full"], runs[name, "empty"], stream.count))


def _run(testbed: Testbed, name: str, settings: dict[str, str], topics: str) -> Usage:
    """Run a program, and compare its facts with those of the first one."""
    with testbed.run(settings) as run:
        if name == "worker":
            run.start_worker(*CLOSING)
        else:
            source = str(testbed.home) if name == "duckdb_files" else testbed.broker.bootstrap
            run.start(f"benchmarks.speed.peers.{name}", source, f"{topics}-", str(run.home / "facts.parquet"))
        [usage] = run.wait()
        if topics == "full":
            print(f"{name}: {usage.wall:.1f} s, CPU {usage.cpu:.1f} s", file=sys.stderr)
            first = testbed.home / "facts.parquet"
            if not first.exists():
                duckdb.execute(f"COPY ({_facts(run, name)}) TO '{first}'")
            elif found := different(f"FROM '{first}'", _facts(run, name)):
                sys.exit(f"the facts of {name} differ from those of {PROGRAMS['worker']}: {found}")
    return usage


def _facts(run: Run, name: str) -> str:
    """Return the query of a program's facts, in the columns that all have."""
    if name != "worker":
        return f"SELECT {', '.join(COLUMNS)} FROM '{run.home}/facts.parquet'"  # noqa: S608 -- our names
    columns = (f"metrics['{each}'] AS {each}" if each in METRICS else each for each in COLUMNS)
    return f"SELECT {', '.join(columns)} FROM '{run.lake}/tables/facts/**/*.parquet'"  # noqa: S608 -- our names


def _row(label: str, full: list[Usage], empty: list[Usage], events: int) -> str:
    """Return the medians of a program, and the most memory and longest block of any run."""
    wall, cpu, start = (
        median(each) for each in ([r.wall for r in full], [r.cpu for r in full], [r.cpu for r in empty])
    )
    blocked = [[run.blocked[place] for run in full if run.blocked] for place in (0, 1)]
    return (
        f"| {label} | {events / wall:,.0f} | {cpu / events * 1e6:.2f} | {(cpu - start) / events * 1e6:.2f} "
        f"| {start:.1f} | {max(run.peak for run in full) / 1e6:,.0f} "
        f"| {' | '.join(f'{max(each) * 1000:.0f}' if each else '' for each in blocked)} |"
    )


if __name__ == "__main__":
    main()
