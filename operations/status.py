"""Reads the state of the lake and of the topics, and judges whether the pipeline works."""

# ruff: noqa: PLC0415 - Arrow, NumPy and DuckDB take half of the time, and a healthy lake needs none of them

import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from contracts.dead_letters import DLQ_SUFFIX
from contracts.durations import HOUR, MINUTE, Duration, Instant, format_duration
from contracts.errors import (
    ContractError,
    DamagedFile,
    EvidenceError,
    KafkaError,
    KafkaUnavailable,
    NotPermitted,
    SettingsError,
)
from contracts.flags import Contract, ContractBook
from contracts.records import TopicOffsets
from contracts.text.formatting import count_of, duration
from contracts.times import to_microseconds
from operations.overdue_facts import OverdueFacts, find_overdue_facts, waiting_partitions
from pipeline.checks.preflight import known_start_problems
from pipeline.checks.retention_watch import TRUST_CLOCK, describe_overdue_deletions, known_shortfalls
from pipeline.flag_files.directory import FlagFiles
from pipeline.flag_files.in_use import known_flags
from pipeline.telemetry.health import overdue_after
from runtime.kafka.relay_memory import recall_relay
from runtime.kafka.relay_progress import (
    RelayProgress,
    SourceProgress,
    check_sources_visible,
    read_relay_progress,
)
from runtime.kafka.topic_checks import END_TRANSACTION, TopicProblem
from runtime.kafka.topics import await_brokers, first_offsets_between, held_before, lossy_settings, offsets_of
from runtime.settings import Settings
from signals.rule_progress import RuleProgress, kinds_of_rules, read_progress
from signals.store import SignalStore
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.committing.manifest import Manifest
from sinks.confirmed_time import MAX_CLOCK_ERROR, ConfirmedTime, read_confirmed_time
from sinks.exports import MAX_DELAY, TablesExport, read_exports
from sinks.forget_journals import unfinished_requests
from sinks.guard_chain import ChainRecords, assess_health, unreported_workers
from sinks.health_reader import HealthReader
from sinks.maintenance.future_times import is_future, needs_rewind, retention_cutoff
from sinks.pipeline_health import PartitionHealth, PipelineHealth
from sinks.retention_record import recorded_policy
from sinks.storage import Storage, open_storage
from unit_metrics.lake.retries import retry_on_compaction

if TYPE_CHECKING:
    from operations.recent_traffic import RecentTraffic

TIMEOUT_S: Final = 5.0
"""How long to wait for the brokers."""

_RECENTLY: Final = 10 * MINUTE

_MIN_FREE_BYTES: Final = 100_000_000
"""A disk counts as full if its free space is below both this size and 1% of the disk.

Free space rarely stays at zero, because a failed checkpoint deletes its files.
"""

_MAX_HEALTH_PROBLEMS: Final = 3  # a hung worker may stop the rules of all flags

_REFUSED: Final = """
    SELECT flag_key, reason, topic, "partition", count(*), count(*) FILTER (is_recent), min("offset") FILTER (is_recent)
    FROM (SELECT *, epoch_us(record_time) > {recently} AS is_recent FROM refused)
    WHERE dt >= make_timestamp({since})::DATE AND epoch_us(record_time) > {since} AND reason <> 'rerouted'
    GROUP BY ALL
    ORDER BY flag_key, reason
"""

_MAX_SHARES: Final = 3
_MIN_REJECTED: Final = 5
_MIN_SHARE: Final = 0.01
"""Fewer rejected records, or a smaller share, are listed but do not lead the status."""


class _Refusals(NamedTuple):
    flag: str | None
    reason: str
    topic: str
    partition: int
    records: int
    recent: int
    """The records within `_RECENTLY`."""
    first_recent_offset: int | None


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """The progress of one partition."""

    number: int
    state: Literal["moves", "stuck", "new"]
    """`stuck`: its worker is missing or stuck. `new`: there is no checkpoint yet."""
    lag: Mapping[str, int]
    """Records that are not in the lake yet, for each topic that is known."""
    checkpoint: int | None = None
    committed_at: Instant | None = None
    watermark: Instant | None = None
    closed_through: Instant | None = None
    open_events: int = 0
    state_bytes: int = 0
    """Size of the files that the next close reads."""
    held: Mapping[str, int] = field(default_factory=dict)
    """By topic: how many records of `lag` wait in or behind an open transaction."""
    waits_for: int | None = None
    """The partition that delays this partition's next close, because it may have misplaced records."""


