"""Tells people when the next step of a flag's readout changes, in the words of its page."""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from contracts.durations import HOUR, Instant
from contracts.releases.plan import REDUCTIONS
from readout.decide.explain import explanation
from readout.decide.explain.pauses import pause_kind
from readout.result import BaseReadout
from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import Outbox
from responder.notifications.updates import StepChange, flag_link
from signals.failures import read_state
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage

_RENOTIFY_AFTER: Final = 6 * HOUR
"""If a readout returns to an earlier recommendation, it must stay there this long before people are notified again."""

_URGENT: Final = frozenset({"roll_back", "exclude_segment", "remove_route"})
"""These steps end harm. A pause only holds a rollout; if an outage is its cause, that has its own page."""

_DIRECTORY: Final = f"{Folder.RESPONSES}/next-steps"


class _AnnouncedSteps(msgspec.Struct):
    """The next steps that were announced during one stage of a release."""

    stage: str
    steps: list[str]
    """Distinct steps, the most recent last."""
    differs_since: Instant | None = None
    """Since when the readout's step has differed from the last announced step."""
    count: int = 0
    """How many steps of the flag were announced, in all stages."""
    is_in_outbox: bool = False
    """False for the step `continue` with which a stage begins, and for what version 0.6.0 has announced."""


class NextStepAnnouncer:
    """Sends one notification for each new next step of a release."""

    def __init__(
        self, storage: Storage, notifier: Notifier, pages_url: str, show: Callable[[StepChange], None]
    ) -> None:
        self._storage = storage
        self._pages_url = pages_url
        self._show = show
        self.outbox = Outbox(storage, notifier)

    def announce_if_changed(self, readout: BaseReadout, now: Instant) -> None:
        """Notify people if the readout's next step differs from the step that was announced last.

        A step that was announced earlier in the same stage is announced again only after it has lasted 6 hours. So a
        readout that alternates between two steps does not flood the channel.
        """
        step = readout.next_step
        self.outbox.resolve(_subjects_directory(readout), {_subject(readout)}, now)
        if step is None or _is_reported_as_incident(readout) or _is_reported_by_release(readout):
            return
        name = f"{_DIRECTORY}/{log_id(readout.flag_key)}"
        stage = f"{readout.experiment_key} {readout.epoch} {readout.state}"
        stored = read_state(self._storage, f"{name}.json", _AnnouncedSteps, "a next step may be announced again")
        stored = stored or _AnnouncedSteps("", [])
        before = stored if stored.stage == stage else _AnnouncedSteps(stage, ["continue"], count=stored.count)

        kind = pause_kind(readout)
        news = step if kind in {None, "harm"} else str(kind)  # harm is news after a doubt, although both pause
        differs_since = None if news == before.steps[-1] else (before.differs_since or now)
        after = msgspec.structs.replace(before, differs_since=differs_since)
        if news not in before.steps or now - (differs_since or now) >= _RENOTIFY_AFTER:
            earlier_steps = [other for other in before.steps if other != news]
            after = _AnnouncedSteps(stage, [*earlier_steps, news], count=before.count + 1, is_in_outbox=True)
        if after.is_in_outbox and news == after.steps[-1]:  # repeated, in case its sender has crashed
            self._send(f"{name}/{after.count}-{step}", readout, step, now)
        if after != stored:
            self._storage.replace(f"{name}.json", msgspec.json.encode(after))

    def _send(self, name: str, readout: BaseReadout, step: str, now: Instant) -> None:
        headline = explanation.headline(readout)
        reasons = explanation.summary(readout)
        link = flag_link(self._pages_url, readout.flag_key)
        lines = [reasons, f"The flag is unchanged; {readout.decision.owner or 'a person'} decides."]
        subject = None if step == "continue" else _subject(readout)
        title = f"{headline}: {readout.flag_key}"
        notification = Notification(title, lines, link, step in _URGENT, subject, flag_key=readout.flag_key)
        change = StepChange(readout.flag_key, step, f"{headline}. {reasons}", link)
        self.outbox.send(name, notification, now, partial(self._show, change))


def _subjects_directory(readout: BaseReadout) -> str:
    return f"{_DIRECTORY}/{log_id(readout.flag_key)}/subjects"


def _subject(readout: BaseReadout) -> str:
    """Return the subject that is open for as long as the flag's readout has this next step."""
    return f"{_subjects_directory(readout)}/{readout.next_step}"


def _is_reported_as_incident(readout: BaseReadout) -> bool:
    """Return whether the next step only results from a signal, rollback or silence that is already reported."""
    if readout.next_step not in {"pause", "roll_back", "resume"}:
        return False

    if readout.silence and readout.next_step != "roll_back":
        return True

    reported = {signal.variation for signal in readout.signals if signal.holds_release and signal.severity == "severe"}
    reported |= {rollback.variation for rollback in readout.rollbacks}
    concerned = {name for name, step in readout.next_steps.items() if step == readout.next_step}
    return bool(reported) and concerned <= reported


def _is_reported_by_release(readout: BaseReadout) -> bool:
    """Return whether the notices of a release plan already tell people about the next step.

    They do, unless the step is urgent, `pause` or `resume`, and the release proposes no exclusion or stop for it.
    """
    progress = readout.release
    if progress is None:
        return False
    has_remedy = progress.is_stopped or (progress.next is not None and progress.next.kind in REDUCTIONS)
    is_handled = has_remedy or not progress.is_current or explanation.unapproved_traffic(readout) is not None
    return is_handled or readout.next_step not in {*_URGENT, "pause", "resume"}
