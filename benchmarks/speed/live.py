"""Measures a worker with default settings under live traffic, beside a consumer that only validates the same records.

The flag file and events are those of `first_release`, with one more rule: a severe issue at the end measures the time
until its signal is in Kafka. Finally, `evidence verify` audits the lake. `--mixed` publishes all spellings of `chat`
instead, without the other consumer.

python -m benchmarks.speed.live [RATE ...] [--minutes 2] [--partitions 12] [--mixed]
"""

import argparse
import random
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from confluent_kafka import Consumer, Producer, TopicPartition

from benchmarks.harness.testbed import Run, Testbed, child_of, cpu_seconds, start_testbed
from benchmarks.workloads.chat import NO_EVENTS, SPELLINGS, call, guardrail
from benchmarks.workloads.first_release import begin_test, flag_file, request
from contracts.wire.columns import KINDS
from operations.publishing import SyntheticMessage
from runtime.kafka.producer import RELIABLE_PRODUCER_OPTIONS
from signals.signal import SIGNALS_TOPIC
from tests.support.commands import run

HEAD: Final = """\
| events/s | worker, % of a core | µs per event | times the validator's CPU | peak MB | severe signal, s | audit |
|---:|---:|---:|---:|---:|---:|---|"""

_SEVERE_RULE: Final = "    severe_quality_issue: {guardrails: [unsafe], confirmed: true}\n"
_CLIENT_OPTIONS: Final = {**RELIABLE_PRODUCER_OPTIONS, "compression.type": "lz4", "linger.ms": 20}
_WARM_UP_S: Final = 20.0
_SIGNAL_S: Final = 10.0  # how long to wait for a signal
_AUDIT_S: Final = 1_800.0
_QUEUED: Final = 50_000
_EVENTS_PER_GUARDRAIL: Final = 50_000


@dataclass
class Service:
    """Publishes requests at a steady rate, with the batching of our Python client."""

    settings: Mapping[str, str]
    rate: int
    events_of: Callable[[int, int, random.Random], Iterator[SyntheticMessage]]
    rng: random.Random = field(default_factory=lambda: random.Random(1))  # noqa: S311 - synthetic

    def __post_init__(self) -> None:
        brokers = self.settings["EVIDENCE_BOOTSTRAP_SERVERS"]
        self.producer = Producer({"bootstrap.servers": brokers, **_CLIENT_OPTIONS})
        self.topics = {kind: self.settings[f"EVIDENCE_{kind.upper()}S_TOPIC"] for kind in KINDS}

    def publish(self, seconds: float) -> int:
        """Publish for `seconds`; return the number of events. A user calls once a minute on average."""
        began = time.time()
        sent = 0
        while (now := time.time()) < began + seconds:
            while sent < (now - began) * self.rate:
                user = self.rng.randrange(30 * self.rate)
                for message in self.events_of(user, int(now * 1_000), self.rng):
                    self.send(message)
                    sent += 1
                if self.rng.random() < 2 / _EVENTS_PER_GUARDRAIL:
                    self.send(guardrail(user, int(now * 1_000), "warning"))
            self.producer.poll(0.005)
        return sent

    def send(self, message: SyntheticMessage) -> None:
        self.producer.produce(self.topics[message.kind], message.value, message.key, headers=[*message.headers])
        if len(self.producer) > _QUEUED:  # on a busy machine
            self.producer.flush(_SIGNAL_S)


def main() -> None:
    """Run the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.live", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("rates", nargs="*", type=int, default=[200, 2_000, 10_000], help="events per second")
    parser.add_argument("--minutes", type=float, default=2, help="for each rate")
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--mixed", action="store_true", help="publish all documented spellings")
    options = parser.parse_args()
    print(HEAD, flush=True)
    with start_testbed() as testbed:
        audits = [_measure(testbed, rate, options) for rate in options.rates]
    sys.exit(not all(audits))


def _measure(testbed: Testbed, rate: int, options: argparse.Namespace) -> bool:
    """Print a row of the table; return whether the audit found nothing."""
    name = f"live{rate}"
    flag = NO_EVENTS if options.mixed else flag_file(_SEVERE_RULE)
    settings = testbed.prepare(name, flag, (), partitions=options.partitions)
    service = Service(settings, rate, _call_in_any_spelling if options.mixed else request)
    with testbed.run(settings) as worker, testbed.run({}) as validator:
        if not options.mixed:
            begin_test(worker.lake)
            validator.start(
                "benchmarks.speed.peers.validator", testbed.broker.bootstrap, name, *service.topics.values()
            )
        worker.start("evidence_pipeline", "worker")
        service.publish(_WARM_UP_S)

        before = _cpu(worker), _cpu(validator)
        began = time.monotonic()
        events = service.publish(60 * options.minutes)
        seconds = time.monotonic() - began
        ours = _cpu(worker) - before[0]
        theirs = _cpu(validator) - before[1]
        delay = _time_signal(service)

        service.producer.flush(30)
        worker.terminate()
        [usage] = worker.wait()
        audit = run(worker.settings, "verify", timeout_s=_AUDIT_S)

    share = ours / seconds
    ratio = f"{ours / theirs:.2f}" if theirs else ""
    print(
        f"| {events / seconds:,.0f} | {100 * share:.1f} | {ours / events * 1e6:.0f} | {ratio} "
        f"| {usage.peak / 1e6:,.0f} | {delay:.1f} | {'failed' if audit.returncode else 'passed'} |",
        flush=True,
    )
    if audit.returncode:
        print(audit.stdout, audit.stderr, file=sys.stderr)
    return not audit.returncode


def _call_in_any_spelling(user: int, ms: int, rng: random.Random) -> Iterator[SyntheticMessage]:
    return call(user, ms, rng.random(), rng.choice([*SPELLINGS]))


def _cpu(programs: Run) -> float:
    return sum(cpu_seconds(child_of(process.pid)) for process in programs.processes)


def _time_signal(service: Service) -> float:
    """Publish a severe issue amid the traffic; return the seconds from the broker's answer until its signal comes."""
    consumer = Consumer({"bootstrap.servers": service.settings["EVIDENCE_BOOTSTRAP_SERVERS"], "group.id": "timer"})
    try:
        topic = consumer.list_topics(SIGNALS_TOPIC, timeout=10).topics[SIGNALS_TOPIC]
        partitions = [TopicPartition(SIGNALS_TOPIC, number) for number in topic.partitions]
        for partition in partitions:
            partition.offset = consumer.get_watermark_offsets(partition, timeout=10)[1]
        consumer.assign(partitions)
        service.publish(1)

        # The service's own producer may be seconds behind while the broker warms up, which is not the worker's delay.
        reviewer = Service(service.settings, 0, request)
        reviewer.send(guardrail(1, int(time.time() * 1_000), "severe"))
        reviewer.producer.flush(_SIGNAL_S)
        began = time.time()
        while time.time() < began + _SIGNAL_S:
            if (message := consumer.poll(0)) is not None and b"severe_quality_issue" in (message.value() or b""):
                return time.time() - began
            service.publish(0.05)
        return float("inf")
    finally:
        consumer.close()


if __name__ == "__main__":
    main()