@dataclass(frozen=True, slots=True)
class RefusedCount:
    """Records of one flag that were refused for one reason in the last hour."""

    flag: str | None
    """None if the records name no flag."""
    owner: str | None
    """The owner that the flag file names."""
    reason: str
    records: int


@dataclass(frozen=True, slots=True)
class RejectedShare:
    """The rejected records of one flag in one topic, in the last ten minutes."""

    flag: str
    topic: str
    records: int
    share: float
    """Their share of the flag's records in that topic. For a large flag, it is an estimate."""


@dataclass(frozen=True, slots=True)
class PipelineBlocker:
    """Something that blocks the pipeline, and the command or setting that fixes it."""

    text: str
    fix: str


@dataclass(frozen=True, slots=True)
class OngoingHarm:
    """A rollback signal whose harm continues."""

    signal: str
    """Its ID."""
    flag: str
    rule: str
    variation: str | None
    severity: str
    since: Instant
    summary: str


@dataclass(frozen=True, slots=True)
class StoppedHarm(OngoingHarm):
    """A signal that is still open, although its rollback is verified."""

    rolled_back_at: Instant


@dataclass(frozen=True, slots=True)
class PipelineStatus:
    """Everything that `evidence status` shows."""

    now: Instant
    lake: str
    lake_id: str
    group: str
    brokers: str
    partitions: Sequence[PartitionStatus]
    refused: Sequence[RefusedCount]
    problems: Sequence[PipelineBlocker]
    totals: Mapping[str, int]
    """The number of offsets with each fate, since the lake was created."""
    harm: Sequence[OngoingHarm] = ()
    """Severe signals first, then warnings such as missing telemetry. Within both groups, the newest first."""
    reachable: bool = True
    """Whether a broker answers."""
    rules: Sequence[RuleProgress] = ()
    """How far the rollback rules of each flag have been evaluated."""
    sources: Sequence[SourceProgress] = ()
    """How far `evidence relay` has read each of its topics."""
    relay_dead_letters: int = 0
    """The number of source records that are lost, and neither retried nor dismissed."""
    relay_unknown: str = ""
    """The error, if any, such as a missing permission, that hides part of the relays' state."""
    rolled_back: Sequence[StoppedHarm] = ()
    risks: Sequence[PipelineBlocker] = ()
    """Overdue deletions, retention periods that are too short for a test, and lossy settings of topics."""
    health: PipelineHealth = field(default_factory=PipelineHealth)
    """How far each flag is guarded. Its problems are among `problems`."""
    overdue_facts: OverdueFacts | None = None
    """They are also one of the `problems` if they need attention, and otherwise the first of the `risks`."""
    is_batch: bool = False
    """Whether the last worker has stopped at the end of its input, and no responder is used."""
    rejected_shares: Sequence[RejectedShare] = ()
    exports: Sequence[TablesExport] = ()
    """Each destination of `evidence export tables`, the most recently active first."""
    unconfirmed_time: Duration = 0
    """How far retention and idle windows lag behind the last worker's clock, if by more than a day."""

    @property
    def fine(self) -> bool:
        """Whether nothing blocks the pipeline, and no release does harm."""
        return not self.problems and all(signal.severity != "severe" for signal in self.harm)


