"""Faults under load make Prometheus fire the alerts that docs/alerts.md explains."""

import itertools
import json
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from contracts.dead_letters import DLQ_SUFFIX
from operations.status import read_status
from runtime.kafka.topics import TIMEOUT_S, await_brokers, offsets_of
from tests.support.chaos.fleet import Member, fleet_of
from tests.support.deployment.dashboard import queries
from tests.support.deployment.deployment import Deployment, exposure, guardrail, outcome, pair
from tests.support.deployment.prometheus import ALERTS, PrometheusMissing, Server, serving, sixty_times_faster
from tests.support.http_requests import get
from tests.support.kafka.brokers import ApacheKafka
from tests.support.ports import free_port
from tests.support.requirements import missing
from tests.support.waiting import until
from unit_metrics.views import connect

PAUSE_S: Final = 0.01  # between two units
UNITS_PER_HOUR: Final = 5  # of event time: windows close after seconds
EACH_TOPIC_HAS_RECORDS: Final = "min(increase(evidence_records_total[1m])) > 0"
CLEARED: Final = (
    "EvidenceWrongPartitioner",
    "EvidenceRecordsRefused",
    "EvidenceStorageFailing",
    "EvidencePartitionsUnowned",
    "EvidenceWorkerDown",
)


@dataclass
class Load:
    """Publishes units until the end of the block, with the faults that are in `faults`."""

    deployment: Deployment
    faults: set[str] = field(default_factory=set)
    _stop: threading.Event = field(default_factory=threading.Event)

    def run(self) -> None:
        java, python = self.deployment.producer(), self.deployment.producer(partitioner="consistent")
        for number in itertools.count():
            if self._stop.wait(PAUSE_S):
                return
            unit, hour = f"u{number:05d}", number / UNITS_PER_HOUR
            messages = [*pair(unit, hour), guardrail(unit, hour)]
            if number % 3 == 0:
                messages.append(exposure(unit, hour, "candidate"))  # crossover
            if "a schema change" in self.faults and number % 4 == 0:
                messages.append(outcome(unit, hour, eventId=[7]))
            if "late" in self.faults:
                messages.append(outcome(f"late-{unit}", 0))
            wrong = "the wrong partitioner" in self.faults and number % 2 == 0
            self.deployment.produce(python if wrong else java, messages)

    @contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=self.run)
        thread.start()
        try:
            yield
        finally:
            self._stop.set()
            thread.join()


@dataclass(frozen=True)
class Pager:
    """Reads the web pages of a worker and the alerts in Prometheus, as on-call does."""

    worker: Member
    address: str
    prometheus: Server
    deployment: Deployment

    def page(self, path: str) -> tuple[int, str]:
        return get(f"http://{self.address}{path}", timeout_s=10)

    def ready(self) -> bool:
        try:
            return self.page("/readyz")[0] == 200
        except OSError:  # not there yet
            return False

    def reason(self, kind: str) -> str:
        """Wait until /readyz has a reason of this kind; return its message."""

        def found() -> list[str]:
            return [each["message"] for each in json.loads(self.page("/readyz")[1])["reasons"] if each["kind"] == kind]

        self.worker.until(found, f"/readyz: {kind}")
        return found()[0]

    def wait_until_fired(self, *names: str) -> None:
        """Wait until each alert has fired; it may have cleared since, as happens on a slow machine."""
        self.worker.until(lambda: self.prometheus.fired() >= set(names), f"{names}")

    def wait_until_cleared(self, *names: str) -> None:
        self.worker.until(lambda: not self.prometheus.firing() & set(names), f"none of {names}")

    def metrics(self) -> dict[str, float]:
        """Return the samples of a scrape, by name and labels."""
        lines = self.page("/metrics")[1].splitlines()
        return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if not line.startswith("#")}


def test_alerts_fire_and_clear(apache: ApacheKafka, deploy: Callable[..., Deployment], tmp_path: Path) -> None:
    port, full = free_port(), tmp_path / "full"
    deployment = deploy(apache.bootstrap, web_port=port)
    address, load = f"127.0.0.1:{port}", Load(deployment)
    with fleet_of(deployment) as fleet, _prometheus(tmp_path, address) as prometheus:
        pager = Pager(fleet.start(full_while=full), address, prometheus, deployment)
        with load.running():
            pager.worker.until(pager.ready, "a ready worker")
            pager.worker.until(lambda: prometheus.query(EACH_TOPIC_HAS_RECORDS), "records of each topic")
            _telemetry_breaks(pager, load)
            _the_disk_is_full(pager, full)
            pager.wait_until_cleared(*CLEARED)
            assert "EvidenceInternalErrors" not in prometheus.fired()
        pager.worker.until(lambda: deployment.passed() == len(deployment.places()), "all in the lake")
        _metrics_agree_with_the_lake(pager)
        fleet.stop()


