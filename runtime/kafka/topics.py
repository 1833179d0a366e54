"""The topics on the cluster: creates and checks them, and reads where they start and end.

Each request to the brokers is answered within `TIMEOUT_S`, or raises KafkaUnavailable.
"""

import math
import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from confluent_kafka import Consumer, IsolationLevel, KafkaException, TopicCollection, TopicPartition
from confluent_kafka import KafkaError as Code
from confluent_kafka.admin import (
    AclOperation,
    AdminClient,
    ClusterMetadata,
    ConfigResource,
    NewPartitions,
    NewTopic,
    OffsetSpec,
    ResourceType,
)

from contracts.dead_letters import DLQ_SUFFIX
from contracts.durations import Instant
from contracts.errors import (
    KafkaError,
    KafkaUnavailable,
    LoginRefused,
    NotPermitted,
    SettingsError,
    TlsFailure,
    TopicsUnfit,
)
from contracts.flags import Contract
from contracts.records import TopicOffsets
from runtime.kafka.topic_checks import (
    DEFAULT_MESSAGE_BYTES,
    DLQ_RETENTION_FACTOR,
    ENVELOPE_BYTES,
    TopicDescription,
    TopicProblem,
    forgotten_topic_problems,
    relay_topic_problems,
    too_few_partitions,
    topic_problems,
)
from runtime.settings import Settings

_OWN_CLIENTS: Final = frozenset({"evidence-worker", "evidence-relay"})

TIMEOUT_S: Final = 10.0

EMBEDDED_CLUSTER_ID: Final = "tansu_cluster"

_MIN_RETENTION_MS: Final = 7 * 24 * 3_600_000  # leaves a week for repairs, however short the windows are
_PAUSE_S: Final = 0.1

_TEMPORARY: Final = {  # right after a topic was created, or while a broker leaves
    Code.UNKNOWN_TOPIC_OR_PART,
    Code.LEADER_NOT_AVAILABLE,
    Code.NOT_LEADER_FOR_PARTITION,
    Code.FENCED_LEADER_EPOCH,
    Code.UNKNOWN_LEADER_EPOCH,
    Code.REPLICA_NOT_AVAILABLE,
    Code.OFFSET_NOT_AVAILABLE,
    Code._NOENT,  # noqa: SLF001  # the client's code for partitions without leaders
    Code._DESTROY_BROKER,  # noqa: SLF001  # the client dropped the request, as its broker has left or moved
}
_NO_ANSWER: Final = {Code._TIMED_OUT, Code._TRANSPORT, Code._ALL_BROKERS_DOWN}  # noqa: SLF001
_CERTIFICATE_ALERT: Final = re.compile(r"alert (\w+ )?(certificate|unknown ca)")
"""TLS 1.3 refuses a client's certificate only after the handshake, so librdkafka reports a lost connection."""


class _ClusterNotReady(KafkaUnavailable):
    """The cluster answers, but is not ready."""


class _SettingsRefused(KafkaError):
    """The cluster does not allow a topic with these settings."""


_REMEDIES: Final = {
    _SettingsRefused: "create it yourself with settings that the cluster allows",
    _ClusterNotReady: "see whether all brokers are up, and try again",
    KafkaUnavailable: "check that the brokers are up",
    KafkaError: "ask the administrators of the cluster for permission, or correct the request",
}

_ERROR_BY_CODE: Final = {
    **dict.fromkeys(_TEMPORARY, _ClusterNotReady),
    **dict.fromkeys(_NO_ANSWER, KafkaUnavailable),
    **dict.fromkeys((Code.POLICY_VIOLATION, Code.INVALID_CONFIG), _SettingsRefused),
}


@dataclass(frozen=True, slots=True)
class CreatedTopic:
    """A topic after `create_topics`."""

    topic: str
    partitions: int
    made: bool
    """False if it existed before."""
    problem: str = ""
    """For a dead-letter topic with too few partitions, the problem and its fix; otherwise empty."""


