"""Takes the steps of all release plans: reads the situation, and carries out what `decision` says. Times are µs.

It runs beside the responder's loop, in a thread and with connections of its own, so it never delays a rollback.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from urllib.parse import quote
from uuid import uuid4

from contracts.errors import EvidenceError
from contracts.planned_flags import PlannedFlag
from contracts.release_steps import Step
from contracts.times import to_datetime
from operations.flag_services.rollback import RollbackRefused, malformed_answers_as_outage
from operations.flag_services.splits import SplitService
from operations.notifications.notifier import Notification, Notifier
from operations.release.decision import ReleaseSituation, applied_record, decide, refused_record
from operations.release.notices import notices
from operations.release.readouts import ReleaseReadouts
from operations.release.tracker import ReleaseTracker
from readout.show import release_words as words
from signals.store import SignalStore
from sinks.committing.step_store import log_id
from sinks.storage import Storage

log = logging.getLogger(__name__)

_PAUSE_S: Final = 1
_RETRY_AFTER: Final = 5_000_000
"""How often a release that waits asks the flag service, which leaves most of its rate limit to rollbacks."""


class ReleaseUpdate(NamedTuple):
    """News about a release, as it is shown to people."""

    flag_key: str
    detail: str
    link: str


class _Visit(NamedTuple):
    """What a release was last decided on."""

    inputs: object
    time: int


@dataclass(slots=True)
class ReleaseConductor:
    """Follows the flags that have a release plan. Any number of conductors may share a lake."""

    storage: Storage
    tracker: ReleaseTracker
    readouts: ReleaseReadouts
    service: SplitService | None
    """None unless this responder may and can set splits."""
    notifier: Notifier
    pages_url: str
    show: Callable[[ReleaseUpdate], None]
    _visits: dict[str, _Visit] = field(default_factory=dict)
    _problems: dict[str, str] = field(default_factory=dict)

    def run(self, clock: Callable[[], int], stop: threading.Event) -> None:
        """Follow the releases until stopped."""
        while not stop.wait(_PAUSE_S):
            self.step(clock)

    def step(self, clock: Callable[[], int]) -> None:
        """Do what is due for each release."""
        flags = self.tracker.flags()
        with self._logging_errors("the readouts of releases"):
            self.readouts.update(flags, clock())
        for flag in flags:
            if self._is_due(flag, clock()):
                with self._logging_errors(_log_subject(flag)):
                    self._conduct(flag, clock)

    def _is_due(self, flag: PlannedFlag, now: int) -> bool:
        """Return whether to decide on a release now, and if so, record this visit.

        It is due when its flag file, steps or readout have changed, and every 5 s while it waits for the flag service.
        """
        key = flag.file.flag_key
        inputs = (flag, self.readouts.newest.get(key))
        last_visit = self._visits.get(key)
        # It waits for a step to be applied, for a step that overlapped a rollback to be checked, or after an error.
        is_waiting = flag.history.pending or flag.history.raced_step or _log_subject(flag) in self._problems
        is_unchanged = last_visit is not None and last_visit.inputs == inputs
        is_retry_due = last_visit is not None and is_waiting and now - last_visit.time >= _RETRY_AFTER
        if is_unchanged and not is_retry_due:
            return False
        self._visits[key] = _Visit(inputs, now)
        return True

    def _conduct(self, flag: PlannedFlag, clock: Callable[[], int]) -> None:
        """Advance one release: send its notices, record what `decide` returns, and apply it in the flag service.

        Repeats until there is nothing to do, or another process has added a record first.
        """
        while True:
            situation = self._read_situation(flag, clock)
            self._notify(situation)
            step = decide(situation)
            if step is None or not self._append(flag, step):
                return
            flag = PlannedFlag(flag.file, (*flag.records, step))
            if step.status == "applying" and self.service:
                self._apply(self.service, situation, flag, clock)
            flag = PlannedFlag(flag.file, self.tracker.steps.read(flag.file.flag_key))

    def _read_situation(self, flag: PlannedFlag, clock: Callable[[], int]) -> ReleaseSituation:
        """Read the flag service, and then the signals, so that any harm up to the last moment stops a step."""
        key = flag.file.flag_key
        history = flag.history
        split = refusal = None
        # After a rollback, the flag service is not read until a new step is approved, unless a step overlapped the
        # rollback and may have undone it.
        is_rolled_back = history.stop is not None and history.stop is history.last and not history.raced_step
        if self.service and not is_rolled_back:
            try:
                with malformed_answers_as_outage():
                    split = self.service.read_split(flag)
            except RollbackRefused as error:
                refusal = str(error)

        has_open_signal = any(
            signal.severity == "severe" and signal.ended is None and signal.variation in {flag.candidate, None}
            for signal in SignalStore(self.storage).all(key)
        )
        readout = self.readouts.newest.get(key)
        sets_splits = self.service is not None
        return ReleaseSituation(flag, to_datetime(clock()), readout, sets_splits, split, refusal, has_open_signal)

    def _apply(
        self, service: SplitService, situation: ReleaseSituation, flag: PlannedFlag, clock: Callable[[], int]
    ) -> None:
        """Change the flag, read it back, and record the result. Without a clear result, the step stays `applying`."""
        step = flag.records[-1]
        try:
            with malformed_answers_as_outage():
                service.set_split(flag, step, situation.service_split)
        except RollbackRefused as error:
            self._append(flag, refused_record(step, str(error), to_datetime(clock())))
            return

        with malformed_answers_as_outage():
            result = service.read_split(flag)
        if result is None or result.serves(step.split):  # None: the service cannot be read, like a webhook
            self._append(flag, applied_record(step, result, to_datetime(clock())))

    def _append(self, flag: PlannedFlag, step: Step) -> bool:
        """Add a record to the release's log, and print it. Return False if another process added a record first."""
        is_added = self.tracker.steps.append(step, flag.records)
        if is_added and step.status != "applying":
            self.show(ReleaseUpdate(step.flag_key, words.describe_record(step), self._link(step.flag_key)))
        return is_added

    def _notify(self, situation: ReleaseSituation) -> None:
        """Send each notice that no responder has sent. A dry run keeps its own record of them."""
        file = situation.flag.file
        directory = "responses/releases" if self.service else "responses/dry-run/releases"
        for notice in notices(situation):
            name = f"{directory}/{log_id(file.flag_key)}/{log_id(file.experiment_key or '')}-{notice.key}"
            # Only the responder that creates the notice's file sends the notice.
            if self.storage.exists(name) or not self.storage.create_once(name, uuid4().bytes):
                continue
            link = self._link(file.flag_key)
            if notice.needs_action:
                self.show(ReleaseUpdate(file.flag_key, " ".join(notice.lines), link))
            self.notifier.send(Notification(notice.title, notice.lines, link, notice.needs_action))

    def _link(self, flag_key: str) -> str:
        return f"{self.pages_url.rstrip('/')}/{quote(flag_key, safe='')}"

    @contextmanager
    def _logging_errors(self, subject: str) -> Iterator[None]:
        """Catch any error of the block, and log it unless it repeats the subject's last error."""
        try:
            yield
        except Exception as error:
            if self._problems.get(subject) != str(error):
                is_unforeseen = not isinstance(error, EvidenceError | OSError)
                log.warning("retrying %s: %s", subject, error, exc_info=is_unforeseen)
            self._problems[subject] = str(error)
        else:
            self._problems.pop(subject, None)


def _log_subject(flag: PlannedFlag) -> str:
    return f"the release of {flag.file.flag_key}"
