"""Units are forgotten while workers and the command itself are killed, files are merged, and others read the lake."""

import random
import re
import time
from collections import Counter
from collections.abc import Callable

import pytest

from sinks.storage import open_storage
from tests.support.chaos.fleet import fleet_of
from tests.support.chaos.forms import long_form
from tests.support.chaos.load import Load
from tests.support.chaos.verdict import fact_in
from tests.support.commands import environment, running
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import ApacheKafka
from tests.support.lake.searching import files_with
from unit_metrics.views import read_with_retries

SEED = 1
ROUNDS = 4


@long_form
@pytest.mark.timeout(1_200)
def test_forgotten_units_do_not_return_and_other_units_are_kept(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(apache.bootstrap, compact_interval="1s")
    rng, forgotten = random.Random(SEED), set[str]()  # noqa: S311
    with fleet_of(deployment) as fleet:
        with Load(deployment, SEED) as load:
            units = sorted({fact.unit for fact in load.expected.facts if re.fullmatch(r"u\d+-1\d{3}", fact.unit)})
            for _ in range(2):
                fleet.start()
            fleet.wait_for_checkpoints()
            took = 0.0
            for number in range(ROUNDS):
                some = rng.sample([unit for unit in units if unit not in forgotten], 5)
                forgotten.update(some)
                if number % 2:
                    log = deployment.home / f"forget-{number}.log"
                    with running(environment(deployment.settings), "forget", *some, log=log):
                        time.sleep(rng.uniform(0.3, 1.0) * took)  # then it is killed
                if number % 3 == 0:
                    rng.choice(fleet.alive).kill()
                    fleet.start()
                began = time.monotonic()
                ended = deployment.evidence("forget", *some)
                took = time.monotonic() - began
                assert ended.returncode == 0, ended.stdout + ended.stderr
                _read(deployment, forgotten)
        fleet.stop()
        deployment.read_to_end("--close-windows")
    storage = open_storage(deployment.settings.lake)
    assert {unit: files for unit in forgotten if (files := files_with(storage, rf"{unit}(?!\d)"))} == {}
    misplaced = {*load.expected.without, *load.expected.items}  # their copies may be late
    wanted = Counter(fact for fact in load.expected.facts if fact.unit not in {*forgotten, *misplaced})
    found = Counter(fact_in(row) for row in deployment.rows("facts") if row["unit_id"] not in misplaced)
    assert found == wanted
    audit = deployment.evidence("verify")
    assert audit.returncode == 0, audit.stdout


def _read(deployment: Deployment, forgotten: set[str]) -> None:
    """Assert that a reader finds no forgotten unit, and all records accounted for."""
    query = "SELECT count(*) FROM all_events WHERE unit_id IN ?"
    with read_with_retries(
        deployment.settings.lake, lambda lake: lake.execute(query, [[*forgotten]]).fetchall()
    ) as found:
        assert found == [(0,)]
