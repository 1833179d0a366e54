"""Judges through which time each flag is guarded. Pure.

An event passes a chain: service, relay, worker, rules, responder. Each link records the time up to which it has done
its work. A flag is guarded through the oldest of these times, and a link whose time is too old is the cause. So no list
of possible failures is needed: whatever stops a link also stops its time. Idle links still advance, so a quiet night is
healthy. A service cannot record its time, so the responder reports when a variation's exposures have stopped.

For example, at 12:10 the workers are at 12:09, the responder at 12:10, and one flag's rules at 12:02. That flag is
guarded through 12:02, and its rules are the cause.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, NamedTuple, get_args

from contracts.durations import HOUR, MINUTE, SECOND, Duration, Instant
from contracts.releases.commands import command
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from contracts.times import to_datetime, to_microseconds
from sinks.pipeline_health import (
    FlagGuard,
    HealthStatus,
    LinkHealth,
    LinkName,
    PartitionHealth,
    PipelineHealth,
    PipelineProblem,
    WorkerHealth,
)
from sinks.responder_presence import MAX_SILENCE, ResponderPresence, WatchedVariation, leading_presence
from sinks.worker_reports import RelayReport, RulesReport, WorkerReport, delayed_since, newest_rules

_DEFAULT_MAX_DELAY: Final = 150 * SECOND  # while no report tells the checkpoint interval

# The times of the relay and the rules come in the workers' reports. So their limits are the workers' limit and an
# allowance. When a worker dies, its own link is then the first to be late.
_RELAY_ALLOWANCE: Final = MINUTE
_RULES_ALLOWANCE: Final = {"window": 90 * SECOND, "segment": 3 * HOUR}

_MAX_LOADING: Final = 30 * MINUTE
"""Rules that load their history are late if that stalls, or takes this long, as when a worker keeps restarting."""

_START_WORKER: Final = "Start evidence worker. If it runs, its log says why it cannot read Kafka or write to the lake."


class LakeOutage(NamedTuple):
    """A reader's failure to read the links' records again."""

    error: str
    read_at: Instant | None
    """When the last read succeeded; None if no read has."""
    since: Instant
    """When the first failed read began."""


@dataclass(frozen=True, slots=True)
class ChainRecords:
    """What a reader last knew of the links."""

    reports: Sequence[WorkerReport] = ()
    """The newest last."""
    presences: Sequence[ResponderPresence] = ()
    relay: RelayReport | None = None
    outage: LakeOutage | None = None
    variations: Sequence[WatchedVariation] | None = None
    """A responder's own findings, which are newer than its presence."""

    @property
    def max_delay(self) -> Duration:
        return self.reports[-1].max_delay if self.reports else _DEFAULT_MAX_DELAY


class Link(NamedTuple):
    """The progress of one link."""

    max_delay: Duration
    problem: PipelineProblem
    """What people are told if the link is late. Its `since` is the link's time."""

    def is_late(self, now: Instant) -> bool:
        return now - to_microseconds(self.problem.since) > self.max_delay


def assess_health(records: ChainRecords, now: Instant) -> PipelineHealth:
    """Return the health at `now`. If the records could not be read again, their old times are judged all the same."""
    reports = records.reports
    partitions = [_assess_partition(reports, number, now) for number in sorted(_partition_numbers(reports))]
    workers = [
        WorkerHealth(report.id, report.host, report.version, report.is_running(now), to_datetime(report.seen_at))
        for report in reports
    ]
    workers.sort(key=lambda worker: (not worker.is_running, worker.host, worker.id))

    statuses: list[HealthStatus] = [partition.status for partition in partitions] or ["unknown"]
    status = min(statuses, key=get_args(HealthStatus).index)
    if status == "finished":  # no more events are expected
        return PipelineHealth(status, None, workers, partitions)

    rules = newest_rules(reports)
    shared_links = [*_shared_links(records, status, partitions, now)]
    links = [*shared_links, *(rules_link(report, records.max_delay) for report in rules)]
    silent = _silent_variations(records, now)
    service_links = [_service_link(state) for state in silent if not state.is_guess]
    warnings = [_service_link(state).problem for state in silent if state.is_guess]
    problems = _find_causes(records, links, now) + [link.problem for link in service_links if link.is_late(now)]
    if problems and problems[0].link == "lake":  # the workers may be running or not
        partitions = [PartitionHealth(row.partition, "unknown", row.complete_through) for row in partitions]
        workers = []

    flag_keys = sorted({report.flag for report in rules})
    flags = {key: _assess_flag(key, rules, shared_links, problems, now - records.max_delay) for key in flag_keys}
    problem = problems[0] if problems else None
    link_rows = _summarize([*service_links, *links], now)
    return PipelineHealth(
        problem.status if problem else status, problem, workers, partitions, problems, link_rows, flags, warnings
    )


def unreported_workers(since: Instant) -> PipelineProblem:
    """Return the problem of a lake without any report, for a reader who knows that a worker is expected."""
    return PipelineProblem("missing", to_datetime(since), "No worker has reported", _START_WORKER)


