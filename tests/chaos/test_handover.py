"""Workers that join and leave under load, with clocks that jump."""

from collections.abc import Callable

from tests.support.chaos.fleet import Fleet, Member, fleet_of
from tests.support.chaos.forms import long_form
from tests.support.chaos.load import MINUTE, Load
from tests.support.chaos.verdict import judge
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import ApacheKafka

LEAVING = (0, -2, 0)  # the oldest worker, the second newest, the oldest


@long_form
def test_facts_stay_correct_while_workers_join_and_leave(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    """Each worker that joins gets partitions from the others; each one that leaves ends with exit code 0."""
    deployment = deploy(apache.bootstrap)
    with fleet_of(deployment) as fleet:
        with Load(deployment, 3) as load:
            _join(fleet, 0)
            for number, leaving in enumerate(LEAVING, start=1):
                _join(fleet, number)
                leaver = fleet.alive[leaving]
                assert leaver.stop() == 0, leaver.output()
            fleet.wait_for_checkpoints()
        fleet.stop()
        deployment.read_to_end("--close-windows")
    judge(deployment, load.expected)


@long_form
def test_stopping_a_worker_during_a_backlog_loses_nothing(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(apache.bootstrap)
    with fleet_of(deployment) as fleet:
        with Load(deployment, 4, prelude=120 * MINUTE) as load:
            for _ in range(2):
                member = fleet.start()
                member.wait_for(": checkpoint")
                assert member.stop() == 0, member.output()
        deployment.read_to_end("--close-windows")
    judge(deployment, load.expected)


def _join(fleet: Fleet, number: int) -> Member:
    member = fleet.start(clock=number)
    member.wait_for(": checkpoint")
    return member
