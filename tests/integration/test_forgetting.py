"""Units are forgotten while a worker runs, together with what it has not read or committed yet."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from operations.forget.restoring import read_copies
from runtime.kafka.ranges import read_ranges
from runtime.kafka.topics import await_brokers, check_forgotten_topic
from sinks.storage import open_storage
from tests.support.commands import environment, run
from tests.support.deployment.deployment import Deployment, exposure, outcome, pair
from tests.support.importing_user import User, tickets
from tests.support.kafka.brokers import ApacheKafka
from tests.support.lake.searching import files_with
from tests.support.waiting import until


def test_a_unit_is_forgotten_while_a_worker_runs(embedded: str, deploy: Callable[..., Deployment]) -> None:
    deployment = deploy(embedded, partitions=1, allowed_lateness="1h", checkpoint_interval="1s")
    with deployment.worker() as worker:
        deployment.publish([*pair("leaves", 0), *pair("stays", 0), exposure("later", 30)])
        worker.until(lambda: len(deployment.rows("facts")) == 2, "two facts")
        deployment.publish([exposure("leaves", 40), exposure("stays", 40)])  # not committed yet
        command = deployment.evidence("forget", "leaves", "--json")
        assert command.returncode == 0, command.stderr
        assert json.loads(command.stdout)["removed"] == {"facts": 1, "joined": 2, "open": 1}
        assert json.loads(command.stdout)["notes"] == []
        deployment.publish([outcome("stays", 41), exposure("last", 80)])
        worker.until(lambda: len(deployment.rows("facts")) == 3, "the facts of later windows")
        worker.process.terminate()
        assert worker.wait() == 0
    assert {fact["unit_id"] for fact in deployment.facts()} == {"stays", "later"}
    assert files_with(open_storage(deployment.settings.lake), "leaves") == []
    assert deployment.evidence("verify").returncode == 0


@pytest.mark.nightly(except_for=["backup"])
@pytest.mark.parametrize("start", ["backup", "new lake"])
def test_kafka_alone_tells_a_restored_lake_who_was_forgotten(
    apache: ApacheKafka, deploy: Callable[..., Deployment], start: str
) -> None:
    deployment = deploy(apache.bootstrap, partitions=1)
    lake = Path(deployment.settings.lake)
    deployment.publish([*pair("leaves", 0), *pair("stays", 0)])
    deployment.read_to_end()
    shutil.copytree(lake, deployment.home / "backup")
    assert deployment.evidence("forget", "leaves").returncode == 0
    assert deployment.evidence("verify").returncode == 0
    assert "leaves" not in str(read_copies(deployment.settings))

    shutil.rmtree(lake)
    if start == "backup":
        shutil.copytree(deployment.home / "backup", lake)
        audit = deployment.evidence("verify")
        assert (audit.returncode, "evidence forget --restored" in audit.stderr) == (1, True)
    else:
        deployment = deployment.with_settings(group=f"{deployment.settings.group}-new")
        deployment.read_to_end()

    assert deployment.evidence("forget", "--restored").returncode == 0
    assert files_with(open_storage(str(lake)), "leaves") == []
    assert files_with(open_storage(str(lake)), "stays")
    assert deployment.evidence("verify").returncode == 0


def test_a_lake_of_local_imports_forgets_without_kafka(tmp_path: Path) -> None:
    user = User(tmp_path)  # whose brokers' address has no server
    user.imports("x.csv", *tickets(10, ticket=lambda n, _: f"ticket{n}"))
    command = run(environment(user.settings), "forget", "ticket3", "--json")
    assert command.returncode == 0, command.stderr
    assert json.loads(command.stdout)["notes"] == []
    assert files_with(open_storage(user.settings.lake), "ticket3") == []


def test_a_restored_lake_of_local_imports_asks_for_the_damaged_lake(tmp_path: Path) -> None:
    user = User(tmp_path)
    lake, variables = Path(user.settings.lake), environment(user.settings)
    user.imports("x.csv", *tickets(10, ticket=lambda n, _: f"ticket{n}"))
    backup = shutil.copytree(lake, tmp_path / "backup")
    assert run(variables, "forget", "ticket3").returncode == 0
    damaged = lake.rename(tmp_path / "damaged")
    backup.rename(lake)

    command = run(variables, "forget", "--restored")
    assert (command.returncode, "add --damaged-lake" in command.stderr) == (2, True)
    assert run(variables, "forget", "--restored", "--damaged-lake", str(damaged)).returncode == 0
    assert files_with(open_storage(str(lake)), "ticket3") == []


@pytest.mark.nightly
def test_settings_that_lose_deletions_are_reported_and_compaction_loses_none(apache, deploy):
    deployment = deploy(apache.bootstrap, partitions=1)
    settings = deployment.settings
    topic = settings.forgotten_topic
    admin = await_brokers(settings.librdkafka())

    def configure(policy, problems):
        configs = {"cleanup.policy": policy, "retention.ms": "604800000"}
        entries = [ConfigEntry(*config, incremental_operation=AlterConfigOpType.SET) for config in configs.items()]
        resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=entries)
        admin.incremental_alter_configs([resource])[resource].result()
        until(lambda: [problem.setting for problem in check_forgotten_topic(settings)] == problems)

    assert [problem.severity for problem in check_forgotten_topic(settings)] == ["note"]
    assert topic in deployment.evidence("topics", "create").stdout
    until(lambda: check_forgotten_topic(settings) == [])
    deployment.publish([*pair("first", 0), *pair("second", 0)])
    deployment.read_to_end()

    configure("compact,delete", ["retention.ms"])
    assert deployment.evidence("topics", "check").returncode == 1
    assert f"set retention.ms=-1 on {topic}" in deployment.evidence("forget", "first").stdout

    configure("compact", [])
    assert topic not in deployment.evidence("forget", "second").stdout
    records = [*read_ranges(settings, {(topic, 0): range(2)})]
    assert len({record.key() for record in records}) == 2
