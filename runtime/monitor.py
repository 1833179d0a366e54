"""Serves /metrics and /livez from a thread, for processes without an event loop: the relay and the responder."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from runtime.settings import Settings
from runtime.web_server import WebServer
from sinks.event_loop import EventLoopThread


class PrometheusMetric(NamedTuple):
    """The type, labels and help text of a Prometheus metric. A metric's name ends in its base unit."""

    kind: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    help: str


PrometheusSample = tuple[str, list[str], float]
"""The name of a metric, the values of its labels, and its value."""


@dataclass(eq=False)
class ProcessMonitor(Collector):
    """Serves the metrics and health of a process, calling `samples` or `why_not_live` for each request."""

    definitions: Mapping[str, PrometheusMetric]
    samples: Callable[[], Iterable[PrometheusSample]]
    why_not_live: Callable[[], list[str]] = list

    def collect(self) -> Iterator[Metric]:
        families = {}
        for name, metric in self.definitions.items():
            family = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
            families[name] = family(name, metric.help, labels=metric.labels)
        for name, labels, value in self.samples():
            families[name].add_metric(labels, value)
        yield from families.values()

    @contextmanager
    def serving(self, settings: Settings, default_port: int) -> Iterator[None]:
        """Serve while the block runs. Each kind of process has its own default port, so that they can share a host."""
        port = settings.web_port if "web_port" in settings.model_fields_set else default_port
        if not port:
            yield
            return

        registry = CollectorRegistry()
        registry.register(self)
        ProcessCollector(registry=registry)

        server = WebServer(partial(generate_latest, registry), {"live": self.why_not_live})
        with closing(EventLoopThread()) as loop:
            loop.run(server.start(settings.web_host, port))
            try:
                yield
            finally:
                loop.run(server.close())
