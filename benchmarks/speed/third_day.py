"""Measures a deployment with default settings once its traffic has gone on for two days, so that windows close.

The flag file and events are those of `first_release`. A user comes once a day on average, for about five requests
within ten minutes. The history has the live rate: 200 events per second make 36 million events, and take about an hour.
`--partitions 3 50` gives partitions of the same size in less time.

python -m benchmarks.speed.third_day [RATE] [--partitions 12] [--hours 50] [--minutes 30]
"""

import argparse
import random
import re
import signal
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final

from confluent_kafka import Producer

from benchmarks.harness.testbed import child_of, cpu_seconds, run_evidence, running, start_testbed
from benchmarks.workloads.first_release import FLAG_KEY, MODELS, begin_test, flag_file
from benchmarks.workloads.stream import VARIATIONS
from contracts.wire.columns import KINDS
from runtime.kafka.producer import RELIABLE_PRODUCER_OPTIONS
from sinks.committing.lineage import newest_manifests
from sinks.storage import open_storage

_NAME: Final = "third"
_EVENTS_PER_REQUEST: Final = 7 / 3
_REQUESTS_PER_VISIT: Final = 5
_VISIT_S: Final = 600
_WARM_UP_S: Final = 120
_BATCH_REQUESTS: Final = 30_000  # their events fit into the producer's queue
_EXPOSURE: Final = (
    '{"event":"ai_model_route_exposure",%s,"eventId":"%s","timestamp":"%s","modelRoute":"%s","assignmentUnit":"user",'
    '"promptVersion":"none","retrievalProfile":"none","fallbackUsed":false}'
)
_CALL: Final = (
    '{"event":"ai_model_call",%s,"eventId":"%s.call","timestamp":"%s","latencyMs":%.3f,"inputTokens":400,'
    '"outputTokens":%d,"estimatedCost":%.6f,"modelCalls":1,"refused":false,"filtered":false,"truncated":false,'
    '"empty":false}'
)
_TASK: Final = '{"event":"task_done",%s,"eventId":"%s","timestamp":"%s","solved":%s}'
_CHECKPOINT_LINE: Final = re.compile(r"checkpoint \d+, \d+ events read.*, ([\d.]+) s$", re.MULTILINE)