@dataclass(frozen=True, slots=True)
class _TopicLayout:
    """The partition count and the limits of a topic."""

    partitions: int
    retention_ms: int | None
    """None keeps records forever."""
    message_bytes: int

    @classmethod
    def of(cls, topic: TopicDescription) -> _TopicLayout:
        """Return the layout of an existing topic. If its retention cannot be read, assume Kafka's default of a week."""
        return cls(topic.partitions, topic.retention_ms if topic.configs else _MIN_RETENTION_MS, topic.message_bytes)

    def for_dead_letters(self) -> _TopicLayout:
        retention_ms = self.retention_ms and DLQ_RETENTION_FACTOR * self.retention_ms
        return _TopicLayout(self.partitions, retention_ms, self.message_bytes + ENVELOPE_BYTES)

    def new_topic(self, name: str, replication: int) -> NewTopic:
        configs = {
            "cleanup.policy": "delete",
            "retention.ms": str(-1 if self.retention_ms is None else self.retention_ms),
            "max.message.bytes": str(self.message_bytes),
        }
        return NewTopic(name, self.partitions, replication, config=configs)


class _EmbeddedBrokerClient(AdminClient):  # type: ignore[misc]
    """A client of the embedded broker, whose end offsets count a partition's last batch as one record.

    After one batch of 200 records, the broker lists the end 1. Its answer to a fetch has the true end, 200.
    """

    def __init__(self, config: Mapping[str, str | int]) -> None:
        self._config = {**config, "client.id": "evidence-admin", "log_level": 0}
        super().__init__(self._config)

    def true_ends(self, listed: Mapping[str, Mapping[int, int]]) -> dict[str, dict[int, int]]:
        """Correct the listed end offsets, which are by topic and partition. Raises KafkaUnavailable."""
        ends = {topic: dict(by_partition) for topic, by_partition in listed.items()}
        waiting = [
            TopicPartition(topic, number, end - 1) for topic in ends for number, end in ends[topic].items() if end
        ]
        if not waiting:
            return ends

        deadline = time.monotonic() + TIMEOUT_S
        with closing(_probing_consumer(self._config, "evidence-admin")) as consumer:
            consumer.assign(waiting)
            # Wait for any answer, not for a record: in a long topic, the broker finds no record in so short a fetch.
            while waiting and time.monotonic() < deadline:
                consumer.poll(0.01)
                for place in [*waiting]:
                    _, end = consumer.get_watermark_offsets(place, cached=True)
                    if end >= 0:
                        ends[place.topic][place.partition] = end
                        waiting.remove(place)
        if waiting:
            raise _ClusterNotReady("cannot read the end offsets of the embedded broker; try again")
        return ends


def await_brokers(config: Mapping[str, str | int], timeout_s: float = TIMEOUT_S) -> AdminClient:
    """Return a client of the cluster once a broker answers.

    `config` comes from `Settings.librdkafka`. Raises KafkaUnavailable with the client's last error after `timeout_s`
    seconds, or sooner if authentication fails; raises SettingsError for certificates that it cannot use.
    """
    errors: list[Code] = []
    try:
        client = AdminClient(
            {
                **config,
                "client.id": "evidence-admin",
                "log_level": 0,  # the error below has the reason
                "reconnect.backoff.max.ms": 500,
                "error_cb": errors.append,
            }
        )
    except KafkaException as error:
        raise SettingsError(
            f"the Kafka client rejects its settings ({error.args[0].str()}); correct EVIDENCE_KAFKA_*"
        ) from None

    with ExitStack() as on_failure:
        on_failure.enter_context(client)  # otherwise the error's traceback keeps it alive, and it keeps logging in
        cluster_id = _await_cluster_id(client, config, errors, timeout_s)
        on_failure.pop_all()
    return _EmbeddedBrokerClient(config) if cluster_id == EMBEDDED_CLUSTER_ID else client


