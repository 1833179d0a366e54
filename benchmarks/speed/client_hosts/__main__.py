"""Checks the clients in their hosts, or measures the latency that they add while the brokers are down."""

import argparse
import sys
import traceback
import uuid
from functools import partial
from typing import Final

from benchmarks.harness.testbed import start_testbed
from benchmarks.speed.client_hosts import trials
from benchmarks.speed.client_hosts.hosts import HOSTS, build_next
from contracts.wire.columns import KINDS
from runtime.settings import Settings
from tests.support.client.topics import Topics
from tests.support.kafka.brokers import ApacheKafka

LIMIT_MS: Final = 5.0
P50, P99 = 49, 98  # positions among the percentiles


def check(name: str, broker: ApacheKafka) -> bool:
    """Print a line for each trial; return whether all passed."""
    by_title = {
        "brokers up": partial(trials.delivers_everything, name, _new_topics(broker)),
        "brokers down": partial(trials.reports_every_loss, name, "down"),
        "brokers hang": partial(trials.reports_every_loss, name, "hanging"),
        "brokers freeze": partial(trials.outlasts_a_frozen_broker, name, _new_topics(broker), broker),
    }
    if name != "celery":
        by_title["reader leaves"] = partial(trials.ends_a_stream_that_its_reader_left, name, _new_topics(broker))

    has_passed = True
    for title, trial in by_title.items():
        try:
            latency = trial()
            result = "ok" if latency is None else f"ok, after {latency:.0f} ms"
        except Exception:  # noqa: BLE001 - the other trials still run
            traceback.print_exc()
            result = "FAILED"
            has_passed = False
        print(f"{name:24} {title:15} {result}", flush=True)
    return has_passed


def measure(name: str, requests: int) -> bool:
    """Print a host's latencies; return whether the client stays within the limit."""
    baseline, recording = trials.latency_percentiles(name, requests)
    added = recording[P99] - baseline[P99]
    figures = (baseline[P50], recording[P50] - baseline[P50], baseline[P99], added)
    print(f"{name:24}", *(f"{figure:12.2f}" for figure in figures), flush=True)
    return added < LIMIT_MS


def _new_topics(broker: ApacheKafka) -> Topics:
    names = {f"{kind}s_topic": f"{kind}s-{uuid.uuid4().hex}" for kind in KINDS}
    return Topics(Settings(bootstrap_servers=broker.bootstrap, **names))


def main() -> int:
    parser = argparse.ArgumentParser("python -m benchmarks.speed.client_hosts", description=__doc__)
    parser.add_argument("task", choices=("check", "latency"))
    parser.add_argument("--hosts", nargs="+", choices=HOSTS, default=list(HOSTS))
    parser.add_argument("--requests", type=int, default=3000, help="for each latency")
    options = parser.parse_args()
    if "next" in options.hosts:
        build_next()

    if options.task == "check":
        with start_testbed() as testbed:
            results = [check(name, testbed.broker) for name in options.hosts]
    else:
        print(f"{'ms':24}", *(f"{title:>12}" for title in ("p50 without", "added", "p99 without", "added")))
        results = [measure(name, options.requests) for name in options.hosts]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
