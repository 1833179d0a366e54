"""Checks the topics as the brokers describe them. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from contracts.dead_letters import DLQ_SUFFIX
from contracts.durations import Duration

DLQ_RETENTION_FACTOR: Final = 2
"""A dead-letter topic is created with this multiple of the retention of its event topic."""

ENVELOPE_BYTES: Final = 65_536
"""The headers of a dead letter may make it this much larger than its record."""

MAX_FETCH_SILENCE: Final[Duration] = 60_000_000
"""The longest time without a fetch. Topics are fetched twice a second, and a broker failover is shorter."""

END_TRANSACTION: Final = "restart its producer, or find and abort it with kafka-transactions.sh"
"""The fix for a transaction that stays open."""

DEFAULT_MESSAGE_BYTES: Final = 1_048_588
"""Kafka's default for `max.message.bytes`: 1 MiB and the overhead of a batch."""


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic as the brokers describe it."""

    name: str
    topic_id: str
    leaders: Mapping[int, bool]
    """By partition: whether it has a leader."""
    configs: Mapping[str, str] = field(default_factory=dict)
    """The topic's configuration; empty if this user is not permitted to read it."""
    replicas: int = 1
    """The smallest replica count of any partition."""

    @property
    def partitions(self) -> int:
        return len(self.leaders)

    @property
    def message_bytes(self) -> int:
        """Size limit of a batch; Kafka's default if it is unknown."""
        return self.config_number("max.message.bytes", DEFAULT_MESSAGE_BYTES)

    @property
    def retention_ms(self) -> int | None:
        """How long the topic keeps records; None if the retention is unlimited or unknown."""
        retention = self.config_number("retention.ms", -1)
        return None if retention < 0 else retention

    def config_number(self, name: str, default: int) -> int:
        """Return a configured number."""
        return int(self.configs.get(name, default))


@dataclass(frozen=True, slots=True)
class TopicProblem:
    """What is wrong with a topic, and what fixes it.

    An `error` loses data or makes it wrong, a `warning` may do so, and a `note` is about something that is harmless,
    depends on the traffic or could not be checked.
    """

    severity: Literal["error", "warning", "note"]
    topic: str
    message: str
    remedy: str
    setting: str = ""
    """The topic's setting, if the problem is a setting that loses events or may do so."""


def topic_problems(
    sources: Sequence[str],
    topics: Mapping[str, TopicDescription],
    needed_ms: int,
    *,
    others: Sequence[str] = (),
    brokers: int = 1,
) -> list[TopicProblem]:
    """Return the problems of the topics `sources`, their dead-letter topics and the topics `others`, worst first.

    `topics` has the existing topics by name. `needed_ms` is the required retention, and `brokers` the number of
    brokers.
    """
    problems: list[TopicProblem] = []
    counts = {name: topics[name].partitions for name in sources if name in topics}
    if len(set(counts.values())) > 1:
        listing = ", ".join(f"{name} {count}" for name, count in counts.items())
        remedy = (
            f"give all three {max(counts.values())} partitions: kafka-topics.sh --alter, then evidence topics adopt"
        )
        problems += [TopicProblem("error", name, f"partition counts differ: {listing}", remedy) for name in counts]
    dlq_names = [name + DLQ_SUFFIX for name in sources if name in topics]  # skipped if their source topic is missing
    for name in (*sources, *dlq_names, *others):
        if name not in topics:
            problems.append(TopicProblem("error", name, "does not exist", "run: evidence topics create"))
    for name in sources:
        if source := topics.get(name):
            problems += _check_source(source, needed_ms)
            if dlq := topics.get(name + DLQ_SUFFIX):
                problems += _check_dlq(source, dlq)
    for topic in topics.values():
        problems += _check_common(topic, brokers)
    return sorted(problems, key=lambda problem: ("error", "warning", "note").index(problem.severity))


def too_few_partitions(source: TopicDescription, dlq: TopicDescription) -> TopicProblem | None:
    """Return the problem if the dead letters of some partitions of `source` have no partition in `dlq`."""
    if dlq.partitions >= source.partitions:
        return None
    message = f"has fewer partitions ({dlq.partitions}) than {source.name} ({source.partitions})"
    remedy = f"add partitions: kafka-topics.sh --alter --topic {dlq.name} --partitions {source.partitions}"
    return TopicProblem("note", dlq.name, message, remedy)


def forgotten_topic_problems(topic: TopicDescription, brokers: int) -> Iterator[TopicProblem]:
    """Yield the problems of the topic of deletions. It may be compacted, since its records have distinct keys."""
    yield from (problem for problem in _check_common(topic, brokers) if problem.setting != "cleanup.policy")
    for limit in ("retention.ms", "retention.bytes"):
        if "delete" in topic.configs.get("cleanup.policy", "") and topic.config_number(limit, -1) >= 0:
            message = "deletes old records, so a restore can bring forgotten users back"
            yield TopicProblem("error", topic.name, message, f"set {limit}=-1 on {topic.name}", limit)