def read_status(settings: Settings, now: Instant) -> PipelineStatus:
    """Return the status at `now`; LakeError if there is no lake. If no broker answers, the status says so."""
    storage = open_storage(settings.lake)
    lake_id = read_lake_id(storage)
    manifests = {manifest.partition: manifest for manifest in newest_manifests(storage)}
    try:
        flags = known_flags(settings.flags, storage)
    except SettingsError:  # this machine may have no flag files
        flags = FlagFiles()

    kafka = _read_kafka(settings, storage, flags.contracts, now)
    input_topics = {name: kafka.topics[name] for name in settings.topics if name in kafka.topics}
    records = _read_health_records(storage, kafka, now)
    health = assess_health(records, now)
    waits = waiting_partitions(records.reports)
    partitions = [
        replace(partition, waits_for=waits.get(partition.number))
        for partition in partition_states(manifests, input_topics, health.partitions)
    ]
    is_batch = _is_batch(records, now) and health.status != "finished"
    blocking_health = health
    if is_batch and not _has_waited(partitions, now - overdue_after(settings.checkpoint_interval)):
        partitions = [replace(row, state="moves") if row.state == "stuck" else row for row in partitions]
        others = [problem for problem in health.problems if problem.link not in {"worker", "rules"}]
        blocking_health = PipelineHealth(health.status, problems=others)
    lags = {partition.number: sum(partition.lag.values()) for partition in partitions}
    overdue = find_overdue_facts(settings, [*manifests.values()], records.reports, lags, now)
    overdue_blockers = [_overdue_blocker(overdue, now)] if overdue else []
    is_overdue_problem = overdue is not None and overdue.needs_attention

    traffic = partial(_read_traffic, storage, [*manifests.values()], now)
    harm = [*_open_signals(storage, health, now)]
    flag_keys = {*flags.contracts.flags, *(flag for manifest in manifests.values() for flag in manifest.horizons)}
    has_all_topics = len(input_topics) == len(settings.topics)
    worker_problems = known_start_problems(settings, storage, input_topics, flags.contracts) if has_all_topics else ()

    damage = []
    try:
        refused = _count_refused(settings.lake, manifests.values(), now)
    except DamagedFile as error:
        text, _, fix = str(error).partition("; ")
        damage.append(PipelineBlocker(f"{text}.", fix))
        refused = []
    shares = []
    with suppress(DamagedFile, FileNotFoundError):  # lost open events are among the `worker_problems`
        shares = _rejected_shares(refused, flag_keys, traffic, kafka.recent_offsets, now)

    exports = [export for export in read_exports(storage) if isinstance(export, TablesExport)]
    exports.sort(key=lambda export: -export.seen_at)

    confirmed = read_confirmed_time(storage)
    totals = sum((Counter(manifest.totals) for manifest in manifests.values()), Counter[str]())
    return PipelineStatus(
        now=now,
        lake=settings.lake,
        lake_id=lake_id,
        group=settings.group,
        brokers=settings.bootstrap_servers,
        partitions=partitions,
        refused=_by_flag_and_reason(refused, flags.contracts),
        rejected_shares=shares,
        problems=[
            *kafka.unreachable,
            *damage,
            *disk_blockers(settings.lake),
            *future_blockers(manifests.values(), now, settings.watermark_lead),
            *blockers(worker_problems, kafka.required_topics, kafka.topics, flags.errors),
            *health_blockers(blocking_health, partitions),
            *transaction_blockers(kafka.held_partitions, kafka.topics),
            *(_setting_blocker(problem) for problem in kafka.lossy_settings if problem.severity == "error"),
            *(overdue_blockers if is_overdue_problem else ()),
        ],
        totals=dict(sorted(totals.items())),
        harm=[signal for signal in harm if not isinstance(signal, StoppedHarm)],
        rolled_back=[signal for signal in harm if isinstance(signal, StoppedHarm)],
        reachable=not kafka.unreachable,
        rules=_rule_progress(storage, flags.contracts),
        sources=kafka.relay.sources if kafka.relay else (),
        relay_dead_letters=kafka.relay_dead_letters,
        relay_unknown=kafka.relay_unknown,
        health=health,
        overdue_facts=overdue,
        is_batch=is_batch,
        exports=exports,
        unconfirmed_time=unconfirmed_time(confirmed),
        risks=[
            *_deletion_risks(storage, [*manifests.values()], records, now),
            *(() if is_overdue_problem else overdue_blockers),
            *export_risks(exports, now),
            *(PipelineBlocker(shortfall.text, shortfall.fix) for shortfall in known_shortfalls(settings, storage, now)),
            *(_setting_blocker(problem) for problem in kafka.lossy_settings if problem.severity != "error"),
            *clock_risks(confirmed, now),
        ],
    )