def _await_cluster_id(
    client: AdminClient, config: Mapping[str, str | int], errors: Sequence[Code], timeout_s: float
) -> str | None:
    """Ask until a broker answers. The client's callback adds its `errors`. Raises like `await_brokers`."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            cluster_id: str | None = client.list_topics(timeout=min(1.0, timeout_s)).cluster_id
        except KafkaException as error:
            client.poll(0)
            for failure in errors:
                _raise_if_refused(str(config["bootstrap.servers"]), failure)
            if time.monotonic() < deadline:
                continue
            reasons = [failure for failure in errors if failure.code() != Code._ALL_BROKERS_DOWN]  # noqa: SLF001
            # A proxy may end the connection without saying that it refuses the certificate.
            expiry = (
                " check that EVIDENCE_KAFKA_SSL_CERT has not expired," if "ssl.certificate.location" in config else ""
            )
            raise KafkaUnavailable(
                f"no Kafka broker answers at {config['bootstrap.servers']} ({(reasons or error.args)[0].str()}); "
                f"start it,{expiry} or correct EVIDENCE_BOOTSTRAP_SERVERS and EVIDENCE_KAFKA_*",
            ) from None
        return cluster_id


def await_fault(future: Future[Any]) -> Code | None:
    """Wait for a request of an `AdminClient`, and return Kafka's error, if there is one.

    Catching the error of `future.result()` would create a reference cycle through its traceback. The cycle keeps the
    Kafka clients of all calling functions connected until the next garbage collection.
    """
    error = future.exception()
    if isinstance(error, KafkaException):
        return error.args[0]
    if error is not None:
        raise error
    return None


def _raise_if_refused(brokers: str, failure: Code) -> None:
    """Raise the error for a broker that answers, but with which trying again does not help."""
    if failure.code() == Code._SSL or _CERTIFICATE_ALERT.search(failure.str()):  # noqa: SLF001
        raise TlsFailure(brokers, failure.str()) from None
    if failure.code() == Code._AUTHENTICATION:  # noqa: SLF001
        raise LoginRefused(
            f"Kafka refuses the login at {brokers} ({failure.str()}); "
            "correct EVIDENCE_BOOTSTRAP_SERVERS and EVIDENCE_KAFKA_*, such as the user and the password"
        ) from None


def live_brokers(client: AdminClient) -> list[str]:
    """Return the addresses of the brokers that are in the cluster now. Raises KafkaUnavailable."""
    cluster = _await_result(client.describe_cluster(request_timeout=TIMEOUT_S), "list the brokers")
    return [f"[{node.host}]:{node.port}" if ":" in node.host else f"{node.host}:{node.port}" for node in cluster.nodes]


def extend_dead_letter_topics(settings: Settings, names: Iterable[str], partitions: int) -> None:
    """Add partitions to dead-letter topics. Raises KafkaUnavailable, or KafkaError if the brokers refuse."""
    client = await_brokers(settings.librdkafka())
    for name in names:
        [future] = client.create_partitions([NewPartitions(name, partitions)], request_timeout=TIMEOUT_S).values()
        _await_result(future, f"give {name} {partitions} partitions", ignored_code=Code.INVALID_PARTITIONS)


def create_topics(
    settings: Settings, contracts: Iterable[Contract], partitions: int, replication: int
) -> list[CreatedTopic]:
    """Create any missing event topics, dead-letter topics and the signals topic. Return all of these topics.

    Existing topics are not changed, and if one of the three exists, the others get its number of partitions. A
    dead-letter topic gets the partitions of its source, and takes its largest records. With a `replication` of -1 the
    brokers use their default. Raises KafkaUnavailable, or KafkaError if they refuse.
    """
    client = await_brokers(settings.librdkafka())
    names = _all_topic_names(settings)
    existing = _describe(client, names)
    partition_counts = {existing[name].partitions for name in settings.topics if name in existing}
    if len(partition_counts) == 1:  # all three topics need the same count, and one may have been auto-created
        [partitions] = partition_counts

    retention = max(_MIN_RETENTION_MS, 2 * _required_retention_ms(settings, contracts))
    max_bytes = max(DEFAULT_MESSAGE_BYTES, settings.max_value_bytes + ENVELOPE_BYTES)
    layouts = {}
    for name in settings.topics:
        source = existing.get(name)
        layouts[name] = _TopicLayout.of(source) if source else _TopicLayout(partitions, retention, max_bytes)
    # Signals are few, so they are kept forever for consumers that start later.
    layouts[settings.signals_topic] = _TopicLayout(partitions, None, DEFAULT_MESSAGE_BYTES)
    _create(client, [layouts[name].new_topic(name, replication) for name in layouts if name not in existing])
    for name in settings.topics:
        if name + DLQ_SUFFIX not in existing:
            _create_dead_letter_topic(client, name + DLQ_SUFFIX, layouts[name], replication)

    topics = _retry_until_ready(lambda: _describe_with_leaders(client, names))
    problems = {
        problem.topic: f"{problem.message}; {problem.remedy}"
        for name in settings.topics
        if (problem := too_few_partitions(topics[name], topics[name + DLQ_SUFFIX]))
    }
    return [CreatedTopic(name, topics[name].partitions, name not in existing, problems.get(name, "")) for name in names]


def create_forgotten_topic(settings: Settings, replication: int = -1) -> CreatedTopic:
    """Create the topic of deletions if it is missing. It keeps its records forever. Raises KafkaError."""
    client = await_brokers(settings.librdkafka())
    name = settings.forgotten_topic
    if existing := _retry_until_ready(lambda: _describe_partitions(client, [name])):
        return CreatedTopic(name, existing[name].partitions, made=False)
    _create(client, [_TopicLayout(1, None, DEFAULT_MESSAGE_BYTES).new_topic(name, replication)])
    return CreatedTopic(name, 1, made=True)


def check_forgotten_topic(settings: Settings) -> list[TopicProblem]:
    """Return the problems of the topic of deletions. Only `evidence forget` needs it, so its absence is a note."""
    client = await_brokers(settings.librdkafka())
    name = settings.forgotten_topic
    try:
        topic = _describe(client, [name]).get(name)
    except NotPermitted:
        return [TopicProblem("note", name, "was not checked", "give this user Describe and DescribeConfigs on it")]
    if topic is None:
        return [TopicProblem("note", name, "does not exist", "run: evidence topics create")]
    return [*forgotten_topic_problems(topic, len(read_metadata(client).brokers))]


def check_relay_topic(settings: Settings, name: str) -> list[TopicProblem]:
    """Return the problems of the relay's dead-letter topic. Without a relay, it is missing or hidden."""
    client = await_brokers(settings.librdkafka())
    try:
        topic = _describe(client, [name]).get(name)
    except NotPermitted:
        return []
    return [*relay_topic_problems(topic, len(read_metadata(client).brokers))] if topic else []