def relay_links(relay: RelayReport, worker_delay: Duration) -> Iterator[Link]:
    """Yield the links of the relay: its progress, and invalid source files. `worker_delay` is the workers' limit."""
    fix = "Start evidence relay, or read its log if it runs. To stop relaying for good, run evidence relay --retire."
    if relay.trouble:
        fix = f"It is paused: {safe_text(relay.trouble)}."
    title = f"The relay is behind in {safe_text(relay.topic)}"
    problem = PipelineProblem("behind", to_datetime(relay.through), title, fix, "relay")
    yield Link(worker_delay + _RELAY_ALLOWANCE, problem)

    if relay.invalid_files:  # late at once, since waiting repairs no file
        yield Link(0, invalid_files_problem(relay.invalid_files, relay.invalid_since))


def invalid_files_problem(files: Sequence[str], since: Instant) -> PipelineProblem:
    title = f"The relay cannot use {safe_text(', '.join(files))}"
    fix = "Correct or remove each invalid source file: evidence contracts check and the relay's log name the error."
    return PipelineProblem("stuck", to_datetime(since), title, fix, "relay")


def rules_link(rules: RulesReport, worker_delay: Duration) -> Link:
    """Return the link of one kind of a flag's rules. `worker_delay` is the workers' limit."""
    max_delay = worker_delay + _RULES_ALLOWANCE[rules.rules]
    fix = "Read the log of the worker that owns partition 0, and restart that worker if it hangs."
    if rules.problem:
        fix = f"The worker reports: {safe_text(rules.problem)}."
    elif rules.loading_at:
        loading_time = min(max(rules.loading_at - rules.through, 0), _MAX_LOADING)
        max_delay += loading_time
        if loading_time == _MAX_LOADING:
            fix = "The worker that owns partition 0 is still loading the flag's history. A restart would begin again."
    title = f"The rollback rules of {safe_text(rules.flag)} are not evaluated"
    problem = PipelineProblem("stuck", to_datetime(rules.through), title, fix, "rules", rules.flag)

    if rules.failing_since and rules.rules == "window":
        # A signal that cannot be published is found only a minute or two into the harm. That must not delay people.
        failed_after = rules.failing_since - rules.through
        max_delay = min(max_delay, failed_after + max(worker_delay, _DEFAULT_MAX_DELAY))
    return Link(max_delay, problem)


def _silent_variations(records: ChainRecords, now: Instant) -> list[WatchedVariation]:
    """Return the variations that a running responder finds silent."""
    variations = records.variations
    if variations is None:
        presence = leading_presence(records.presences)
        variations = presence.variations if presence and presence.is_running(to_datetime(now)) else ()
    if not records.reports:  # the lack of any worker must not be hidden
        return []
    return [state for state in variations if state.noticed_at]


def _service_link(silent: WatchedVariation) -> Link:
    """Return the link of the service that runs a silent variation."""
    name = safe_text(silent.variation)
    if silent.is_rejected:
        advice = ["They are rejected as dead letters: see evidence dlq ls --since 1h."]
    else:
        advice = ["Likely causes: its model server hangs, or its pods have crashed or cannot reach Kafka."]
    advice.append(f"If its requests fail, take {name} away from its users.")

    if silent.source == "traffic":
        advice.append("Its share is unknown, so its users may also have left, or the split was changed by hand.")
    elif silent.is_guess:
        advice.append("Its share has just grown, so services may also still have the earlier split.")
    elif not silent.has_witnesses and not silent.is_rejected:
        advice.append("It has most users, so all traffic may also have ended at once.")
    if silent.source == "plan":
        stop = safe_text(command("stop", silent.flag_key))
        advice.append(f"The responder cannot read the split. After a rollback by hand, run {stop}.")

    title = f"The exposures of {name} in {safe_text(silent.flag_key)} have stopped"
    problem = PipelineProblem("missing", to_datetime(silent.since), title, " ".join(advice), "service", silent.flag_key)
    return Link(silent.noticed_at - silent.since - 1, problem)