class Visits:
    """Publishes the requests of users who come for short visits."""

    def __init__(self, settings: Mapping[str, str], rate: float, since: float, flag_key: str = FLAG_KEY) -> None:
        self.until = since
        """The time up to which events are published, in seconds since the epoch."""
        self.events = 0
        self.linger_ms = 20
        """How long live events wait for their batch; by default, as long as in our Python client."""
        self._has_outage = False
        self._requests_per_second = rate / _EVENTS_PER_REQUEST
        self._rng = random.Random(f"{flag_key} {since}")  # noqa: S311 - synthetic
        self._settings = settings
        self._flag_key = flag_key

    def user_at(self, seconds: float) -> int:
        """Return one of the users who are visiting at a time."""
        visits_per_second = self._requests_per_second / _REQUESTS_PER_VISIT
        visit = int((seconds - self._rng.random() * _VISIT_S) * visits_per_second)
        return zlib.crc32(b"%d" % visit) % round(visits_per_second * 86_400)

    def catch_up(self, *smaller: Visits) -> None:
        """Publish the events up to the present, in large batches, together with those of smaller flags."""
        producer = self._producer(linger_ms=500)
        requests_per_second = self._requests_per_second * (1 + len(smaller))  # at most
        while self.until < time.time() - 1:
            until = min(self.until + _BATCH_REQUESTS / requests_per_second, time.time())
            for visits in (self, *smaller):
                visits.publish(producer, until)
            producer.flush()

    def add(self, seconds: float) -> None:
        """Publish the events of the next seconds at once."""
        producer = self._producer(linger_ms=500)
        end = self.until + seconds
        while self.until < end:
            self.publish(producer, min(self.until + _BATCH_REQUESTS / self._requests_per_second, end))
            producer.flush()

    def add_trouble(self, seconds: float) -> None:
        """Like `add`, but all of control's calls fail, and one outcome gets a changed copy."""
        self._has_outage = True
        self.add(seconds)
        self._has_outage = False

        producer = self._producer(linger_ms=0)
        unit, assignment = self._assign(self.user_at(self.until))
        for solved in ("true", "false"):
            copy = _TASK % (assignment, "copied", _timestamp(self.until), solved)
            producer.produce(self._settings["EVIDENCE_OUTCOMES_TOPIC"], copy, unit)
        producer.flush()

    def go_on(self, seconds: float, *smaller: Visits) -> None:
        """Publish in real time."""
        producer = self._producer(self.linger_ms)
        end = time.time() + seconds
        while (now := time.time()) < end:
            for visits in (self, *smaller):
                visits.publish(producer, now)
            producer.poll(self.linger_ms / 4_000)
        producer.flush()

    def _producer(self, linger_ms: int) -> Producer:
        options = {"compression.type": "lz4", "linger.ms": linger_ms, **RELIABLE_PRODUCER_OPTIONS}
        return Producer({"bootstrap.servers": self._settings["EVIDENCE_BOOTSTRAP_SERVERS"], **options})

    def _assign(self, user: int) -> tuple[str, str]:
        """Return a user's ID, and the JSON fields that all its events have."""
        unit = f"user_{user:08}"
        return unit, f'"flagKey":"{self._flag_key}","unitId":"{unit}","variation":"{VARIATIONS[user % 2]}"'

    def publish(self, producer: Producer, until: float) -> None:
        """Publish the events of `first_release.request`. Templates are five times as fast as that function."""
        rng = self._rng
        exposures = self._settings["EVIDENCE_EXPOSURES_TOPIC"]
        outcomes = self._settings["EVIDENCE_OUTCOMES_TOPIC"]
        while self.until < until:
            user = self.user_at(self.until)
            unit, assignment = self._assign(user)
            request_id = rng.randbytes(16).hex()
            size = rng.lognormvariate(0, 0.6)
            ended = _timestamp(self.until)

            began = _timestamp(self.until - size)
            if self._has_outage and VARIATIONS[user % 2] == "control":
                assignment_and_ending = assignment + ',"failed":true'
            else:
                assignment_and_ending = assignment
            exposure = _EXPOSURE % (assignment_and_ending, request_id, began, MODELS[user % 2])
            producer.produce(exposures, exposure, unit)
            usage = (size * 1_000, size * 150, size / 400)
            producer.produce(outcomes, _CALL % (assignment, request_id, ended, *usage), unit)
            self.events += 2
            if rng.random() < 1 / 3:
                solved = "true" if rng.random() < 0.6 else "false"
                producer.produce(outcomes, _TASK % (assignment, rng.randbytes(16).hex(), ended, solved), unit)
                self.events += 1
            self.until += rng.expovariate(self._requests_per_second)


def _timestamp(seconds: float) -> str:
    return f"{_whole_second(int(seconds))}.{int(seconds % 1 * 1e6):06}Z"


@lru_cache(maxsize=64)
def _whole_second(seconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))


