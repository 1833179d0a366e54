"""Workers killed at every step of a checkpoint, three at a time, under load."""

import random
from collections.abc import Callable

import pytest

from tests.support.chaos.fleet import fleet_of
from tests.support.chaos.forms import IS_LONG
from tests.support.chaos.load import Load
from tests.support.chaos.points import BETWEEN_FILES, STEP_ENDS, Plan
from tests.support.chaos.verdict import judge
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import ApacheKafka

pytestmark = pytest.mark.nightly

WORKERS = 3
SEED = 1


@pytest.mark.timeout(600)  # on busy cores the load lasts longer, and the audit then has more to read
def test_facts_stay_correct_when_workers_are_killed_at_every_step(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(apache.bootstrap)
    points = [*STEP_ENDS, *BETWEEN_FILES]
    random.Random(SEED).shuffle(points)  # noqa: S311
    points = points if IS_LONG else points[::3]  # other tests try all steps in memory
    with fleet_of(deployment) as fleet:
        with Load(deployment, SEED) as load:
            while points:
                together = [fleet.start(Plan(points.pop())) for _ in range(min(WORKERS, len(points)))]
                for member in together:
                    member.wait_for_kill()
        deployment.read_to_end("--close-windows")
    judge(deployment, load.expected)
