"""Follows the readouts of flags with new data, and tells people when the next step changes. Times are µs.

It runs beside the responder, in a thread of its own, and never changes a flag.
"""

import hashlib
import logging
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from contracts.durations import DAY, HOUR, MINUTE
from contracts.errors import EvidenceError, StorageUnavailable
from contracts.formatting import amount
from operations.notifications.notifier import Notification, Notifier
from operations.readouts.inputs import ReadoutInputs, ReadoutInputsReader
from operations.respond.readouts import ComputedReadout
from pipeline.flags_in_use import read_released
from pipeline.runtime.settings import Settings
from readout.release_result import ReleaseProgress
from sinks.committing.contract_store import ContractStore
from sinks.snapshot import active_flags
from sinks.storage import open_storage

log = logging.getLogger(__name__)

MAX_CPU_SHARE: Final = 0.1
"""The share of one core that readouts may use."""

_RENOTIFY_AFTER: Final = 6 * HOUR
"""If a readout returns to an earlier recommendation, it must stay there this long before people are notified again."""

_URGENT: Final = frozenset({"roll_back", "pause", "exclude_segment", "remove_route"})
_HEADLINES: Final = {
    "make_default": "Make it the default",
    "start_test": "Start the A/B test",
    "start_internal": "Start internal traffic",
}
_VERDICTS: Final = {
    "better": "is better",
    "as_good": "is as good",
    "worse": "is worse",
    "unfit": "is not comparable",
}
_DIRECTORY: Final = "responses/next-steps"


class StepChange(NamedTuple):
    """A change of a flag's next step, as it is shown to people."""

    flag_key: str
    next_step: str
    detail: str
    link: str


class _AnnouncedSteps(msgspec.Struct):
    """The next steps that were announced during one stage of a release."""

    stage: str
    steps: list[str]
    """Distinct steps, the most recent last."""
    differs_since: int | None = None
    """Since when the readout's step has differed from the last announced step."""


class NextStepWatcher:
    """Sends one notification for each new next step of a release."""

    def __init__(
        self,
        settings: Settings,
        compute: Callable[[str], ComputedReadout],
        notifier: Notifier,
        pages_url: str,
        show: Callable[[StepChange], None],
    ) -> None:
        """`compute` returns the readout of a flag."""
        self._settings = settings
        self._compute = compute
        self._notifier = notifier
        self._pages_url = pages_url.rstrip("/")
        self._show = show
        self._storage = open_storage(settings.lake)
        self._contracts = ContractStore(self._storage)
        self._inputs_reader = ReadoutInputsReader(settings.lake)
        self._inputs: dict[str, ReadoutInputs] = {}
        """The inputs of each flag's last readout."""
        self._announced: dict[str, _AnnouncedSteps] = {}
        self._saving = threading.Lock()  # each notification has a thread
        self.failing: frozenset[str] = frozenset()
        """The flags whose readout has failed in the last round."""
        self.is_working = True
        """Whether the last round has ended without an error, such as an unreadable lake."""

    def run(self, clock: Callable[[], int], stop: threading.Event) -> None:
        """Follow the readouts until stopped."""
        pause = 0
        while not stop.wait(pause / 1e6):
            try:
                pause = self.step(clock)
                self.is_working = True
            except Exception as error:
                is_unforeseen = not isinstance(error, EvidenceError | OSError)
                log.warning("readouts are checked again in a minute: %s", error, exc_info=is_unforeseen)
                self.is_working = False
                pause = MINUTE

    def step(self, clock: Callable[[], int]) -> int:
        """Check the flags with new data; return the pause until the next round."""
        began = clock()
        cpu = 0
        due = self._due_flags(began)
        for flag_key, inputs in due.items():
            computed = self._compute(flag_key)
            cpu += computed.cpu
            if computed.readout is not None:
                self._announce_if_changed(flag_key, computed.readout, clock())
                self._inputs[flag_key] = inputs
        # A flag's inputs are stored above only if its readout has succeeded.
        self.failing = frozenset(key for key, inputs in due.items() if self._inputs.get(key) is not inputs)
        interval = max(MINUTE, round(cpu / MAX_CPU_SHARE))  # 30 s of CPU time give a round every 5 minutes
        return max(began + interval - clock(), MINUTE if self.failing else 0)

    def _due_flags(self, now: int) -> dict[str, ReadoutInputs]:
        """Return the current inputs of each flag whose readout may have changed, and that is still in use.

        A flag is in use if it has had events within the longest metric window plus a day, or is at its offline gate.
        """
        book = read_released(self._contracts).with_files(self._settings.flags).contracts
        current = self._inputs_reader.read(book, now)
        due = {flag_key: inputs for flag_key, inputs in current.items() if inputs.outdate(self._inputs.get(flag_key))}

        # A verdict can still change when the last metric windows end.
        longest_window = max((book.flags[flag_key].window_us for flag_key in due), default=0)
        active = active_flags(self._storage, [*due], now - longest_window - DAY) if due else []
        at_offline_gate = [key for key in due if book.flags[key].offline_gate and now < book.flags[key].live_since]
        return {flag_key: due[flag_key] for flag_key in (*active, *at_offline_gate)}

    def _announce_if_changed(self, flag_key: str, readout: Mapping[str, Any], now: int) -> None:
        """Notify people if the readout's next step differs from the step that was announced last.

        A step that was announced earlier in the same stage is announced again only after it has lasted 6 hours. So a
        readout that alternates between two steps does not flood the channel.
        """
        step = readout["next_step"]
        if step is None or _is_reported_as_incident(readout) or _is_reported_by_release(readout):
            return
        stage = f"{readout['experiment_key']} {readout['epoch']} {readout['state']}"
        announced = self._announced.get(flag_key) or self._load(flag_key)
        if announced is None or announced.stage != stage:
            announced = _AnnouncedSteps(stage, ["continue"])  # every stage begins with the step "continue"

        self._announced[flag_key] = announced

        is_last_announced = step == announced.steps[-1]
        differs_since = None if is_last_announced else (announced.differs_since or now)
        is_new = step not in announced.steps
        if is_new or (differs_since is not None and now - differs_since >= _RENOTIFY_AFTER):
            earlier_steps = [other for other in announced.steps if other != step]
            self._announced[flag_key] = _AnnouncedSteps(stage, [*earlier_steps, step])
            self._announce(flag_key, readout)
        elif differs_since != announced.differs_since:
            self._announced[flag_key] = _AnnouncedSteps(stage, announced.steps, differs_since)
            self._save(flag_key)

    def _announce(self, flag_key: str, readout: Mapping[str, Any]) -> None:
        """Print and send the readout's next step with its reasons. It is saved as announced once delivery ends."""
        step = readout["next_step"]
        variations = [name for name, variation_step in readout["next_steps"].items() if variation_step == step]
        reason_rows = [row for row in readout.get("reasons", ()) if row["variation"] in variations]
        texts = [row["text"] or _describe_verdict(row, readout) for row in reason_rows]
        reasons = list(dict.fromkeys(texts))  # without repeats
        if missing := readout.get("missing"):  # a readout without comparisons has its reason here
            reasons.append(missing)
        headline = _HEADLINES.get(step, step.replace("_", " ").capitalize())
        if step == "keep_control" and any(row["rule"] == "open_guardrail" for row in reason_rows):
            headline = "Your choice, a win with an open guardrail"
        subject = " of ".join(filter(None, (" and ".join(variations), flag_key)))
        link = f"{self._pages_url}/{quote(flag_key, safe='')}"
        self._show(StepChange(flag_key, step, " ".join([f"{headline}: {subject}.", *reasons]), link))

        owner = readout["decision"]["owner"]
        lines = [*reasons, f"The flag is unchanged; {owner or 'a person'} decides."]
        notification = Notification(f"{headline}: {subject}", lines, link, needs_action=step in _URGENT)
        self._notifier.send(notification, lambda: self._save(flag_key))

    def _load(self, flag_key: str) -> _AnnouncedSteps | None:
        """Return the steps that the lake records as announced for a flag; None if there is no readable record."""
        try:
            return msgspec.json.decode(self._storage.read(_file_name(flag_key)), type=_AnnouncedSteps)
        except (FileNotFoundError, msgspec.DecodeError):
            return None

    def _save(self, flag_key: str) -> None:
        """Record a flag's announced steps in the lake. A failure is only logged."""
        try:
            with self._saving:
                self._storage.replace(_file_name(flag_key), msgspec.json.encode(self._announced[flag_key]))
        except StorageUnavailable as error:
            log.warning("a restart may repeat a notification: %s", error)