def main() -> None:
    """Run the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.third_day", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("rate", nargs="?", type=int, default=200, help="events per second")
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--hours", type=float, default=50, help="of history")
    parser.add_argument("--minutes", type=float, default=30, help="of live traffic; at least one close interval")
    options = parser.parse_args()

    with start_testbed() as testbed:
        topics = testbed.prepare(_NAME, flag_file(), (), partitions=options.partitions)
        visits = Visits(topics, options.rate, since=time.time() - options.hours * 3_600)
        with testbed.run(topics) as deployment:
            begin_test(deployment.lake)
            measure(deployment.settings, visits, options.minutes)


def measure(settings: Mapping[str, str], visits: Visits, minutes: float) -> None:
    """Publish the history, and print the table."""
    visits.catch_up()
    print("| measure | result |\n|---|---:|")
    backlog = run_evidence(settings, "worker", "--stop-at-end")
    cost = backlog.cpu / visits.events * 1e6
    _print_row(f"the backlog of {visits.events:,} events", f"{cost:.0f} µs per event, {backlog.peak / 1e6:,.0f} MB")

    visits.catch_up()
    _measure_command(settings, "a start with `--stop-at-end`, with minutes of new events", "worker", "--stop-at-end")

    visits.catch_up()
    _measure_live(settings, visits, minutes)

    manifests = newest_manifests(open_storage(settings["EVIDENCE_LAKE"]))
    state_bytes = sum(file.size for manifest in manifests for file in (*manifest.segments, *manifest.residue))
    open_events = sum(manifest.open_events for manifest in manifests)
    _print_row(f"the files of {open_events:,} open events", f"{state_bytes / 1e9:.2f} GB")

    unit = f"user_{visits.user_at(visits.until):08}"
    _measure_unit(settings, unit)
    _measure_command(settings, "`live_facts` of one unit", "query", f"FROM live_facts WHERE unit_id = '{unit}'")
    _measure_command(settings, "`evidence readout`", "readout", FLAG_KEY)


def _measure_live(settings: Mapping[str, str], visits: Visits, minutes: float) -> None:
    topics = [settings[f"EVIDENCE_{kind.upper()}S_TOPIC"] for kind in KINDS]
    with running(settings) as programs:
        programs.start("evidence_pipeline", "worker")
        programs.start("benchmarks.speed.peers.validator", settings["EVIDENCE_BOOTSTRAP_SERVERS"], _NAME, *topics)
        visits.go_on(min(_WARM_UP_S, 60 * minutes))

        worker, validator = (child_of(process.pid) for process in programs.processes)
        before = cpu_seconds(worker), cpu_seconds(validator)
        visits.go_on(60 * minutes)
        ours = cpu_seconds(worker) - before[0]
        theirs = cpu_seconds(validator) - before[1]

        programs.terminate()
        usage, _ = programs.wait(exit_codes=(0, -signal.SIGTERM))
        log = programs.log()

    _print_row("a live worker", f"{ours / 60 / minutes:.1%} of a core, {usage.peak / 1e6:,.0f} MB")
    _print_row("its CPU, times that of a consumer that only validates", f"{ours / theirs:.2f}")
    _print_row("its closes", f"{log.count('closed through')}")
    _print_row("its longest checkpoint, with the wait", f"{max(map(float, _CHECKPOINT_LINE.findall(log))):.1f} s")
    _print_row("its warnings", f"{log.count(' WARNING ') + log.count(' ERROR ')}")


def _measure_unit(settings: Mapping[str, str], unit: str) -> None:
    """Measure `evidence unit` until it shows the records. What follows reads all units, as a readout does."""
    with running(settings) as programs:
        programs.start("evidence_pipeline", "unit", unit)
        [process] = programs.processes
        cpu = 0.0
        while process.poll() is None and unit not in programs.log():
            with suppress(FileNotFoundError):  # the command has not begun yet, or has ended
                cpu = cpu_seconds(child_of(process.pid))
            time.sleep(0.05)
    _print_row("`evidence unit`, until it shows the records", f"{cpu:.0f} s of CPU")


def _measure_command(settings: Mapping[str, str], name: str, *arguments: str) -> None:
    usage = run_evidence(settings, *arguments, exit_codes=(0, 1))
    _print_row(name, f"{usage.cpu:.0f} s of CPU, {usage.peak / 1e6:,.0f} MB")


def _print_row(name: str, result: str) -> None:
    print(f"| {name} | {result} |", flush=True)


if __name__ == "__main__":
    main()
