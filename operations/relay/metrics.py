"""The relay's metrics for Prometheus, and its web server. All values are read from the relay at each scrape."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from contracts.durations import SECOND
from operations.relay.relay import Relay
from runtime.clock import Clock
from runtime.monitor import ProcessMonitor, PrometheusMetric, PrometheusSample
from runtime.settings import Settings

PORT: Final = 6065
"""The default for `EVIDENCE_WEB_PORT`. It differs from the worker's port, so that both can run on one host."""

_CURRENT_FOR: Final = 10 * SECOND
"""How long a partition has no lag after the relay has reached its end. Leaders confirm the end every few seconds."""

RELAY_METRICS: Final[Mapping[str, PrometheusMetric]] = {
    "evidence_relay_records_total": PrometheusMetric("counter", ("topic",), "Records read from a source topic."),
    "evidence_relay_skipped_total": PrometheusMetric(
        "counter", ("topic",), "Records that no entry of the file matches."
    ),
    "evidence_relay_events_total": PrometheusMetric("counter", ("topic", "kind"), "Events published."),
    "evidence_relay_dead_letters_total": PrometheusMetric(
        "counter", ("topic",), "Records that are unreadable, or lack a field that their event needs."
    ),
    "evidence_relay_absent_values_total": PrometheusMetric(
        "counter",
        ("file", "field", "reason"),
        "Fields left out of events: `no_value`, `not_in_map` or `wrong_type`.",
    ),
    "evidence_relay_lag_seconds": PrometheusMetric(
        "gauge",
        ("topic", "partition"),
        "Age of the newest relayed event while records wait or no leader answers; else 0.",
    ),
    "evidence_relay_invalid_source_files": PrometheusMetric("gauge", ("file",), "1 for a source file with an error."),
    "evidence_relay_paused_partitions": PrometheusMetric("gauge", (), "Partitions that wait for the schema registry."),
}


def relay_samples(relay: Relay) -> Iterator[PrometheusSample]:
    """Yield the current values of `RELAY_METRICS`. The relay runs in another thread, so collections are copied."""
    for topic, tally in [*relay.publisher.tallies.items()]:
        yield "evidence_relay_records_total", [topic], tally.records
        yield "evidence_relay_skipped_total", [topic], tally.skipped
        yield "evidence_relay_dead_letters_total", [topic], sum([*tally.dead_letters.values()])
        for kind, count in tally.events.copy().items():
            yield "evidence_relay_events_total", [topic, kind], count

    for file in relay.files.invalid_files:
        yield "evidence_relay_invalid_source_files", [file], 1

    absent = Counter[tuple[str, ...]]()
    for source in {*relay.sources.values()}:
        for (field, reason), count in [*source.mapping.absent.items()]:
            absent[source.file, field.name, reason] += count
    for labels, count in absent.items():
        yield "evidence_relay_absent_values_total", [*labels], count

    now = Clock().now()
    partitions = [*relay.partitions.items()]
    for (topic, number), partition in partitions:
        relayed_through = partition.relayed_through or relay.started_at  # 0 means that it is not known yet
        is_current = now - partition.confirmed_through <= _CURRENT_FOR
        lag = 0 if is_current else now - relayed_through
        yield "evidence_relay_lag_seconds", [topic, str(number)], max(lag, 0) / 1_000_000
    yield "evidence_relay_paused_partitions", [], sum(bool(partition.pause_reason) for _, partition in partitions)


def serving_metrics(settings: Settings, relay: Relay) -> AbstractContextManager[None]:
    """Serve /metrics and /livez from a thread while the block runs."""
    return ProcessMonitor(RELAY_METRICS, partial(relay_samples, relay)).serving(settings, PORT)