def relay_topic_problems(topic: TopicDescription, brokers: int) -> Iterator[TopicProblem]:
    """Yield the problems of the relay's dead-letter topic."""
    for problem in _check_common(topic, brokers):
        is_compacted = problem.setting == "cleanup.policy"
        yield (
            replace(problem, message="is compacted, which keeps only the relay's last note")
            if is_compacted
            else problem
        )


def _check_common(topic: TopicDescription, brokers: int) -> Iterator[TopicProblem]:
    name = topic.name
    configs = topic.configs
    if leaderless := ", ".join(str(partition) for partition, has_leader in topic.leaders.items() if not has_leader):
        yield TopicProblem("error", name, f"no leader for partition {leaderless}", "start the brokers that have it")
    if not configs:
        remedy = "give this user permission to describe topic configurations, or check them yourself"
        yield TopicProblem("note", name, "its configuration cannot be read", remedy)
    if "compact" in configs.get("cleanup.policy", ""):
        message = "is compacted, which deletes earlier records of a unit"
        yield TopicProblem("error", name, message, f"set cleanup.policy=delete on {name}", "cleanup.policy")
    if (in_sync := topic.config_number("min.insync.replicas", 1)) > topic.replicas:
        message = (
            f"accepts no records: min.insync.replicas is {in_sync}, but the replication factor is {topic.replicas}"
        )
        yield TopicProblem(
            "error", name, message, f"set min.insync.replicas={topic.replicas} on {name}", "min.insync.replicas"
        )
    if topic.replicas == 1 < brokers:
        message = "has one replica, so its records are lost if one broker's disk fails"
        yield TopicProblem(
            "warning", name, message, "add replicas with kafka-reassign-partitions.sh", "replication.factor"
        )
    if configs.get("unclean.leader.election.enable") == "true":
        message = "may lose acknowledged records without a trace when a broker fails"
        setting = "unclean.leader.election.enable"
        yield TopicProblem("warning", name, message, f"set {setting}=false on {name}", setting)


def _check_source(topic: TopicDescription, needed_ms: int) -> Iterator[TopicProblem]:
    name = topic.name
    retention_ms = topic.retention_ms
    needed = _format_hours(needed_ms)
    if retention_ms is not None and retention_ms <= needed_ms:
        message = (
            f"keeps records for {_format_hours(retention_ms)}, "
            f"but the longest fact window with the allowed lateness takes {needed}"
        )
        yield TopicProblem("error", name, message, f"set retention.ms above {needed_ms} on {name}", "retention.ms")
    if topic.config_number("retention.bytes", -1) >= 0:
        message = "is limited in size, so how long it keeps records depends on the traffic"
        yield TopicProblem("note", name, message, f"set retention.bytes=-1 on {name}", "retention.bytes")
    # The second setting exists only up to Kafka 3.9.
    limits = ("message.timestamp.before.max.ms", "message.timestamp.difference.max.ms")
    if too_short := [limit for limit in limits if topic.config_number(limit, needed_ms) < needed_ms]:
        oldest = min(topic.config_number(limit, needed_ms) for limit in too_short)
        message = (
            f"rejects records older than {_format_hours(oldest)}, "
            "so checkpoints would stall if a worker had to copy an older record out of a wrong partition"
        )
        yield TopicProblem("warning", name, message, f"remove {' and '.join(too_short)} from {name}", too_short[0])
    if topic.configs.get("message.timestamp.type") == "LogAppendTime":
        message = "uses LogAppendTime, so events without a timestamp get their time of arrival"
        yield TopicProblem("note", name, message, "nothing to do if all events have a timestamp")


def _check_dlq(source: TopicDescription, dlq: TopicDescription) -> Iterator[TopicProblem]:
    if problem := too_few_partitions(source, dlq):
        yield problem
    largest = source.message_bytes + ENVELOPE_BYTES
    if dlq.configs and source.configs and dlq.message_bytes < largest:
        message = f"accepts messages up to {dlq.message_bytes} bytes, so the largest dead letters are truncated"
        yield TopicProblem(
            "warning", dlq.name, message, f"set max.message.bytes={largest} on {dlq.name}", "max.message.bytes"
        )
    retention_ms = dlq.retention_ms
    source_retention_ms = source.retention_ms
    if retention_ms is not None and (source_retention_ms is None or retention_ms < source_retention_ms):
        message = f"keeps dead letters for {_format_hours(retention_ms)}, less than {source.name} keeps records"
        retention = -1 if source_retention_ms is None else DLQ_RETENTION_FACTOR * source_retention_ms
        yield TopicProblem("warning", dlq.name, message, f"set retention.ms={retention} on {dlq.name}", "retention.ms")


def _format_hours(ms: int) -> str:
    return f"{ms / 3_600_000:.1f} h"
