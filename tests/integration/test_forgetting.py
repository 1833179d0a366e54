"""Units are forgotten while a worker runs, together with what it has not read or committed yet."""

import json
from collections.abc import Callable

from sinks.storage import open_storage
from tests.support.deployment.deployment import Deployment, exposure, outcome, pair
from tests.support.lake.searching import files_with


def test_a_unit_is_forgotten_while_a_worker_runs(embedded: str, deploy: Callable[..., Deployment]) -> None:
    deployment = deploy(embedded, partitions=1, allowed_lateness="1h", checkpoint_interval="1s")
    with deployment.worker() as worker:
        deployment.publish([*pair("leaves", 0), *pair("stays", 0), exposure("later", 30)])
        worker.until(lambda: len(deployment.rows("facts")) == 2, "two facts")
        deployment.publish([exposure("leaves", 40), exposure("stays", 40)])  # not committed yet
        command = deployment.evidence("forget", "leaves", "--json")
        assert command.returncode == 0, command.stderr
        assert json.loads(command.stdout)["removed"] == {"facts": 1, "joined": 2, "open": 1}
        deployment.publish([outcome("stays", 41), exposure("last", 80)])
        worker.until(lambda: len(deployment.rows("facts")) == 3, "the facts of later windows")
        worker.process.terminate()
        assert worker.wait() == 0
    assert {fact["unit_id"] for fact in deployment.facts()} == {"stays", "later"}
    assert files_with(open_storage(deployment.settings.lake), "leaves") == []
    assert deployment.evidence("verify").returncode == 0
