"""The relay's metrics for Prometheus, and its web server. All values are read from the relay at each scrape."""

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from aiohttp import web
from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from operations.relay.relay import Relay
from pipeline.clock import Clock
from pipeline.settings import Settings
from pipeline.telemetry.metrics import CONTENT_TYPE, Definition
from pipeline.telemetry.web import WebServer

PORT: Final = 6065
"""Unless `EVIDENCE_WEB_PORT` is set; a worker on the same host needs its own default."""

RELAY_METRICS: Final[Mapping[str, Definition]] = {
    "evidence_relay_records_total": Definition("counter", ("topic",), "Records read from a source topic."),
    "evidence_relay_skipped_total": Definition("counter", ("topic",), "Records that no entry of the file matches."),
    "evidence_relay_events_total": Definition("counter", ("topic", "kind"), "Events published."),
    "evidence_relay_dead_letters_total": Definition(
        "counter", ("topic",), "Records that are unreadable, or lack a field that their event needs."
    ),
    "evidence_relay_absent_values_total": Definition(
        "counter",
        ("file", "field", "reason"),
        "Fields left out of events: `no_value`, `not_in_map` or `wrong_type`.",
    ),
    "evidence_relay_lag_seconds": Definition(
        "gauge", ("topic", "partition"), "Age of the newest relayed event while records wait; otherwise 0."
    ),
    "evidence_relay_paused_partitions": Definition("gauge", (), "Partitions that wait for the schema registry."),
}


class RelayMetrics(Collector):
    """Reads a relay that runs in another thread; so it copies each collection before it iterates."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._clock = Clock()
        self._started_at = self._clock.now()

    def collect(self) -> Iterator[Metric]:
        families = {
            name: (CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily)(
                name, metric.help, labels=metric.labels
            )
            for name, metric in RELAY_METRICS.items()
        }
        for name, labels, value in self._samples():
            families[f"evidence_relay_{name}"].add_metric(labels, value)
        yield from families.values()

    def _samples(self) -> Iterator[tuple[str, list[str], float]]:
        for topic, tally in [*self._relay.publisher.tallies.items()]:
            yield "records_total", [topic], tally.records
            yield "skipped_total", [topic], tally.skipped
            yield "dead_letters_total", [topic], sum([*tally.dead_letters.values()])
            for kind, count in tally.events.items():
                yield "events_total", [topic, kind], count

        absent = Counter[tuple[str, ...]]()
        for source in {*self._relay.sources.values()}:
            for (field, reason), count in [*source.mapping.absent.items()]:
                absent[source.file, field.name, reason] += count
        for labels, count in absent.items():
            yield "absent_values_total", [*labels], count

        partitions = [*self._relay.partitions.items()]
        for (topic, number), partition in partitions:
            lag = 0 if partition.is_at_end else self._clock.now() - (partition.through or self._started_at)
            yield "lag_seconds", [topic, str(number)], max(lag, 0) / 1_000_000
        yield "paused_partitions", [], sum(bool(partition.trouble) for _, partition in partitions)


@contextmanager
def serving_metrics(settings: Settings, relay: Relay) -> Iterator[None]:
    """Serve /metrics and /livez from a thread while the block runs."""
    port = settings.web_port if "web_port" in settings.model_fields_set else PORT
    if not port:
        yield
        return

    registry = CollectorRegistry()
    registry.register(RelayMetrics(relay))
    ProcessCollector(registry=registry)
    server = WebServer(
        {
            "/metrics": lambda: web.Response(body=generate_latest(registry), headers={"Content-Type": CONTENT_TYPE}),
            "/livez": lambda: web.json_response({"live": True, "reasons": []}),
        }
    )
    loop = asyncio.new_event_loop()
    loop.run_until_complete(server.start(settings.web_host, port))
    thread = threading.Thread(target=loop.run_forever, name="web", daemon=True)
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(server.close())
        loop.close()