def prepare_dead_letter_topics(settings: Settings) -> list[str]:
    """Create the missing dead-letter topics of a worker, and return their names.

    Raises TopicsUnfit if this user may not create a topic, NotPermitted if they may not write to it, and KafkaError
    with the brokers' reason for any other refusal.
    """
    client = await_brokers(settings.librdkafka())
    created = []
    for source in settings.topics:
        name = source + DLQ_SUFFIX
        if not _may_write(client, name):
            raise NotPermitted(f"cannot send dead letters to {name}; give this user Write on all three .dlq topics")
        if topic_exists(client, name):
            continue

        topic = _describe_with_leaders(client, [source])[source]
        try:
            _create_dead_letter_topic(client, name, _TopicLayout.of(topic), topic.replicas)
        except NotPermitted:
            raise TopicsUnfit(
                f"the topic {name} does not exist, and this user cannot create it; "
                "as an administrator, run: evidence topics create"
            ) from None
        created.append(name)
    return created


def check_topics(settings: Settings, contracts: Iterable[Contract]) -> list[TopicProblem]:
    """Return the problems of the topics, worst first. Raises KafkaUnavailable if no broker answers."""
    return _check(settings, contracts, others=[settings.signals_topic])


def lossy_settings(settings: Settings, contracts: Iterable[Contract]) -> list[TopicProblem]:
    """Return the settings of event and dead-letter topics that lose events or may do so. Raises KafkaError."""
    return [problem for problem in _check(settings, contracts, others=[]) if problem.setting]


def _check(settings: Settings, contracts: Iterable[Contract], others: Sequence[str]) -> list[TopicProblem]:
    client = await_brokers(settings.librdkafka())
    names = [name for name in _all_topic_names(settings) if name != settings.signals_topic]
    return topic_problems(
        settings.topics,
        _describe(client, [*names, *others]),
        _required_retention_ms(settings, contracts),
        others=others,
        brokers=len(read_metadata(client).brokers),
    )


def read_metadata(client: AdminClient) -> ClusterMetadata:
    """Return the brokers and topics of the cluster. Raises KafkaUnavailable."""
    try:
        return client.list_topics(timeout=TIMEOUT_S)
    except KafkaException as error:
        raise KafkaUnavailable(
            f"cannot list the topics: {error.args[0].str()}; check that the brokers are up"
        ) from None


def describe_topics(settings: Settings) -> dict[str, TopicDescription]:
    """Return the existing event topics, dead-letter topics and signals topic, by name.

    Raises KafkaUnavailable if no broker answers.
    """
    return _describe(await_brokers(settings.librdkafka()), _all_topic_names(settings))


