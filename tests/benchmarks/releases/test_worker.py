"""The worker without Kafka writes a real lake, on the simulated clock."""

from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.releases.owner import Owner
from benchmarks.releases.release import prepare
from benchmarks.releases.rollout import Rollout
from benchmarks.releases.scenario import microseconds_of
from benchmarks.releases.worker import LocalWorker
from contracts.flags import load_contract
from sinks.committing.contract_store import ContractStore
from sinks.storage import LocalStorage
from tests.support.readout.simulated_releases import scenario
from unit_metrics.views import connect

pytestmark = pytest.mark.slow


def test_every_healthy_event_is_in_the_lake_and_none_is_refused(tmp_path: Path) -> None:
    plan, services = prepare(scenario())
    worker = LocalWorker(tmp_path)
    worker.use(load_contract(Owner(scenario(), plan).flag_file(0), "flag.yaml"), 0)
    published = 0
    for day in 1, 2:
        events = services.run(day, [Rollout(0, "ab", 0.5)])
        worker.read(events, day)
        published += len(events)

    with closing(connect(tmp_path)) as lake:
        fates = dict(lake.sql("SELECT fate, count(*) FROM account_offsets GROUP BY fate").fetchall())
    assert fates.keys() == {"joined", "by_unit", "open"}
    assert sum(fates.values()) == published
    assert [release.changed_at for release in ContractStore(LocalStorage(tmp_path)).releases()] == [microseconds_of(0)]
