"""Measures a deployment with default settings once its traffic has gone on for two days, so that windows close.

The flag file and events are those of `first_release`. A user comes once a day on average, for about five requests
within ten minutes. The history has the live rate: 200 events per second make 36 million events, and take an hour.
`--partitions 3 50` gives partitions of the same size in less time.

python -m benchmarks.third_day [RATE] [--partitions 12] [--hours 50] [--minutes 15]
"""

import argparse
import os
import random
import re
import signal
import time
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from benchmarks.first_release import begin_test, flag_file, request
from benchmarks.live import Service
from benchmarks.testbed import Testbed, child_of, cpu_seconds, run_evidence, running, start_testbed
from operations.publishing import SyntheticMessage
from sinks.committing.lineage import newest_manifests
from sinks.storage import open_storage

_NAME: Final = "third"
_EVENTS_PER_REQUEST: Final = 7 / 3
_REQUESTS_PER_VISIT: Final = 5
_VISIT_S: Final = 600
_WARM_UP_S: Final = 120
_CHECKPOINT_LINE: Final = re.compile(r"checkpoint \d+, \d+ events read.*, ([\d.]+) s$", re.MULTILINE)


@dataclass
class Visits:
    """Makes the events of users who come for short visits."""

    rate: int
    until: float
    """The time up to which events have been made, in seconds since the epoch."""
    rng: random.Random = field(default_factory=lambda: random.Random(1))  # noqa: S311 - synthetic
    events: int = 0

    def user_at(self, seconds: float) -> int:
        """Return one of the users who are visiting at a time."""
        visits_per_second = self.rate / _EVENTS_PER_REQUEST / _REQUESTS_PER_VISIT
        visit = int((seconds - self.rng.random() * _VISIT_S) * visits_per_second)
        return zlib.crc32(b"%d" % visit) % round(visits_per_second * 86_400)

    def catch_up(self) -> Iterator[SyntheticMessage]:
        """Yield the events up to the present."""
        while self.until < time.time():
            self.until += self.rng.expovariate(self.rate / _EVENTS_PER_REQUEST)
            for message in request(self.user_at(self.until), int(self.until * 1_000), self.rng):
                self.events += 1
                yield message


def main() -> None:
    """Run the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.third_day", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("rate", nargs="?", type=int, default=200, help="events per second")
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--hours", type=float, default=50, help="of history")
    parser.add_argument("--minutes", type=float, default=15, help="of live traffic; at least one close interval")
    options = parser.parse_args()

    visits = Visits(options.rate, until=time.time() - options.hours * 3_600)
    with start_testbed() as testbed:
        topics = testbed.prepare(_NAME, flag_file(), visits.catch_up(), partitions=options.partitions)
        with testbed.run(topics) as deployment:
            begin_test(deployment.lake)
            measure(testbed, deployment.settings, visits, options.minutes)


def measure(testbed: Testbed, settings: Mapping[str, str], visits: Visits, minutes: float) -> None:
    """Read the published history, and print the table."""
    print("| measure | result |\n|---|---:|")
    backlog = run_evidence(settings, "worker", "--stop-at-end")
    cost = backlog.cpu / visits.events * 1e6
    _print_row(f"the backlog of {visits.events:,} events", f"{cost:.0f} µs per event, {backlog.peak / 1e6:,.0f} MB")

    testbed.publish(_NAME, visits.catch_up())
    _measure_command(settings, "a start with `--stop-at-end`, with minutes of new events", "worker", "--stop-at-end")

    testbed.publish(_NAME, visits.catch_up())
    _measure_live(testbed, settings, visits, minutes)

    manifests = newest_manifests(open_storage(settings["EVIDENCE_LAKE"]))
    state_bytes = sum(file.size for manifest in manifests for file in (*manifest.segments, *manifest.residue))
    open_events = sum(manifest.open_events for manifest in manifests)
    _print_row(f"the files of {open_events:,} open events", f"{state_bytes / 1e9:.2f} GB")

    unit = f"user_{visits.user_at(visits.until):08}"
    _measure_command(settings, "`evidence unit`", "unit", unit)
    _measure_command(settings, "`live_facts` of one unit", "query", f"FROM live_facts WHERE unit_id = '{unit}'")
    _measure_command(settings, "`evidence readout`", "readout")


def _measure_live(testbed: Testbed, settings: Mapping[str, str], visits: Visits, minutes: float) -> None:
    service = Service(settings, visits.rate, lambda _, ms, rng: request(visits.user_at(ms / 1_000), ms, rng))
    with running(settings) as programs:
        programs.start("evidence_pipeline", "worker")
        programs.start("benchmarks.peers.validator", testbed.broker.bootstrap, _NAME, *service.topics.values())
        service.publish(min(_WARM_UP_S, 60 * minutes))

        worker, validator = (child_of(process.pid) for process in programs.processes)
        before = cpu_seconds(worker), cpu_seconds(validator)
        service.publish(60 * minutes)
        ours = cpu_seconds(worker) - before[0]
        theirs = cpu_seconds(validator) - before[1]

        os.kill(validator, signal.SIGTERM)
        os.kill(worker, signal.SIGTERM)
        usage, _ = programs.wait(exit_codes=(0, -signal.SIGTERM))
        log = programs.log()

    _print_row("a live worker", f"{ours / 60 / minutes:.1%} of a core, {usage.peak / 1e6:,.0f} MB")
    _print_row("its CPU, times that of a consumer that only validates", f"{ours / theirs:.2f}")
    _print_row("its closes", f"{log.count('closed through')}")
    _print_row("its longest checkpoint, with the wait", f"{max(map(float, _CHECKPOINT_LINE.findall(log))):.1f} s")
    _print_row("its warnings", f"{log.count(' WARNING ') + log.count(' ERROR ')}")


def _measure_command(settings: Mapping[str, str], name: str, *arguments: str) -> None:
    usage = run_evidence(settings, *arguments, exit_codes=(0, 1))
    _print_row(name, f"{usage.cpu:.0f} s of CPU, {usage.peak / 1e6:,.0f} MB")


def _print_row(name: str, result: str) -> None:
    print(f"| {name} | {result} |", flush=True)


if __name__ == "__main__":
    main()
