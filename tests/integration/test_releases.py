"""Simulated releases, sent through Kafka and the real worker, end with the correct decision."""

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from time import time_ns

import pytest

from benchmarks.releases.figures import grade
from benchmarks.releases.release import History, play
from benchmarks.releases.replay import describe
from benchmarks.releases.scenario import Scenario, microseconds_of
from benchmarks.releases.services import Event
from contracts.durations import MINUTE
from contracts.flags import Contract
from operations.publishing import SyntheticMessage
from sinks.committing.contract_store import ContractStore
from sinks.storage import LocalStorage
from tests.support.deployment.deployment import Deployment, RunningWorker
from tests.support.kafka.brokers import ApacheKafka
from tests.support.readout.simulated_releases import scenario

pytestmark = pytest.mark.nightly


class KafkaWorker:
    """The simulator's `Worker`, as a process that reads Kafka. It starts with the first flag file."""

    def __init__(self, deployment: Deployment, running: ExitStack) -> None:
        self.lake = Path(deployment.settings.lake)
        self._deployment = deployment
        self._running = running
        self._producer = deployment.producer()
        self._process: RunningWorker | None = None
        self._published = 0

    def use(self, contract: Contract, day: int) -> None:
        # The worker would date the edit by its own clock, so the lake gets it first, and the file the same time.
        ContractStore(LocalStorage(self.lake)).backdate(contract, microseconds_of(day), "simulator")
        edited = self._deployment.home / "edited.yaml"
        edited.write_text(contract.text)
        os.utime(edited, ns=(microseconds_of(day) * 1_000,) * 2)
        edited.replace(self._deployment.home / "flags" / "route.yaml")

        if self._process is None:
            self._process = self._running.enter_context(self._deployment.worker())
        else:
            self._process.wait_for(f"using version {contract.version}")

    def read(self, events: Sequence[Event], day: int) -> None:
        now_ms = time_ns() // 1_000_000  # brokers delete old records
        messages = (SyntheticMessage(event.kind, event.unit_id.encode(), event.value, now_ms) for event in events)
        self._deployment.produce(self._producer, messages)
        self._published += len(events)
        watermark = microseconds_of(events[-1].arrival) - 2 * MINUTE

        def is_in_the_lake() -> bool:
            if self._deployment.passed() < self._published:
                return False
            return (self._deployment.manifests()[0].watermark or 0) >= watermark

        self._process.until(is_in_the_lake, f"the events of day {day}")


def test_simulated_releases_end_with_the_correct_decision(apache: ApacheKafka, tmp_path: Path) -> None:
    """They run at the same time, because each mostly waits for its worker to reload the flag file."""
    releases = {
        "better": scenario(truth="better", first_share=0.2, drift=0.2),
        "worse": scenario(truth="worse", worse_metric="solved", fallback_share=0.05, editing="late"),
        "fails": scenario(truth="fails", unit="user", window_days=1, weekend_traffic=0.5),
    }

    def through_kafka(name: str, release: Scenario) -> History:
        with ExitStack() as running:
            deployment = Deployment.make(apache.bootstrap, tmp_path / name, partitions=1)
            return play(release, KafkaWorker(deployment, running))

    with ThreadPoolExecutor(len(releases)) as pool:
        histories = [*pool.map(through_kafka, releases, releases.values())]

    report = "\n".join(line for history in histories for line in describe(history))
    assert [history.ending for history in histories] == ["default", "rolled_back", "rolled_back"], report
    assert not any(is_wrong for history in histories for is_wrong in grade(history).values()), report