def _shared_links(
    records: ChainRecords, status: HealthStatus, partitions: Sequence[PartitionHealth], now: Instant
) -> Iterator[Link]:
    """Yield the links that all flags depend on. A relay or a responder that was never used is no link."""
    if partitions:
        new_workers = {report.id for report in records.reports if now - report.started_at <= records.max_delay}
        yield Link(records.max_delay, _explain_workers(status, partitions, new_workers))
    if records.relay:
        yield from relay_links(records.relay, records.max_delay)
    if presence := leading_presence(records.presences):
        command = "evidence respond --apply" if presence.mode == "rolls_back" else "evidence respond"
        fix = (
            f"Start {command}. If it runs, its log says why it cannot read Kafka or write to the lake. If it was "
            "removed on purpose, run evidence respond --retire."
        )
        problem = PipelineProblem("missing", presence.seen_at, "No responder is working", fix, "responder")
        yield Link(MAX_SILENCE // timedelta(microseconds=1), problem)


def _find_causes(records: ChainRecords, links: Sequence[Link], now: Instant) -> list[PipelineProblem]:
    """Return the problems of the late links, without those that another problem explains."""
    late = [link.problem for link in links if link.is_late(now)]

    if outage := records.outage:
        # The reader's last read is a link too. Without it, a lake that had no records would stay without a problem.
        is_unread = now >= outage.since if outage.read_at is None else now - outage.read_at > records.max_delay
        if late or is_unread:
            since = min((problem.since for problem in late), default=to_datetime(outage.read_at or outage.since))
            fix = f"The last attempt has failed: {safe_text(outage.error)}."
            return [PipelineProblem("stuck", since, "The lake cannot be read", fix, "lake")]

    # Rules cannot pass the workers. The relay's time comes from their reports, so it is only known up to theirs.
    if late and late[0].link == "worker":
        workers = late[0]
        relay_limit = workers.since - timedelta(microseconds=_RELAY_ALLOWANCE)
        others = [
            problem
            for problem in late
            if problem.link == "responder" or (problem.link == "relay" and problem.since < relay_limit)
        ]
        return [workers, *others]
    return late


def _assess_flag(
    flag_key: str,
    rules: Sequence[RulesReport],
    shared_links: Sequence[Link],
    problems: Sequence[PipelineProblem],
    expected_through: Instant,
) -> FlagGuard:
    """Return how far a flag is guarded. `expected_through` is how far healthy workers have read at least."""
    own_rules = [report for report in rules if report.flag == flag_key]
    problem = next((problem for problem in problems if problem.affects(flag_key)), None)
    error = max(report.problem for report in own_rules)

    # Rules that have just begun are not late, even if they are still in a backlog. But they guard nothing yet.
    has_begun = all(
        (report.evaluated_through or 0) >= expected_through - _RULES_ALLOWANCE[report.rules] for report in own_rules
    )
    is_loading = any(report.loading_at for report in own_rules)
    if not has_begun and not problem and not is_loading:
        return FlagGuard(None, None, error)

    times = [link.problem.since for link in shared_links if link.problem.affects(flag_key)]
    times += [to_datetime(report.through) for report in own_rules if report.rules == "window"]
    return FlagGuard(min([*times, problem.since] if problem else times), problem, error, is_loading)


def _summarize(links: Sequence[Link], now: Instant) -> list[LinkHealth]:
    """Return one row per kind of link, in the order of the chain. Of the rules, it takes those that are due first."""
    rows = []
    for name in get_args(LinkName):
        if of_kind := [link for link in links if link.problem.link == name]:
            link = min(of_kind, key=lambda link: to_microseconds(link.problem.since) + link.max_delay)
            rows.append(LinkHealth(name, link.problem.since, link.is_late(now)))
    return rows


def _partition_numbers(reports: Sequence[WorkerReport]) -> list[int]:
    return [*reports[-1].complete_through] if reports else []


def _assess_partition(reports: Sequence[WorkerReport], number: int, now: Instant) -> PartitionHealth:
    newest = reports[-1]
    through = delayed_since(reports, number)
    owners = [report for report in reports if report.is_running(now) and number in report.owned]
    owner = owners[-1] if owners else None

    status: HealthStatus
    if newest.status == "finished" and owner is None:
        status = "finished"
    elif now - through <= newest.max_delay:
        status = "healthy"
    elif owner is None:
        status = "missing"
    elif owner.owned[number].problem:
        status = "stuck"
    else:
        status = "behind"

    if owner is None:
        return PartitionHealth(number, status, to_datetime(through))
    owned = owner.owned[number]
    return PartitionHealth(number, status, to_datetime(through), worker=owner.id, lag=owned.lag, problem=owned.problem)


def _explain_workers(
    status: HealthStatus, partitions: Sequence[PartitionHealth], new_workers: Collection[str]
) -> PipelineProblem:
    """Return what people should know and do if the workers are late. `status` is that of the worst partition.

    `new_workers` are the IDs of the workers that have not had the time to catch up yet.
    """
    affected = [partition for partition in partitions if partition.status == status]
    since = min(partition.complete_through for partition in partitions)

    if status == "missing":
        title = "No worker is running"
        if len(affected) < len(partitions) and any(partition.worker for partition in partitions):
            title = f"No worker reads {len(affected)} of {count_of(len(partitions), 'partition')}"
        return PipelineProblem(status, since, title, _START_WORKER)
    if status == "stuck":
        return PipelineProblem(status, since, "A worker is stuck", f"It reports for {affected[0].problem}.")

    lag = sum(partition.lag or 0 for partition in partitions)
    if all(partition.worker in new_workers for partition in affected):
        work = f"It has {count_of(lag, 'record')} left to read" if lag else "It has read all records"
        fix = f"{work}, and this warning ends with its next checkpoints. If it keeps restarting, read its log."
        return PipelineProblem("behind", since, "A worker has just restarted", fix)

    fix = f"The consumer lag is {count_of(lag, 'record')}. If it does not fall, add workers or CPU."
    if not lag:
        fix = "They have read all records, but not saved them yet. If this lasts, their logs say why."
    return PipelineProblem("behind", since, "The workers are behind", fix)
