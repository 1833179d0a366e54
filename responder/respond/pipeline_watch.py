"""Tells people when flags are not guarded, whichever link of the chain has failed."""

import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from contracts.durations import MINUTE, SECOND, Duration, Instant
from contracts.errors import KafkaError, StorageUnavailable
from contracts.text.formatting import count_of
from readout.format import join_names
from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import CLAIM_TIME, Outbox
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.guard_chain import invalid_files_problem, unreported_workers
from sinks.health_reader import HealthReader
from sinks.pipeline_health import PipelineProblem
from sinks.storage import Storage

log = logging.getLogger(__name__)

_DIRECTORY: Final = f"{Folder.RESPONSES}/pipeline"
_MAIN_OUTAGE: Final = f"{_DIRECTORY}/outage"
"""Workers are behind after an outage of the lake, so both share one notification."""

_REFUSAL: Final = f"{_DIRECTORY}/refusal"
_DELIVERY_S: Final = 10.0  # covers two attempts per channel

_WARNINGS: Final = f"{Folder.RESPONSES}/silences"

START_TIME: Final = 20 * SECOND
"""How long a new responder waits for workers that were started together with it."""

_RECOVERY_TIME: Final = 2 * MINUTE
"""The other links depend on the workers and the lake. After an outage of those, they get this long to catch up."""


class PipelineWatch:
    """Tells of the start and the end of each outage of a link. It judges what `health` last read from the lake.

    A link must stay late for one more report of the workers. So a restart or a short storage error pages nobody.
    """

    def __init__(
        self, storage: Storage, health: HealthReader, notifier: Notifier, pages_url: str, now: Instant
    ) -> None:
        self._health = health
        self._outbox = Outbox(storage, notifier)
        self._link = f"{pages_url.rstrip('/')}/pipeline/"
        self._started_at = now
        self._recovers_until = 0
        self._told: dict[str, str] = {}
        """The outages that go on and that people know of, each with the subject of its notification."""
        self._warned: set[str] = set()

    def step(self, now: Instant) -> None:
        """Notify people of new outages, and of outages that have ended. Call it every few seconds."""
        if now < self._started_at + START_TIME:
            return
        ongoing = {*map(_outage_name, self._problems(now))}
        if _MAIN_OUTAGE in self._told:
            self._recovers_until = now + _RECOVERY_TIME
        if not self._told.keys() <= ongoing:
            log.info("an outage of the pipeline has ended")
            self._told = {outage: subject for outage, subject in self._told.items() if outage in ongoing}
        # Without reports from the workers, nothing shows whether the other links have recovered.
        if _MAIN_OUTAGE not in ongoing and self._health.judge(now).status != "unknown":
            self._outbox.resolve(_DIRECTORY, {*ongoing, *self._told.values()}, now)
            self._warn(now)

        self._outbox.flush(now)
        lasting = self._problems(now, patience=self._health.read_interval)
        due = (ongoing if now >= self._recovers_until else {_MAIN_OUTAGE}) - self._told.keys()
        if untold := [problem for problem in lasting if _outage_name(problem) in due]:
            self._tell([problem for problem in untold if self._group_of(problem) == self._group_of(untold[0])], now)

    def _group_of(self, problem: PipelineProblem) -> tuple[str, bool, str]:
        """Return what the problems of one notification share: their link, their consequences and their audience."""
        return problem.link, problem.is_outage, self._outbox.notifier.audience_of(_flag_at_fault(problem))

    def _warn(self, now: Instant) -> None:
        """Tell people once of each silence that is only a guess, without waking them."""
        warnings = {f"{_WARNINGS}/{log_id(warning.title)}": warning for warning in self._health.judge(now).warnings}
        for subject in sorted(warnings.keys() - self._warned):
            warning = warnings[subject]
            log.warning("%s. %s", warning.title, warning.fix)
            notification = Notification(
                warning.title,
                [warning.fix],
                self._link,
                needs_action=False,
                subject=subject,
                flag_key=_flag_at_fault(warning),
            )
            self._outbox.send(subject, notification, now)
        self._warned = {*warnings}
        self._outbox.resolve(_WARNINGS, warnings, now)

    def _problems(self, now: Instant, patience: Duration = 0) -> Sequence[PipelineProblem]:
        """Return the problems, with one per invalid source file. A worker is expected even if none has reported."""
        health = self._health.judge(now, patience=patience)
        has_waited = now - patience > self._started_at + self._health.records.max_delay
        if health.status == "unknown" and has_waited:
            return [unreported_workers(self._started_at)]

        problems = []
        relay = self._health.records.relay
        for problem in health.problems:
            if problem.is_outage:
                problems.append(problem)
            elif relay:
                problems += [invalid_files_problem([file], relay.invalid_since) for file in relay.invalid_files]
        return problems

    def _tell(self, problems: Sequence[PipelineProblem], now: Instant) -> None:
        """Send one notification about one link. A hung worker may stop the rules of many flags at once."""
        first = problems[0]
        log.warning("%s. %s", first.title, first.fix)
        lines = [*first.consequences, first.fix]
        if other_flags := {str(problem.flag_key) for problem in problems} - {str(first.flag_key)}:
            named = f"{count_of(len(other_flags), 'other flag')}: {join_names(sorted(other_flags))}"
            lines.append(f"The same applies to {named}. This alert ends when all have recovered.")
        if not first.is_outage:
            lines += [f"{problem.title} either." for problem in problems[1:]]

        subject = _outage_name(first)
        notification = Notification(
            first.title,
            lines,
            self._link,
            needs_action=True,
            subject=subject,
            flag_key=_flag_at_fault(first),
            actions=[first.fix],
        )
        self._outbox.send(subject, notification, now)
        self._told |= dict.fromkeys(map(_outage_name, problems), subject)


