"""Measures `evidence export tables --every 5m` beside a live worker, once the traffic has gone on for days.

The traffic is that of `third_day`, divided equally among the flags. With `--bucket`, the lake and the Delta tables are
on MinIO. The export's requests are those that MinIO counts, less those of the worker alone.

python -m benchmarks.speed.export [RATE] [--partitions 12] [--hours 50] [--minutes 30] [--flags 1] [--bucket]
"""

import argparse
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import duckdb

from benchmarks.harness.testbed import Run, child_of, cpu_seconds, resident_bytes, run_evidence, running, start_testbed
from benchmarks.speed.deployment import children_of, cpu_with_children, read_usage
from benchmarks.speed.third_day import Visits
from benchmarks.workloads.first_release import FLAG_KEY, flag_file
from benchmarks.workloads.stream import PLAIN, Stream
from contracts.durations import MINUTE
from sinks.exports import read_exports
from sinks.storage import open_storage
from tests.support.lake.object_stores import Minio, minio_server

_WARM_UP_MINUTES: Final = 5
_SAMPLE_S: Final = 10
_SPEND: Final = "SELECT sum(values['estimatedCost']) FROM {} WHERE event = 'ai_model_call' AND {} >= current_date - 7"


def main() -> None:
    """Run the benchmark with the options of the command line."""
    description = (__doc__ or "").split("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.export", description=description)
    parser.add_argument("rate", nargs="?", type=float, default=20, help="events per second")
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--hours", type=float, default=50, help="of history")
    parser.add_argument("--minutes", type=float, default=30, help="of live traffic; a multiple of 5")
    parser.add_argument("--flags", type=int, default=1)
    parser.add_argument("--bucket", action="store_true")
    options = parser.parse_args()
    since = time.time() - options.hours * 3_600
    flags = [f"{FLAG_KEY}{number}" for number in range(options.flags)]

    with start_testbed() as testbed, ExitStack() as stack:
        topics = testbed.prepare("export", flag_files(flags, since), (), partitions=options.partitions)
        minio = stack.enter_context(minio_server(testbed.home / "minio")) if options.bucket else None
        if minio:
            os.environ.update(minio.environment)
            topics["EVIDENCE_LAKE"] = minio.lake
        deployment = stack.enter_context(testbed.run(topics))
        place = f"{minio.lake}-tables" if minio else str(deployment.home / "tables")
        visits = [Visits(topics, options.rate / len(flags), since, flag) for flag in flags]
        visits[0].linger_ms = 1_000  # the export reads only the lake, and small batches cost the broker half a core

        print("| measure | result |\n|---|---:|")
        for name, result in _measure(deployment.settings, visits, place, options.minutes, minio):
            print(f"| {name} | {result} |", flush=True)


def flag_files(flags: list[str], since: float) -> Stream:
    """Return the flag file of `evidence init` for each flag, in an A/B test that began before its first event."""
    [text] = flag_file().flags.values()
    states = f"states: [{{state: ab, from: {datetime.fromtimestamp(since - 60, UTC):%Y-%m-%dT%H:%M:%SZ}}}]"
    text = re.sub(r"release: .*", states, text)
    return Stream(PLAIN, 0, {f"{flag}.yaml": text.replace(f"key: {FLAG_KEY}", f"key: {flag}") for flag in flags})


def _measure(
    settings: Mapping[str, str], visits: list[Visits], place: str, minutes: float, minio: Minio | None
) -> Iterator[tuple[str, str]]:
    first, *others = visits
    command = ["export", "tables", "--to", place, "--format", "delta" if minio else "parquet"]
    first.catch_up(*others)
    run_evidence(settings, "worker", "--stop-at-end")
    usage = run_evidence(settings, *command)
    yield (
        f"a first export of {sum(each.events for each in visits):,} events",
        f"{usage.cpu:,.0f} s of CPU, {usage.peak / 1e6:,.0f} MB",
    )

    if not minio:
        with duckdb.connect() as connection:
            began = time.process_time()
            connection.sql(_SPEND.format(f"'{place}/events_once/**/*.parquet'", "dt")).fetchall()
            plain = time.process_time() - began
        view = run_evidence(settings, "query", _SPEND.format("events_once", "event_time")).cpu
        yield "last week's spend, from the files and from the view", f"{plain:.1f} and {view:.1f} s of CPU"

    first.catch_up(*others)
    started = time.time_ns() // 1_000
    with running(settings) as programs:
        programs.start("evidence_pipeline", "worker")
        if minio:
            first.go_on(60, *others)
            before = _count_requests(minio)
            first.go_on(180, *others)
            of_worker = (_count_requests(minio) - before) / 3
        programs.start("evidence_pipeline", *command, "--every", "5m")
        first.go_on(60 * min(_WARM_UP_MINUTES, minutes), *others)
        # The traffic during the first export is a backlog. Its age would count as the running export's delay.
        if not minio and minutes > _WARM_UP_MINUTES:
            while min(newest_event(place), _results_complete_through(place)) < started:
                first.go_on(_SAMPLE_S, *others)

        before = _count_requests(minio) if minio else 0
        yield from _watch(programs, visits, minutes)
        if minio:
            per_minute = (_count_requests(minio) - before) / minutes - of_worker
            yield "its requests per day", f"{round(per_minute * 1_440, -3):,.0f}"


def _watch(programs: Run, visits: list[Visits], minutes: float) -> Iterator[tuple[str, str]]:
    """Publish live traffic, and yield what the export needs meanwhile."""
    first, *others = visits
    export = child_of(programs.processes[1].pid)
    log = open_storage(programs.settings["EVIDENCE_LAKE"])
    own_before, all_before = cpu_seconds(export), cpu_with_children(export)
    memory = age = results_age = 0
    end = time.time() + 60 * minutes
    while time.time() < end:
        first.go_on(_SAMPLE_S, *others)
        with suppress(FileNotFoundError, ProcessLookupError):  # a child has just ended
            memory = max(memory, sum(map(resident_bytes, [export, *children_of(export)])))
        if "://" not in programs.settings["EVIDENCE_LAKE"]:  # its requests would count as the export's
            place = read_exports(log)[0].place
            age = max(age, time.time_ns() // 1_000 - newest_event(place))
            results_age = max(results_age, time.time_ns() // 1_000 - _results_complete_through(place))

    yield (
        "a running export",
        f"{(cpu_with_children(export) - all_before) / 60 / minutes:.1%} of a core, {memory / 1e6:,.0f} MB",
    )
    yield "the same without its comparisons", f"{(cpu_seconds(export) - own_before) / 60 / minutes:.1%} of a core"
    if age:
        yield "the age of the newest event, at most", f"{age / MINUTE:.1f} minutes"
        yield "the age of the results, at most", f"{results_age / MINUTE:.1f} minutes"


def newest_event(place: str) -> int:
    newest_file = max(Path(place).glob("events_once/*/*.parquet"))
    with duckdb.connect() as connection:
        return connection.read_parquet(str(newest_file)).aggregate("epoch_us(max(event_time))").fetchall()[0][0]


def _results_complete_through(place: str) -> int:
    with duckdb.connect() as connection:
        results = connection.read_parquet(f"{place}/results/*.parquet")
        return results.aggregate("coalesce(epoch_us(min(complete_through)), 0)").fetchall()[0][0]


def _count_requests(minio: Minio) -> float:
    return read_usage(SimpleNamespace(running={}), minio)["requests"]


if __name__ == "__main__":
    main()