@dataclass(slots=True)
class _KafkaState:
    """What the brokers have reported. A field stays empty if they became unavailable before it was read."""

    required_topics: Sequence[str]
    """The topics that must exist; empty if no broker answers, so that none is reported as missing."""
    unreachable: Sequence[PipelineBlocker] = ()
    topics: Mapping[str, TopicOffsets] = field(default_factory=dict)
    held_partitions: Mapping[str, Sequence[int]] = field(default_factory=dict)
    """By topic: the partitions that an old open transaction holds."""
    recent_offsets: Mapping[tuple[str, int], int] = field(default_factory=dict)
    """By topic and partition: the first offset that was published within `_RECENTLY`."""
    lossy_settings: Sequence[TopicProblem] = ()
    relay: RelayProgress | None = None
    relay_dead_letters: int = 0
    relay_unknown: str = ""


def _read_kafka(settings: Settings, storage: Storage, contracts: ContractBook, now: Instant) -> _KafkaState:
    """Ask the brokers about the topics and the relays. An outage or a missing permission is part of the result."""
    kafka = _KafkaState([name for topic in settings.topics for name in (topic, topic + DLQ_SUFFIX)])
    try:
        client = await_brokers(settings.librdkafka(), TIMEOUT_S)
        kafka.topics = offsets_of(client, kafka.required_topics)
        kafka.held_partitions = held_before(client, kafka.topics, now - overdue_after(settings.checkpoint_interval))
        kafka.lossy_settings = lossy_settings(settings, contracts)
        with suppress(KafkaError):  # the first rejections then stand in
            kafka.recent_offsets = first_offsets_between(client, settings.topics, now - _RECENTLY, now)
        try:
            memory = cache(lambda: recall_relay(settings, storage))
            kafka.relay = read_relay_progress(client, settings, now, lambda: memory().positions)
            check_sources_visible(client, settings, kafka.relay)
            kafka.relay_dead_letters = memory().open_records if kafka.relay else 0
        except (NotPermitted, DamagedFile) as error:
            kafka.relay_unknown = str(error)
    except KafkaUnavailable as error:
        text, _, fix = str(error).partition("; ")
        kafka.unreachable = [PipelineBlocker(f"{text[0].upper()}{text[1:]}.", fix)]
        kafka.required_topics = ()
    return kafka


def _read_health_records(storage: Storage, kafka: _KafkaState, now: Instant) -> ChainRecords:
    """Return the workers' and responders' records. The relay's progress in Kafka replaces its older copy in them."""
    reader = HealthReader(storage)
    reader.refresh(now)
    records = reader.records
    if not kafka.unreachable and not kafka.relay_unknown:
        records = replace(records, relay=kafka.relay.report if kafka.relay else None)
    return records


def _is_batch(records: ChainRecords, now: Instant) -> bool:
    """Return whether the lake is filled by runs of `worker --stop-at-end`, and nobody relies on a responder."""
    reports = records.reports
    has_worker = any(report.is_running(now) for report in reports)
    return bool(reports) and reports[-1].has_reached_end and not has_worker and not records.presences


def _has_waited(partitions: Iterable[PartitionStatus], overdue_at: Instant) -> bool:
    """Return whether a partition has readable records, and no checkpoint since a time."""
    old = (partition for partition in partitions if (partition.committed_at or overdue_at) < overdue_at)
    return any(sum(partition.lag.values()) > sum(partition.held.values()) for partition in old)


def _open_signals(storage: Storage, health: PipelineHealth, now: Instant) -> Iterator[OngoingHarm]:
    """Yield the open signals, severe and new first. A signal is a `StoppedHarm` if its variation is rolled back."""
    if not any(signal.is_open(now) for incident in SignalStore(storage).incidents() for signal in incident.signals):
        return

    from operations.incidents import IncidentReader

    statuses = IncidentReader(storage).read(now, health.complete_through)
    status_of = {signal.id: status for status in statuses for signal in status.incident.signals}
    still_open = [signal for status in statuses for signal in status.incident.signals if signal.is_open(now)]
    still_open.sort(key=lambda signal: (signal.severity == "severe", signal.time), reverse=True)

    for signal in still_open:
        harm = OngoingHarm(
            signal.id, signal.flag_key, signal.rule, signal.variation, signal.severity, signal.time, signal.summary
        )
        rollback = status_of[signal.id].rollback
        if rollback and rollback.has_stopped(signal):
            harm = StoppedHarm(**asdict(harm), rolled_back_at=to_microseconds(rollback.changed_at))
        yield harm