def topic_offsets(settings: Settings, timeout_s: float = TIMEOUT_S) -> dict[str, TopicOffsets]:
    """Return the state of the three topics.

    Raises KafkaUnavailable if no broker answers, TopicsUnfit if a topic is missing.
    """
    return _required_offsets(await_brokers(settings.librdkafka(), timeout_s), settings)


class TopicOffsetsClient:
    """Reads `topic_offsets` over connections that stay open, so it also works while logins are refused. Thread-safe."""

    def __init__(self, settings: Settings, mono: Callable[[], Instant]) -> None:
        self._settings = settings
        self._mono = mono
        self._client: AdminClient | None = None
        self.failing_since: Instant | None = None

    def read(self) -> dict[str, TopicOffsets]:
        """Return or raise like `topic_offsets`. A failed client is replaced: it would keep asking a hung broker."""
        began = self._mono()
        try:
            client = self._client
            if client is None:
                client = self._client = await_brokers(self._settings.librdkafka())
            client.poll(0)  # renews the token of OAUTHBEARER
            states = _required_offsets(client, self._settings)
        except KafkaError:
            self._client = None
            self.failing_since = self.failing_since or began
            raise
        self.failing_since = None
        return states


def _required_offsets(client: AdminClient, settings: Settings) -> dict[str, TopicOffsets]:
    states = offsets_of(client, settings.topics)
    for name in settings.topics:
        if name not in states:
            raise TopicsUnfit(f"the topic {name} does not exist; run: evidence topics create")
    return states


def offsets_of(client: AdminClient, names: Collection[str]) -> dict[str, TopicOffsets]:
    """Return the offsets of the named topics that exist. Raises KafkaUnavailable if no broker answers."""
    return _retry_until_ready(lambda: _read_states(client, names))


def topic_exists(client: AdminClient, name: str) -> bool:
    """Return whether a topic exists. Raises KafkaUnavailable, or NotPermitted without the Describe permission."""
    return bool(_retry_until_ready(lambda: _describe_partitions(client, [name])))


def first_offsets_between(
    client: AdminClient, names: Collection[str], since_us: Instant, now_us: Instant
) -> dict[tuple[str, int], int]:
    """Return the first offset that was published since a time, for the partitions in which Kafka can tell.

    It cannot if the search finds a record with a future timestamp, which may be days old. Nor can the embedded broker,
    which answers each search with the first offset. Raises KafkaError.
    """
    recent = _search_by_time(client, names, since_us)
    future = _search_by_time(client, names, now_us)
    return {partition: offset for partition, offset in recent.items() if offset != future.get(partition)}


def offsets_since(settings: Settings, names: Collection[str], since_us: Instant) -> dict[tuple[str, int], int]:
    """Return the offset of the first record since a time, by topic and partition.

    Omits missing topics, and partitions without such a record. Raises KafkaUnavailable if no broker answers.
    """
    return _search_by_time(await_brokers(settings.librdkafka()), names, since_us)


