"""Contracts and topics that change between the crash of a worker and the start of the next, or under a worker."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future

import pytest
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from tests.support.chaos.fleet import fleet_of
from tests.support.chaos.forms import long_form
from tests.support.chaos.load import FLAG, Load
from tests.support.chaos.points import Plan
from tests.support.chaos.verdict import judge
from tests.support.deployment.deployment import Deployment, exposure, outcome, pair
from tests.support.kafka.brokers import ApacheKafka
from tests.support.pipeline import lab
from tests.support.waiting import until


@long_form
def test_recovery_is_correct_after_flag_files_change_during_a_crash(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    """Records since the last checkpoint are read under the new version; open windows keep their version."""
    deployment = deploy(apache.bootstrap)
    with fleet_of(deployment) as fleet:
        with Load(deployment, 9) as load:
            for number, point in enumerate(("after stage", "before publish", "after prune")):
                fleet.start(Plan(point, nth=8)).wait_for_kill()
                (deployment.home / "flags" / "route.yaml").write_text(f"{FLAG}# version {number + 2}\n")
        deployment.read_to_end("--close-windows")
    judge(deployment, load.expected)
    assert len({fact["contract_version"] for fact in deployment.facts() if fact["flag_key"] == "route"}) >= 3


@pytest.mark.nightly
def test_a_crash_after_sending_dead_letters_loses_nothing(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    """The retry finds the missing exposure: the dead letter was spurious, but the lake is correct."""
    deployment = deploy(apache.bootstrap, partitions=1, flag=lab.FLAG, checkpoint_interval="60s", close_interval="60s")
    deployment.publish([outcome("u1", 1), *pair("u2", 200)])
    with fleet_of(deployment) as fleet:  # with one checkpoint, at the end
        fleet.start(Plan("after flush"), "--stop-at-end", "--close-windows").wait_for_kill()
    assert [letter.reason for letter in deployment.letters()] == ["no_exposure"]
    assert not deployment.manifests()
    deployment.publish([exposure("u1", 0.5)])
    deployment.read_to_end("--close-windows")
    assert [letter.reason for letter in deployment.letters()] == ["no_exposure"]
    assert deployment.fates() == {"joined": 4}
    assert [fact["outcomes"] for fact in deployment.facts()] == [1, 1]


def _recreate(admin: AdminClient, topic: str) -> None:
    _done(admin.delete_topics([topic]))
    until(lambda: topic not in admin.list_topics(timeout=5).topics, what="the topic is gone")
    _done(admin.create_topics([NewTopic(topic, 6, 1)]))


def _add_partitions(admin: AdminClient, topic: str) -> None:
    _done(admin.create_partitions([NewPartitions(topic, 7)]))


def _delete(admin: AdminClient, topic: str) -> None:
    _done(admin.delete_topics([topic]))


def _done(answers: Mapping[object, Future[object]]) -> None:
    for answer in answers.values():
        answer.result()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("change", "messages"),
    [
        pytest.param(_recreate, ["was deleted and recreated", "does not exist"], id="a topic made again"),
        pytest.param(_add_partitions, ["partition counts differ", "has 7 partitions"], id="more partitions"),
        pytest.param(_delete, ["does not exist", "evidence topics create"], id="a topic deleted"),
    ],
)
def test_a_worker_exits_with_an_error_if_its_topics_change(
    apache: ApacheKafka,
    deploy: Callable[..., Deployment],
    change: Callable[[AdminClient, str], None],
    messages: Sequence[str],
) -> None:
    """The worker ends with one line that says what happened and what to do."""
    deployment = deploy(apache.bootstrap, flag=lab.FLAG)
    deployment.publish(pair("u1", 0))
    with fleet_of(deployment) as fleet:
        member = fleet.start()
        until(lambda: deployment.passed() == 2, what="checkpoints")
        before = deployment.places_with_fate()
        change(AdminClient(deployment.settings.librdkafka()), deployment.topic("guardrail"))
        assert member.wait() == 1, member.output()
        [line] = [line for line in member.output().splitlines() if line.startswith("evidence: ")]
        assert any(message in line for message in messages), line
        assert "Traceback" not in member.output()
        assert deployment.places_with_fate() == before