def tell_of_refusal(error: KafkaError, outbox: Outbox, pages_url: str, now: Instant) -> None:
    """Tell people that the responder ends because of its credentials, and wait for the delivery.

    They hear of it once if the lake can record that, and otherwise at each restart, as before a worker's first start.
    The `PipelineWatch` of the next working responder resolves a recorded notification.
    """
    lines = [
        "No signal causes a rollback or a notification until a responder works again.",
        f"It has ended: {error}.",
        "If its secret is up to date, a restart resolves this within minutes.",
    ]
    link = f"{pages_url.rstrip('/')}/pipeline/"
    notification = Notification(
        "The responder cannot log in to Kafka", lines, link, needs_action=True, subject=_REFUSAL
    )
    outbox.send(_REFUSAL, notification, now)

    deadline = time.monotonic() + _DELIVERY_S
    while outbox.is_pending(_REFUSAL) and time.monotonic() < deadline:
        time.sleep(0.1)
        now += CLAIM_TIME  # there is no time to wait for the claim of an earlier responder, whose delivery has failed
        outbox.flush(now)


def forget_refusal(storage: Storage) -> None:
    """Let the next refusal be told. A responder that has worked calls this: an earlier refusal was another's."""
    with suppress(StorageUnavailable):
        storage.delete(_REFUSAL)


def _flag_at_fault(problem: PipelineProblem) -> str | None:
    """Return the flag whose owner can fix a problem. All links but the flag's service belong to the pipeline."""
    return problem.flag_key if problem.link == "service" else None


def _outage_name(problem: PipelineProblem) -> str:
    """Return the subject of a problem's notification."""
    match problem.link:
        case "worker" | "lake":
            return _MAIN_OUTAGE
        case "relay" if problem.status == "stuck":  # an invalid file must hide neither another nor a stopped relay
            return f"{_DIRECTORY}/source-file-{log_id(problem.title)}"
        case "relay" | "responder":
            return f"{_DIRECTORY}/{problem.link}"
        case "service" | "rules":
            return f"{_DIRECTORY}/{problem.link}-{log_id(str(problem.flag_key))}"