def _search_by_time(client: AdminClient, names: Collection[str], since_us: Instant) -> dict[tuple[str, int], int]:
    spec = OffsetSpec.for_timestamp(max(since_us // 1_000, 0))
    offsets = _retry_until_ready(lambda: _list_offsets(client, _describe_partitions(client, names).values(), spec))
    return {
        (topic, partition): offset
        for topic, by_partition in offsets.items()
        for partition, offset in by_partition.items()
        if offset >= 0
    }


def held_before(client: AdminClient, topics: Mapping[str, TopicOffsets], time_us: Instant) -> dict[str, list[int]]:
    """Return by topic the partitions that a transaction from before a time still holds. Raises KafkaError."""
    held = {name: [number for number in topic.end if topic.held(number)] for name, topic in topics.items()}
    names = [name for name, numbers in held.items() if numbers]
    if not names:
        return {}
    spec = OffsetSpec.for_timestamp(time_us // 1_000)
    newer = _list_offsets(client, _describe_partitions(client, names).values(), spec, IsolationLevel.READ_UNCOMMITTED)

    old: dict[str, list[int]] = {}
    for name in names:
        for number in held[name]:
            # The transaction begins at the end offset. It is old if the first newer record comes later, or never.
            if not 0 <= newer[name][number] <= topics[name].end[number]:
                old.setdefault(name, []).append(number)
    return old


def out_of_range(settings: Settings, offsets: Mapping[tuple[str, int], int]) -> set[tuple[str, int]]:
    """Return the partitions in which the brokers refuse a fetch at the given offset."""
    if not offsets:
        return set()
    waiting = set(offsets)
    refused = set()
    deadline = time.monotonic() + TIMEOUT_S
    with closing(_probing_consumer(settings.librdkafka(), settings.group)) as consumer:
        consumer.assign([TopicPartition(*place, offset) for place, offset in offsets.items()])
        while waiting and time.monotonic() < deadline:
            if (answer := consumer.poll(_PAUSE_S)) is not None:
                place = (answer.topic(), answer.partition())
                waiting.discard(place)
                if answer.error() and answer.error().code() == Code._AUTO_OFFSET_RESET:  # noqa: SLF001 - documented
                    refused.add(place)
    return refused


def assigned_topics(settings: Settings) -> dict[str, set[str]]:
    """Return the other consumer groups that this user may see, each with the topics that its members read now.

    Our own workers and relays, such as those of another lake, are not counted as members.
    """
    client = await_brokers(settings.librdkafka())
    listing = _await_result(client.list_consumer_groups(request_timeout=TIMEOUT_S), "list the consumer groups")
    groups = [group.group_id for group in listing.valid if group.group_id != settings.group]
    if not groups:
        return {}
    topics = {}
    for group, future in client.describe_consumer_groups(groups, request_timeout=TIMEOUT_S).items():
        with suppress(KafkaError):  # no permission for this group
            members = _await_result(future, f"describe the group {group}").members
            others = [member for member in members if member.client_id not in _OWN_CLIENTS]
            topics[group] = {place.topic for member in others for place in member.assignment.topic_partitions}
    return topics


def _create(client: AdminClient, topics: list[NewTopic]) -> None:
    for name, future in (client.create_topics(topics, request_timeout=TIMEOUT_S) if topics else {}).items():
        # another process may have created it since
        _await_result(future, f"create the topic {name}", ignored_code=Code.TOPIC_ALREADY_EXISTS)


def _create_dead_letter_topic(client: AdminClient, name: str, source: _TopicLayout, replication: int) -> None:
    """Create a dead-letter topic with the best settings that the cluster allows.

    Managed clusters limit the retention and the size of messages. If ours are refused, try the values of the source
    topic, and then the cluster's defaults. `check_topics` reports what that loses.
    """
    wanted = source.for_dead_letters()
    layouts = [
        wanted,
        replace(wanted, message_bytes=source.message_bytes),
        replace(wanted, retention_ms=source.retention_ms),
        source,
    ]
    for layout in layouts:
        with suppress(_SettingsRefused):
            _create(client, [layout.new_topic(name, replication)])
            return
    _create(client, [NewTopic(name, source.partitions, replication)])


def _may_write(client: AdminClient, name: str) -> bool:
    """Return False if the brokers say that this user may not write to a topic. Some brokers list no permissions."""
    topics = TopicCollection([name])
    [future] = client.describe_topics(topics, include_authorized_operations=True, request_timeout=TIMEOUT_S).values()
    if (fault := await_fault(future)) is not None:
        return bool(fault.code() != Code.TOPIC_AUTHORIZATION_FAILED)
    operations = future.result().authorized_operations
    return not operations or AclOperation.WRITE in operations or AclOperation.ALL in operations


def _all_topic_names(settings: Settings) -> list[str]:
    return [*(name for source in settings.topics for name in (source, source + DLQ_SUFFIX)), settings.signals_topic]


def _required_retention_ms(settings: Settings, contracts: Iterable[Contract]) -> int:
    """Return how long a record must be kept: for the longest fact window and the allowed lateness."""
    longest_us = max((contract.window_us for contract in contracts), default=0)
    return math.ceil((longest_us + settings.allowed_lateness) / 1_000)


def _describe_partitions(client: AdminClient, names: Iterable[str]) -> dict[str, TopicDescription]:
    """Describe the named topics without their configuration, omitting any that do not exist."""
    answers = {
        name: _await_result(future, f"describe the topic {name}", ignored_code=Code.UNKNOWN_TOPIC_OR_PART)
        for name, future in client.describe_topics(TopicCollection([*names]), request_timeout=TIMEOUT_S).items()
    }
    return {
        name: TopicDescription(
            name,
            str(topic.topic_id),
            {partition.id: partition.leader is not None for partition in topic.partitions},
            {},
            min(len(partition.replicas) for partition in topic.partitions),
        )
        for name, topic in answers.items()
        if topic is not None
    }


def _describe(client: AdminClient, names: Iterable[str]) -> dict[str, TopicDescription]:
    """Describe the named topics, omitting any that do not exist."""
    existing = _describe_partitions(client, names)
    resources = [ConfigResource(ResourceType.TOPIC, name) for name in existing]
    configs: dict[str, dict[str, str]] = {}
    for resource, future in (
        client.describe_configs(resources, request_timeout=TIMEOUT_S) if resources else {}
    ).items():
        with suppress(KafkaError, KafkaUnavailable):  # workers do not need permission to read configurations
            entries = _await_result(future, f"read the configuration of {resource.name}")
            configs[resource.name] = {name: entry.value for name, entry in entries.items() if entry.value is not None}
    return {name: replace(topic, configs=configs.get(name, {})) for name, topic in existing.items()}


def _describe_with_leaders(client: AdminClient, names: Iterable[str]) -> dict[str, TopicDescription]:
    """Describe topics that were just created; raises _ClusterNotReady until each has its leaders."""
    topics = _describe(client, names)
    for name in names:
        if name not in topics or not all(topics[name].leaders.values()):
            raise _ClusterNotReady(f"the topic {name} has no leaders yet; {_REMEDIES[_ClusterNotReady]}")
    return topics


def _read_states(client: AdminClient, names: Iterable[str]) -> dict[str, TopicOffsets]:
    topics = _describe_partitions(client, names)
    if not topics:
        return {}
    first = _list_offsets(client, topics.values(), OffsetSpec.earliest())
    # In this order, records that arrive between the requests are not taken for an open transaction.
    written = _list_offsets(client, topics.values(), OffsetSpec.latest(), IsolationLevel.READ_UNCOMMITTED)
    end = _list_offsets(client, topics.values(), OffsetSpec.latest())
    if isinstance(client, _EmbeddedBrokerClient):
        written = end = client.true_ends(end)
    return {
        name: TopicOffsets(topic.topic_id, topic.partitions, first[name], end[name], written[name])
        for name, topic in topics.items()
    }


def _list_offsets(
    client: AdminClient,
    topics: Iterable[TopicDescription],
    spec: OffsetSpec,
    isolation: IsolationLevel = IsolationLevel.READ_COMMITTED,
) -> dict[str, dict[int, int]]:
    requests = {TopicPartition(topic.name, partition): spec for topic in topics for partition in topic.leaders}
    futures = client.list_offsets(requests, isolation_level=isolation, request_timeout=TIMEOUT_S)
    offsets: dict[str, dict[int, int]] = {}
    for location, future in futures.items():
        answer = _await_result(future, f"read the offsets of {location.topic} partition {location.partition}")
        offsets.setdefault(location.topic, {})[location.partition] = answer.offset
    return offsets


def _probing_consumer(config: Mapping[str, str | int], group: str) -> Consumer:
    """Return a consumer for a single fetch. It neither joins its group nor commits."""
    options = {"enable.auto.commit": False, "enable.partition.eof": True, "auto.offset.reset": "error", "log_level": 0}
    return Consumer({**config, **options, "group.id": group, "fetch.wait.max.ms": 10})


def _await_result(future: Future[Any], action: str, ignored_code: int | None = None) -> Any:  # noqa: ANN401  # the client is untyped
    """Return the result of a request, or None if it failed with `ignored_code`."""
    fault = await_fault(future)
    if fault is None:
        return future.result()

    code = fault.code()
    if code == ignored_code:
        return None
    if code == Code.TOPIC_AUTHORIZATION_FAILED:
        raise NotPermitted(f"cannot {action}: {fault.str()}; {_REMEDIES[KafkaError]}")
    kind = _ERROR_BY_CODE.get(code, KafkaError)
    raise kind(f"cannot {action}: {fault.str()}; {_REMEDIES[kind]}")


def _retry_until_ready[T](request: Callable[[], T]) -> T:
    """Repeat the request while the cluster elects leaders, for at most `TIMEOUT_S`.

    `request` must describe its topics each time: a deleted topic gives the same error as a topic without a leader.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return request()
        except _ClusterNotReady:
            if time.monotonic() >= deadline:
                raise
            time.sleep(_PAUSE_S)
