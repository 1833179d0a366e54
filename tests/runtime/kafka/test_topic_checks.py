"""The checks of topics. Each test changes a valid set of topics in one way and expects one problem."""

from collections.abc import Mapping
from dataclasses import replace
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, KafkaException

from contracts.flags import ContractBook
from pipeline.checks.topic_watch import TopicSettingsWatch
from runtime.kafka import topics
from runtime.kafka.topic_checks import ENVELOPE_BYTES, TopicDescription, TopicProblem, topic_problems
from runtime.settings import Settings

SOURCES = ("exposures", "outcomes", "guardrails")
HOUR_MS = 3_600_000
NEEDED_MS = 25 * HOUR_MS


def topic(name: str, partitions: int, retention_ms: int, message_bytes: int) -> TopicDescription:
    configs = {
        "cleanup.policy": "delete",
        "max.message.bytes": str(message_bytes),
        "message.timestamp.type": "CreateTime",
        "retention.bytes": "-1",
        "retention.ms": str(retention_ms),
    }
    return TopicDescription(name, f"id of {name}", dict.fromkeys(range(partitions), True), configs)


def fit() -> dict[str, TopicDescription]:
    """Make six topics without any problem."""
    sources = [topic(name, 12, NEEDED_MS + 1, 1_000_000) for name in SOURCES]
    letters = [topic(f"{name}.dlq", 12, 2 * NEEDED_MS, 1_000_000 + ENVELOPE_BYTES) for name in SOURCES]
    return {topic.name: topic for topic in (*sources, *letters)}


def configured(name: str, configs: Mapping[str, str]) -> dict[str, TopicDescription]:
    """Make topics without problems, then change the configuration of one."""
    topics = fit()
    return topics | {name: replace(topics[name], configs={**topics[name].configs, **configs})}


def summary(problems: list[TopicProblem]) -> list[tuple[str, str]]:
    return [(problem.severity, problem.topic) for problem in problems]


def test_correctly_configured_topics_have_no_problem() -> None:
    assert topic_problems(SOURCES, fit(), NEEDED_MS) == []


@pytest.mark.parametrize("name", ["outcomes", "outcomes.dlq"])
def test_missing_topic_is_an_error(name: str) -> None:
    topics = fit()
    del topics[name]
    (problem,) = topic_problems(SOURCES, topics, NEEDED_MS)
    assert problem == TopicProblem("error", name, "does not exist", "run: evidence topics create")


def test_unequal_partition_counts_are_one_error_for_all_topics() -> None:
    """It is not known which of the three is wrong."""
    topics = fit()
    for name in ("guardrails", "guardrails.dlq"):
        topics[name] = replace(topics[name], leaders=dict.fromkeys(range(8), True))
    problems = topic_problems(SOURCES, topics, NEEDED_MS)
    assert summary(problems) == [("error", name) for name in SOURCES]
    assert problems[0].message == "partition counts differ: exposures 12, outcomes 12, guardrails 8"


def test_dead_letter_topic_has_the_partitions_of_its_source() -> None:
    topics = fit()
    topics["outcomes.dlq"] = replace(topics["outcomes.dlq"], leaders={0: True})
    (problem,) = topic_problems(SOURCES, topics, NEEDED_MS)
    assert (problem.severity, problem.topic) == ("note", "outcomes.dlq")
    assert problem.remedy == "add partitions: kafka-topics.sh --alter --topic outcomes.dlq --partitions 12"


def test_topic_with_fewer_replicas_than_must_be_in_sync_is_an_error() -> None:
    (problem,) = topic_problems(SOURCES, configured("outcomes", {"min.insync.replicas": "2"}), NEEDED_MS)
    assert problem.message == "accepts no records: min.insync.replicas is 2, but the replication factor is 1"


def test_single_replica_is_a_problem_only_if_there_are_more_brokers() -> None:
    problems = topic_problems(SOURCES, fit(), NEEDED_MS, brokers=3)
    assert {problem.severity for problem in problems} == {"warning"}
    assert len(problems) == 6


