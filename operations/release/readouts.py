"""Computes the readouts that releases wait for, in the background, and no more often than needed. Times are µs."""

from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass

import msgspec

from contracts.durations import MINUTE
from contracts.planned_flags import PlannedFlag
from contracts.times import to_datetime, to_microseconds
from operations.readouts.inputs import ReadoutInputs, ReadoutInputsReader
from operations.readouts.lake_progress import LakeProgress
from operations.release.decision import ReleaseReadout, ReleaseSituation, evidence_needed_through
from operations.respond.next_steps import MAX_CPU_SHARE
from operations.respond.readouts import ComputedReadout
from pipeline.runtime.kafka.topic_reader import TopicReader
from pipeline.runtime.settings import Settings
from readout.release_result import ReleaseProgress
from sinks.storage import open_storage


@dataclass(frozen=True, slots=True)
class _Request:
    """A readout that is being computed."""

    flag_key: str
    read_through: int
    inputs: ReadoutInputs
    result: Future[ComputedReadout]


class ReleaseReadouts:
    """Keeps the newest readout of each release. One readout is computed at a time."""

    def __init__(
        self,
        settings: Settings,
        reader: TopicReader,
        compute: Callable[[str], ComputedReadout],
        executor: Executor,
        interval: int | None,
    ) -> None:
        """`interval` is the time between two routine readouts of a flag.

        By default it is a minute, or longer if readouts would otherwise use more than a tenth of a core.
        """
        self._compute = compute
        self._executor = executor
        self._inputs_reader = ReadoutInputsReader(settings.lake)
        self._lake = LakeProgress(reader, settings.topics, open_storage(settings.lake))
        self._interval = interval
        self._request: _Request | None = None
        self._inputs: dict[str, ReadoutInputs] = {}
        self._due_at: dict[str, int] = {}
        self.failing: frozenset[str] = frozenset()
        """The flags whose last readout has failed. They have no entry in `newest`, so they take no step."""
        self.newest: dict[str, ReleaseReadout] = {}

    def update(self, flags: list[PlannedFlag], now: int) -> None:
        """Collect a finished readout, and begin the one that is needed most. Never waits for a readout."""
        self._collect(len(flags), now)
        self.failing &= {flag.file.flag_key for flag in flags}
        if self._request is None:
            # Releases with a pending step come first, and then the release that has been due for longest.
            flags = sorted(flags, key=lambda flag: (not flag.history.pending, self._due_at.get(flag.file.flag_key, 0)))
            for flag in flags:
                self._request = self._begin_if_due(flag, now)
                if self._request is not None:
                    break
            self._collect(len(flags), now)

    def _collect(self, flag_count: int, now: int) -> None:
        """If the running readout has finished, store it in `newest`, and schedule that flag's next readout."""
        request = self._request
        if request is None or not request.result.done():
            return
        self._request = None
        key = request.flag_key
        readout, cpu = request.result.result()
        # If all flags take this much CPU time, they stay within `MAX_CPU_SHARE` together.
        default_interval = max(MINUTE, round(flag_count * cpu / MAX_CPU_SHARE))
        self._due_at[key] = now + (self._interval or default_interval)
        if readout is None or readout["release"] is None:
            self.failing |= {key}
            self.newest.pop(key, None)
            return

        self.failing -= {key}
        progress = msgspec.convert(readout["release"], ReleaseProgress)
        read_through = to_datetime(request.read_through) if request.read_through else None
        self.newest[key] = ReleaseReadout(progress, readout["next_step"], read_through)
        self._inputs[key] = request.inputs

    def _begin_if_due(self, flag: PlannedFlag, now: int) -> _Request | None:
        """Start a flag's readout in the background if it is needed, and return the request; otherwise None.

        It is needed as soon as the lake has caught up with an approval. It is also needed when its interval has passed,
        unless its inputs are unchanged and no step awaits verification.
        """
        key = flag.file.flag_key
        history = flag.history
        readout = self.newest.get(key)
        progress = ReleaseSituation(flag, to_datetime(now), readout).progress
        is_due = now >= self._due_at.get(key, 0)
        if key in self.failing and not is_due:
            return None

        # An approved stage needs one readout from a lake that has everything up to the approval.
        read_through = to_microseconds(readout.read_through) if readout and readout.read_through else 0
        if history.pending and history.pending.kind not in {"exclude", "stop"}:
            needed = to_microseconds(evidence_needed_through(history.pending, to_datetime(now)))
            if progress is None or read_through < needed:
                read_through = self._lake.read_through(now)
                is_due |= read_through >= needed
        if not is_due:
            return None

        inputs = self._inputs_reader.read([flag.contract()], now)[key]
        is_unverified = history.pending or (history.current and history.current.status != "verified")
        is_still_right = progress and progress.is_current and not inputs.outdate(self._inputs.get(key))
        if is_still_right and not is_unverified:
            self._due_at[key] = now + (self._interval or MINUTE)
            return None
        return _Request(key, read_through, inputs, self._executor.submit(self._compute, key))