def _is_reported_as_incident(readout: Mapping[str, Any]) -> bool:
    """Return whether the next step only results from a signal or rollback, which the responder already reports."""
    step = readout["next_step"]
    if step not in {"pause", "roll_back", "resume"}:
        return False

    signals = [signal for signal in readout["signals"] if signal["recent"] and signal["severity"] == "severe"]
    reported = {incident["variation"] for incident in (*signals, *readout["rollbacks"])}
    concerned = {name for name, variation_step in readout["next_steps"].items() if variation_step == step}
    return bool(reported) and concerned <= reported


def _is_reported_by_release(readout: Mapping[str, Any]) -> bool:
    """Return whether the notices of a release plan already tell people about the next step.

    They do, unless the step is urgent or is `resume`, and the release has nothing proposed or in progress.
    """
    if not readout.get("release"):
        return False
    progress = msgspec.convert(readout["release"], ReleaseProgress)
    is_busy = progress.ready or progress.pending or progress.is_stopped or not progress.is_current
    needs_own_notification = readout["next_step"] in {*_URGENT, "resume"}
    return bool(is_busy) or not needs_own_notification


def _describe_verdict(reason: Mapping[str, Any], readout: Mapping[str, Any]) -> str:
    """Describe a metric's verdict in one sentence, as a reason for the next step."""
    variation = reason["variation"]
    metric = reason["metric"]
    sentence = f"{variation} {_VERDICTS.get(reason['rule'], 'has no verdict yet')} on {metric}"
    for row in readout["metrics"]:
        if (row["variation"], row["name"]) == (variation, metric) and None not in {row["value"], row["control_value"]}:
            kind = "proportion" if row.get("is_share") else row["kind"]
            value = amount(row["value"], kind)
            control = amount(row["control_value"], kind)
            return f"{sentence}: {value}, and {control} for {readout['control']}."
    return f"{sentence}."


def _file_name(flag_key: str) -> str:
    """Return the lake's file for a flag's announced steps. The key is hashed, so that it is safe in a path."""
    return f"{_DIRECTORY}/{hashlib.sha256(flag_key.encode()).hexdigest()[:16]}.json"