def test_partition_without_leader_is_an_error() -> None:
    topics = fit()
    topics["outcomes"] = replace(topics["outcomes"], leaders=dict.fromkeys(range(12), True) | {3: False, 5: False})
    (problem,) = topic_problems(SOURCES, topics, NEEDED_MS)
    assert (problem.severity, problem.message) == ("error", "no leader for partition 3, 5")


@pytest.mark.parametrize(
    ("name", "configs", "severity"),
    [
        pytest.param("exposures", {"retention.ms": str(NEEDED_MS)}, "error", id="kept-no-longer-than-a-window"),
        pytest.param("exposures", {"cleanup.policy": "compact"}, "error", id="compacted"),
        pytest.param("exposures", {"cleanup.policy": "compact,delete"}, "error", id="compacted-and-deleted"),
        pytest.param("exposures.dlq", {"cleanup.policy": "compact"}, "error", id="dead-letters-compacted"),
        pytest.param("exposures", {"retention.bytes": "1000"}, "note", id="cut-by-size"),
        pytest.param("exposures", {"message.timestamp.type": "LogAppendTime"}, "note", id="stamped-on-arrival"),
        pytest.param("exposures", {"unclean.leader.election.enable": "true"}, "warning", id="overwritten"),
        pytest.param("exposures.dlq", {"unclean.leader.election.enable": "true"}, "warning", id="letters-overwritten"),
        pytest.param("exposures", {"message.timestamp.before.max.ms": "3600000"}, "warning", id="old-ones-refused"),
        pytest.param("exposures.dlq", {"retention.ms": str(NEEDED_MS)}, "warning", id="dead-letters-go-first"),
        pytest.param("exposures.dlq", {"max.message.bytes": "1000000"}, "warning", id="dead-letters-too-large"),
    ],
)
def test_unsuitable_topic_configuration_is_reported(name: str, configs: dict[str, str], severity: str) -> None:
    assert summary(topic_problems(SOURCES, configured(name, configs), NEEDED_MS)) == [(severity, name)]


@pytest.mark.parametrize(
    ("name", "configs"),
    [
        pytest.param("exposures.dlq", {"retention.ms": "-1"}, id="dead-letters-kept-for-ever"),
        pytest.param(
            "exposures.dlq", {"message.timestamp.type": "LogAppendTime"}, id="dead-letters-stamped-on-arrival"
        ),
    ],
)
def test_suitable_topic_configuration_is_accepted(name: str, configs: dict[str, str]) -> None:
    assert topic_problems(SOURCES, configured(name, configs), NEEDED_MS) == []


def test_unlimited_source_retention_needs_unlimited_dead_letter_retention() -> None:
    (problem,) = topic_problems(SOURCES, configured("exposures", {"retention.ms": "-1"}), NEEDED_MS)
    assert (problem.severity, problem.topic) == ("warning", "exposures.dlq")
    assert problem.remedy == "set retention.ms=-1 on exposures.dlq"


def test_a_broker_that_reports_no_configuration_gives_only_notes() -> None:
    topics = {name: replace(topic, configs={}) for name, topic in fit().items()}
    assert {problem.severity for problem in topic_problems(SOURCES, topics, NEEDED_MS)} == {"note"}


def test_problems_are_sorted_by_severity() -> None:
    topics = configured("exposures", {"retention.bytes": "1000"})
    del topics["guardrails.dlq"]
    assert summary(topic_problems(SOURCES, topics, NEEDED_MS)) == [("error", "guardrails.dlq"), ("note", "exposures")]


def test_a_broker_that_goes_away_during_the_check_does_not_stop_the_worker(monkeypatch) -> None:
    def list_topics(**_):
        raise KafkaException(KafkaError(KafkaError._TRANSPORT))  # noqa: SLF001

    monkeypatch.setattr(topics, "await_brokers", lambda _: SimpleNamespace(list_topics=list_topics))
    monkeypatch.setattr(topics, "_describe", lambda *_: {})
    watch = TopicSettingsWatch(Settings(bootstrap_servers="unused:1"))
    watch.problems = earlier = [TopicProblem("error", "outcomes", "is compacted", "delete instead", "cleanup.policy")]
    watch.refresh(ContractBook([]))
    assert watch.problems == earlier