def _telemetry_breaks(pager: Pager, load: Load) -> None:
    load.faults |= {"the wrong partitioner", "a schema change", "late"}
    pager.wait_until_fired("EvidenceWrongPartitioner", "EvidenceRecordsRefused", "EvidenceRecordsLate")
    pager.wait_until_fired("EvidenceFactsDoubtful")
    culprits = pager.prometheus.query("topk(1, sum by (partitioner) (evidence_misplaced_total))")
    assert [culprit["metric"]["partitioner"] for culprit in culprits] == ["crc32"]
    for title, expression in queries("10s"):
        assert pager.prometheus.query(expression), f"nothing in the panel {title}: {expression}"
    load.faults.clear()


def _the_disk_is_full(pager: Pager, full: Path) -> None:
    full.touch()
    pager.wait_until_fired("EvidenceStorageFailing")
    assert "No space left on device; free space on its disk" in pager.reason("not_durable")
    assert pager.page("/livez") == (200, '{"live":true,"reasons":[]}')
    full.unlink()
    pager.worker.until(pager.ready, "a ready worker")


def _metrics_agree_with_the_lake(pager: Pager) -> None:
    """Wait until the metrics agree with the lake and with `evidence status`: closes may still run."""

    def differences() -> dict[str, tuple[float, float | None]]:
        expected, metrics = _expected_metrics(pager.deployment), pager.metrics()
        metrics["dead letters"] = sum(
            value for name, value in metrics.items() if name.startswith("evidence_dead_letters")
        )
        return {name: (value, metrics.get(name)) for name, value in expected.items() if metrics.get(name) != value}

    try:
        pager.worker.until(lambda: not differences(), "agreement")
    except AssertionError as failure:
        raise AssertionError(f"{failure}\nthey differ: {differences()}") from None
    metrics = pager.metrics()
    assert metrics['evidence_unjoined_total{reason="late"}'] > 0
    misplaced = sum(value for name, value in metrics.items() if name.startswith("evidence_misplaced_total"))
    rerouted = [row for row in pager.deployment.rows("refused") if row["reason"] == "rerouted"]
    assert misplaced == len(rerouted) > 0


def _expected_metrics(deployment: Deployment) -> dict[str, float]:
    """Return the expected metrics, from the lake's views and `evidence status`."""
    expected: Counter[str] = Counter()
    with closing(connect(deployment.settings.lake)) as lake:
        account = lake.sql("SELECT * FROM account").to_arrow_table().to_pylist()
        facts = lake.sql("SELECT flag_key, unnest(list_append(flags, '')) AS mark FROM facts").fetchall()
    for row in account:
        topic = f'topic="{row["topic"]}"'
        expected[f"evidence_records_total{{{topic}}}"] += row["next_offset"] - row["first_offset"]
        for reason in ("late", "no_exposure"):
            expected[f'evidence_unjoined_total{{reason="{reason}"}}'] += row[reason]
    for (flag, mark), count in Counter(facts).items():
        name = f'marked_facts_total{{flag_key="{flag}",mark="{mark}"}}' if mark else f'facts_total{{flag_key="{flag}"}}'
        expected[f"evidence_{name}"] += count
    until(lambda: read_status(deployment.settings, time.time_ns() // 1000).fine, what="a worker that has caught up")
    status = read_status(deployment.settings, time.time_ns() // 1000)
    for partition in status.partitions:
        labels = f'{{partition="{partition.number}"}}'
        expected[f"evidence_open_events{labels}"] = partition.open_events
        expected[f"evidence_state_bytes{labels}"] = partition.state_bytes
        for topic, lag in partition.lag.items():
            expected[f'evidence_lag_records{{partition="{partition.number}",topic="{topic}"}}'] = lag
    letters = [topic + DLQ_SUFFIX for topic in deployment.settings.topics]
    states = offsets_of(await_brokers(deployment.settings.librdkafka(), TIMEOUT_S), letters)
    expected["dead letters"] = sum(sum(state.end.values()) for state in states.values())
    return dict(expected)


@contextmanager
def _prometheus(home: Path, target: str) -> Iterator[Server]:
    try:
        with serving(home / "prometheus", [target], sixty_times_faster(ALERTS.read_text())) as server:
            yield server
    except PrometheusMissing as absent:
        missing(str(absent))