def _read_traffic(storage: Storage, manifests: Sequence[Manifest], now: Instant, flag: str) -> RecentTraffic:
    from operations.recent_traffic import RecentTraffic

    return RecentTraffic(storage, manifests, flag, now)


def _count_refused(lake: str, manifests: Iterable[Manifest], now: Instant) -> list[_Refusals]:
    """Count the records that were refused in the last hour."""
    if not any(fate.startswith("refused") for manifest in manifests for fate in manifest.totals):
        return []

    from sinks.snapshot import TableSelection, select_tables

    selection = TableSelection(["refused"], since=now - HOUR)
    if not retry_on_compaction(lambda: select_tables(open_storage(lake), selection)).files:
        return []

    from unit_metrics.views import query_tables

    query = _REFUSED.format(since=now - HOUR, recently=now - _RECENTLY)
    return [*map(_Refusals._make, query_tables(lake, lambda connection: connection.sql(query).fetchall(), selection))]


def _by_flag_and_reason(refusals: Iterable[_Refusals], contracts: ContractBook) -> list[RefusedCount]:
    """Return the counts of all topics together, most frequent first."""
    counts = Counter[tuple[str | None, str]]()
    for row in refusals:
        counts[row.flag, row.reason] += row.records
    owners: dict[str | None, str | None] = {contract.flag_key: contract.owner for contract in contracts}
    return [RefusedCount(flag, owners.get(flag), reason, records) for (flag, reason), records in counts.most_common()]


def _rejected_shares(
    refusals: Iterable[_Refusals],
    flag_keys: Collection[str],
    traffic: Callable[[str], RecentTraffic],
    known_offsets: Mapping[tuple[str, int], int],
    now: Instant,
) -> list[RejectedShare]:
    """Return the notable shares of rejected records, largest first, for the known flags with the most rejections.

    `known_offsets` are Kafka's first offsets of the last ten minutes. Without Kafka, the first rejections stand in.
    """
    rejected = Counter[tuple[str, str]]()
    recent_offsets = defaultdict[str, dict[int, int]](dict)  # by topic and partition
    for (topic, number), offset in known_offsets.items():
        recent_offsets[topic][number] = offset
    for row in refusals:
        if row.flag is not None and row.flag in flag_keys and row.first_recent_offset is not None:
            rejected[row.flag, row.topic] += row.recent
            offsets = recent_offsets[row.topic]
            offsets[row.partition] = min(row.first_recent_offset, offsets.get(row.partition, row.first_recent_offset))

    shares = []
    for (flag, topic), records in rejected.most_common(_MAX_SHARES):
        if records >= _MIN_REJECTED:
            accepted = traffic(flag).count(topic, now - _RECENTLY, recent_offsets[topic])
            shares.append(RejectedShare(flag, topic, records, records / (records + accepted)))
    notable = [rejection for rejection in shares if rejection.share >= _MIN_SHARE]
    return sorted(notable, key=lambda rejection: -rejection.share)


def _rule_progress(storage: Storage, contracts: Iterable[Contract]) -> list[RuleProgress]:
    """Return how far each flag's rollback rules have been evaluated, including rules that were never evaluated."""
    progress = {(recorded.flag, recorded.rules): recorded for recorded in read_progress(storage)}
    for contract in contracts:
        for rules in kinds_of_rules(contract):
            progress.setdefault((contract.flag_key, rules), RuleProgress(contract.flag_key, rules, None))
    return [progress[key] for key in sorted(progress)]


