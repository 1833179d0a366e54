"""The control loop of releases: visits each flag, reads its situation, and does what `decision` says.

It runs beside the loop of rollbacks, in a thread and with connections of its own.

Commands only record approvals in the flag's log of steps, and this loop applies them. Each record is a file that can be
created only once, so two responders cannot both take a step.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from contracts.durations import HOUR, MINUTE, Instant
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from contracts.times import to_datetime
from readout.format import sentence
from readout.observe.release.checks import write_check
from readout.release_result import ReleaseCheck, ReleaseProblem
from responder.flag_services.base import in_project_of
from responder.flag_services.rollback import (
    RollbackRefused,
    malformed_answers_as_outage,
)
from responder.flag_services.splits import SplitService
from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import Outbox
from responder.notifications.updates import ReleaseUpdate, Update, flag_link, record_update
from responder.release.approvals import lost_stop
from responder.release.decision import applied_record, decide
from responder.release.notices import (
    ReleaseNotice,
    awaited_steps,
    findings_directory,
    problems_directory,
    requests_to_act,
    step_notice,
)
from responder.release.problems import find_problems
from responder.release.situation import ReleaseSituation
from responder.release.witnesses import ReleaseWitnesses
from responder.rollbacks.state import Rollback
from signals.failures import Failures

PASS_TIME: Final = 2_000_000
"""The pause between two passes. After this time, a pass also begins no further visit, so a new stop is found soon."""

_MIN_ROUTINE_INTERVAL: Final = 15_000_000
_TIME_PER_FLAG: Final = 1_200_000
"""Up to 50 flags cause 50 routine visits per minute at most. That leaves most of a rate limit to rollbacks."""

_PASSES_PER_ROUND: Final = 20
"""Visits that are due together are spread over this many passes."""


@dataclass(slots=True)
class _Visit:
    """The last visit of a flag."""

    flag: PlannedFlag
    next_at: Instant = 0
    problems: Sequence[ReleaseProblem] | None = None
    """None until a visit has ended."""


class ReleaseConductor:
    """Follows the flags that have a release plan. Any number of conductors may share a lake."""

    def __init__(
        self,
        witnesses: ReleaseWitnesses,
        rollbacks: Callable[[], Sequence[Rollback]],
        notifier: Notifier,
        show: Callable[[Update], None],
    ) -> None:
        self._witnesses = witnesses
        self._rollbacks = rollbacks
        self._policy = witnesses.policy
        self._tracker = witnesses.tracker
        self._outbox = Outbox(witnesses.storage, notifier)
        self._show = show
        self._failures = Failures()
        self._visits: dict[str, _Visit] = {}
        self.is_lake_readable = True

    def problems_of(self, flag_key: str) -> Sequence[ReleaseProblem]:
        """Return the problems that the last visit of a flag has found. Any thread may call it."""
        visit = self._visits.get(flag_key)
        return (visit.problems if visit else None) or ()

    def step(self, clock: Callable[[], Instant]) -> None:
        """Make one pass: look for new steps, and visit some of the flags that are due."""
        began = clock()
        is_lake_readable = False
        with self._failures.attempt("read the plans and steps in the lake"):
            self._witnesses.refresh(began)
            is_lake_readable = True
        self.is_lake_readable = is_lake_readable
        self._outbox.flush(began)

        flags = self._tracker.flags()
        due = sorted((flag for flag in flags if self._due_at(flag) <= began), key=self._due_at)
        deadline = clock() + PASS_TIME
        for flag in due[: math.ceil(len(flags) / _PASSES_PER_ROUND)]:
            if clock() < deadline:
                self._visit(flag, len(flags), clock)

    def _due_at(self, flag: PlannedFlag) -> Instant:
        """Return when to visit a flag: at once if its file or its log has changed."""
        visit = self._visits.get(flag.file.flag_key)
        return visit.next_at if visit and visit.flag == flag else 0

    def _visit(self, flag: PlannedFlag, flag_count: int, clock: Callable[[], Instant]) -> None:
        """Conduct a release, and schedule its next visit. Visits are frequent after an approval, and then slow down."""
        flag_key = flag.file.flag_key
        visit = self._visits.setdefault(flag_key, _Visit(flag))
        with self._failures.attempt(f"follow the release of {flag_key}"):
            self._conduct(visit, clock)

        last = visit.flag.step_log.last
        age = clock() - (last.approved_us if last else 0)
        routine_interval = min(max(flag_count * _TIME_PER_FLAG, _MIN_ROUTINE_INTERVAL), MINUTE)
        visit.next_at = clock() + min(age // 4, routine_interval)

    def _conduct(self, visit: _Visit, clock: Callable[[], Instant]) -> None:
        """Record and carry out decisions until there is nothing left to do, and then tell people what remains."""
        while flag := self._tracker.flag(visit.flag.file.flag_key):
            if stop := lost_stop(visit.flag, flag):
                self._append(flag, stop)
                continue
            visit.flag = flag
            situation = self._read(visit, clock)
            if situation is None:
                continue

            step = decide(situation)
            if step is None or step.number == flag.step_log.next_number:  # the last step has got as far as it can
                self._send(situation, filter(None, [step_notice(situation)]))
            if step is None:
                self._report(visit, situation)
                return
            with self._failures.attempt(f"save the readout of step {step.number} of {step.flag_key}"):
                self._witnesses.keep_readout(step)
            if self._append(flag, step) and step.status == "applying" and self._policy.splits:
                with self._failures.attempt(f"carry out step {step.number} of {step.flag_key}"):
                    self._set_split(self._policy.splits, situation, step, clock)

    def _read(self, visit: _Visit, clock: Callable[[], Instant]) -> ReleaseSituation | None:
        """Return the situation of a flag, confirmed if it calls for action; None if the flag has changed meanwhile."""
        situation = self._witnesses.read(visit.flag, self._rollbacks(), clock)
        is_routine = not decide(situation) and find_problems(situation) == visit.problems
        return situation if is_routine else self._witnesses.confirm(situation, clock())

    def _set_split(
        self, service: SplitService, situation: ReleaseSituation, step: Step, clock: Callable[[], Instant]
    ) -> None:
        """Change the flag. The step stays `applying` until the service is seen to have its split."""
        flag = PlannedFlag(situation.flag.file, (*situation.flag.records, step))
        try:
            with malformed_answers_as_outage():
                in_project_of(flag.file, service).set_split(flag, step, situation.service.split)
        except RollbackRefused as error:
            self._append(flag, step.settled("refused", to_datetime(clock()), sentence(str(error))))
            return
        if situation.service.split is None:  # the service cannot be read, like a webhook
            self._append(flag, applied_record(step, None, to_datetime(clock())))

    def _append(self, flag: PlannedFlag, step: Step) -> bool:
        """Add a record to the release's log, and print it. Return False if another process added a record first."""
        is_added = self._tracker.steps.append(step, flag.records)
        if is_added and step.status != "applying":
            self._show(record_update(step, self._policy.pages_url))
        return is_added

    def _report(self, visit: _Visit, situation: ReleaseSituation) -> None:
        """Publish a release's problems in the metrics, in notifications and in the lake."""
        flag_key = situation.flag.file.flag_key
        problems = find_problems(situation)
        # An outdated comparison cannot tell whether an overdue stage has passed.
        if situation.is_past_deadline and situation.progress and situation.progress.is_outdated:
            problems += [known for known in visit.problems or () if known.code == "stalled"]
        notices = [*requests_to_act(situation, problems)]
        self._send(situation, notices)
        if situation.service.outage:  # it is unknown whether earlier problems of the flag are solved
            codes = {problem.code for problem in problems}
            problems += [known for known in visit.problems or () if known.code in {"unapproved", "halted"} - codes]
        else:
            self._resolve(situation, notices)

        visit.problems = problems
        if self._policy.apply:
            check = ReleaseCheck(
                situation.served, tuple(problems), situation.flag.file.version, situation.service.audiences
            )
            write_check(self._witnesses.storage, flag_key, check)

    def _resolve(self, situation: ReleaseSituation, notices: Sequence[ReleaseNotice]) -> None:
        """Resolve what needs no person any more. A finding in the traffic ends with a step, or after a quiet hour."""
        flag_key = situation.flag.file.flag_key
        root = self._policy.directory
        subjects = [*(notice.subject for notice in notices), *awaited_steps(situation)]
        ongoing = {f"{root}/{subject}" for subject in subjects}
        self._outbox.resolve(f"{root}/{problems_directory(flag_key)}", ongoing, situation.now)

        last_step = situation.step_log.last_taken
        unseen_since = max(situation.now - HOUR, last_step.settled_us if last_step else 0)
        self._outbox.resolve(
            f"{root}/{findings_directory(flag_key)}", ongoing, situation.now, unseen_since=unseen_since
        )

    def _send(self, situation: ReleaseSituation, notices: Iterable[ReleaseNotice]) -> None:
        flag_key = situation.flag.file.flag_key
        link = flag_link(self._policy.pages_url, flag_key)
        for notice in notices:
            subject = notice.subject and f"{self._policy.directory}/{notice.subject}"
            notification = Notification(notice.title, notice.lines, link, notice.is_urgent, subject, flag_key=flag_key)
            name = f"{self._policy.directory}/{notice.name}"
            self._outbox.send(name, notification, situation.now, partial(self._print, flag_key, notice))

    def _print(self, flag_key: str, notice: ReleaseNotice) -> None:
        """Print a notice, unless it only repeats a record."""
        if notice.subject:
            self._show(ReleaseUpdate(flag_key, " ".join(notice.lines), flag_link(self._policy.pages_url, flag_key)))