def partition_states(
    manifests: Mapping[int, Manifest], topics: Mapping[str, TopicOffsets], health: Iterable[PartitionHealth] = ()
) -> Iterator[PartitionStatus]:
    """Yield the state of each partition of the lake and of the topics, as far as these are known."""
    stuck = {partition.partition for partition in health if partition.status in {"missing", "stuck"}}
    for number in sorted(manifests.keys() | {number for topic in topics.values() for number in topic.end}):
        manifest = manifests.get(number)
        lag = _consumer_lag(number, manifest, topics)
        held = {name: topics[name].held(number) for name in lag if topics[name].held(number)}
        if manifest is None:
            yield PartitionStatus(number, "new", lag, held=held)
            continue

        yield PartitionStatus(
            number=number,
            state="stuck" if number in stuck else "moves",
            lag=lag,
            checkpoint=manifest.seq,
            committed_at=manifest.committed_at,
            watermark=manifest.watermark,
            closed_through=manifest.closed_through,
            open_events=manifest.open_events,
            state_bytes=sum(file.size for file in (*manifest.segments, *manifest.residue)),
            held=held,
        )


def _consumer_lag(partition: int, manifest: Manifest | None, topics: Mapping[str, TopicOffsets]) -> dict[str, int]:
    """Return a partition's unread offsets by topic. Recreated topics are left out."""
    committed = {state.name: state for state in manifest.topics.values()} if manifest else {}
    lag = {}
    for name, topic in topics.items():
        state = committed.get(name)
        if partition in topic.end and (state is None or state.is_topic(topic.topic_id)):
            next_offset = topic.first[partition] if state is None else state.next_offset
            # `held` adds the records that an open transaction hides behind the end offset.
            lag[name] = max(topic.end[partition] - next_offset, 0) + topic.held(partition)
    return lag


def blockers(
    worker_problems: Iterable[EvidenceError],
    names: Iterable[str],
    topics: Mapping[str, TopicOffsets],
    wrong_files: Iterable[ContractError],
) -> Iterator[PipelineBlocker]:
    """Yield the blockers from workers that cannot start, missing topics and invalid flag files.

    `names` are the required topics, and `topics` the existing topics.
    """
    for problem in worker_problems:
        text, _, fix = str(problem).partition("; ")
        yield PipelineBlocker(f"Workers cannot start: {text}.", fix)
    for name in names:
        if name not in topics:
            yield PipelineBlocker(f"The topic {name} does not exist.", "evidence topics create")
    for error in wrong_files:
        text = f"{error}. Workers use the last valid version of this file; if it was never valid, its flag is unknown."
        yield PipelineBlocker(text, f"correct the file, then: evidence contracts check {error.file}")


def health_blockers(health: PipelineHealth, partitions: Sequence[PartitionStatus]) -> Iterator[PipelineBlocker]:
    """Yield a blocker for each link that leaves flags unguarded, and if records wait for workers of unknown health."""
    for problem in health.problems[:_MAX_HEALTH_PROBLEMS]:
        yield PipelineBlocker(f"{problem.title}. {problem.impact}", problem.fix)

    waiting = sum(sum(partition.lag.values()) for partition in partitions if partition.checkpoint)
    if health.status == "unknown" and waiting:
        problem = unreported_workers(since=0)
        yield PipelineBlocker(f"{problem.title}, and {_describe_waiting(waiting)}.", problem.fix)


def disk_blockers(lake: str) -> Iterator[PipelineBlocker]:
    """Yield a blocker if the lake is on a local disk that is too full for a checkpoint."""
    try:
        usage = shutil.disk_usage(lake)
    except OSError:  # a bucket
        return
    if usage.free < min(_MIN_FREE_BYTES, usage.total // 100):
        text = f"The lake's disk is full: {usage.free / 1e6:,.0f} of {usage.total / 1e6:,.0f} MB are free."
        yield PipelineBlocker(
            f"{text} Records wait in Kafka.", "free space on that disk, or enlarge it; workers then continue"
        )


def future_blockers(manifests: Iterable[Manifest], now: Instant, lead: Duration) -> Iterator[PipelineBlocker]:
    """Yield a blocker if a wrong clock has moved the watermark or a retention cutoff of partitions into the future."""
    ahead = [manifest for manifest in manifests if needs_rewind(manifest, now, lead)]
    if not ahead:
        return
    cutoff = max(map(retention_cutoff, ahead))
    if is_future(cutoff, now):
        subject, time, harm = "retention cutoff", cutoff, "deleted rows"
    else:
        subject, time, harm = "watermark", max(manifest.watermark or 0 for manifest in ahead), "closed windows"
    yield PipelineBlocker(
        f"The {subject} of {count_of(len(ahead), 'partition')} is {duration(time - now)} in the future. "
        f"Unless this machine's clock is slow, a worker's clock was ahead, and has {harm} too early.",
        "correct the clock; each partition recovers with its next event, but only a backup has deleted rows",
    )


def clock_risks(confirmed: ConfirmedTime | None, now: Instant) -> Iterator[PipelineBlocker]:
    """Yield a risk if the last worker's clock contradicts this machine's."""
    if confirmed and is_future(confirmed.reading, now):
        yield PipelineBlocker(
            f"The last worker's clock was {duration(confirmed.reading - now)} ahead of this machine's.",
            "correct the wrong clock, and check that a worker runs",
        )


def _deletion_risks(
    storage: Storage, manifests: Sequence[Manifest], records: ChainRecords, now: Instant
) -> Iterator[PipelineBlocker]:
    """Yield a risk for an unfinished `evidence forget`, and for rows that expired by a clock that is unconfirmed."""
    if unfinished_requests(storage):
        text = "A deletion is unfinished, so the lake still has IDs that should be forgotten."
        yield PipelineBlocker(text, "unless it is still running, finish it: evidence forget")

    workers_time = min(max((report.seen_at for report in records.reports), default=0), now)
    with suppress(DamagedFile):  # a damaged list of files is among the problems
        if overdue := describe_overdue_deletions(storage, recorded_policy(storage), manifests, workers_time):
            yield PipelineBlocker(f"{overdue}.", TRUST_CLOCK)


def unconfirmed_time(confirmed: ConfirmedTime | None) -> Duration:
    """Return how much of the last worker's clock is not confirmed. That is no fault: any long pause causes it."""
    unconfirmed = confirmed.reading - confirmed.time if confirmed else 0
    return unconfirmed if unconfirmed > MAX_CLOCK_ERROR else 0


def how_to_restart(export: TablesExport) -> str:
    """Return the fix for an export that no longer runs its rounds."""
    every = format_duration(export.every or 0)
    return f"start it again: {export.command} --every {every}; to retire it, run it once without --every"


def export_risks(exports: Iterable[TablesExport], now: Instant) -> Iterator[PipelineBlocker]:
    """Yield a risk for each export that should be running, but is silent, fails or is behind."""
    for export in exports:
        if export.every is None or export.has_stopped:
            continue
        subject = f"The export to {export.place}"
        if not export.is_running(now):
            yield PipelineBlocker(
                f"{subject} has been silent for {duration(now - export.seen_at)}.", how_to_restart(export)
            )
        elif export.problem:
            text, _, fix = export.problem.partition("; ")
            yield PipelineBlocker(f"{subject} fails: {text}.", fix or "see its log")
        elif export.delay > MAX_DELAY:
            yield PipelineBlocker(f"{subject} is {duration(export.delay)} behind.", "see its log, CPU and memory")


def transaction_blockers(
    held: Mapping[str, Sequence[int]], topics: Mapping[str, TopicOffsets]
) -> Iterator[PipelineBlocker]:
    """Yield a blocker for each topic with an old open transaction. `held` has the affected partitions by topic."""
    for name, partitions in held.items():
        waiting = _describe_waiting(sum(map(topics[name].held, partitions)))
        text = f"{name} has an open transaction in partition {', '.join(map(str, partitions))}: {waiting}"
        yield PipelineBlocker(f"{text}, and windows cannot close.", END_TRANSACTION)


def _overdue_blocker(overdue: OverdueFacts, now: Instant) -> PipelineBlocker:
    return PipelineBlocker(f"Facts are up to {duration(now - overdue.since)} overdue. {overdue.reason}", overdue.fix)


def _setting_blocker(problem: TopicProblem) -> PipelineBlocker:
    return PipelineBlocker(f"The topic {problem.topic} {problem.message}.", problem.remedy)


def _describe_waiting(count: int) -> str:
    return count_of(count, "record", "wait")
