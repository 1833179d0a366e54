"""Gives each run the ID of its request."""

import math
from collections.abc import Hashable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from evidence_client.assignments import DAY_S, Assignment
from evidence_client.recent import ExpiringCache

MAX_BACKOFF_S: Final = 60.0
_MAX_FAILURES: Final = 100


class FeedbackSource(NamedTuple):
    """The run whose outcome or guardrail is being recorded."""

    trace_id: str | None = None
    request_id: str | None = None
    is_unassigned: bool = False


FEEDBACK_SOURCE: Final = ContextVar("feedback_source", default=FeedbackSource())  # noqa: B039 - immutable
"""It is no argument, because a subclass of `Evidence` may override `outcome` and `guardrail` without such options."""


@dataclass
class RunIds:
    """The IDs of one `with` block of a run. Feedback may need them before the block ends."""

    event_id: str = ""
    request_ids: dict[str, str] = field(default_factory=dict)
    """By `assignment_key`. They differ only if the run is a retry under some of its flags."""


def assignment_key(assignment: Assignment) -> str:
    """Return what a run and its retry have in common, besides their trace. Without an assignment, that is `Caller`."""
    return repr((assignment.flag_key, assignment.experiment_key, assignment.unit_id, assignment.variation))


class _Failure(NamedTuple):
    request_id: str
    ended_at: float


class _Trace(NamedTuple):
    """What the ended runs of a trace have shown. Times are in seconds since the epoch."""

    failures: tuple[_Failure, ...] = ()
    """The latest runs without an answer that no run has retried."""
    answered_at: float = math.inf
    """When the first answer ended."""

    def find_retried(self, began_at: float) -> _Failure | None:
        """Return the failure that a run retries, given the run's start."""
        earlier = [failure for failure in self.failures if 0 <= began_at - failure.ended_at <= MAX_BACKOFF_S]
        return earlier[-1] if earlier and began_at < self.answered_at else None


class RequestIds:
    """Names a request after its first run.

    A run is a request of its own, unless it is a retry: it begins within a minute after a failed run of its trace has
    ended. Once a trace has had an answer, it may span a conversation, so a later run is the user's next turn.

        failed, answered             one request
        failed and answered at once  two requests
        answered, failed, answered   three requests
    """

    def __init__(self, max_traces: int) -> None:
        """Remember this many traces."""
        self._traces: ExpiringCache[Hashable, _Trace] = ExpiringCache(max_traces, DAY_S)

    def predict(self, run_id: str, trace: Hashable, began_at: float) -> str:
        """Return what `assign` would return now. Another run may still retry the same failure first."""
        retried = (self._traces.get(trace) or _Trace()).find_retried(began_at)
        return retried.request_id if retried else run_id

    def assign(self, run_id: str, trace: Hashable, began_at: float) -> str:
        """Return the request ID of a run; call it once per run. `trace` stands for its trace and its assignment."""
        known = self._traces.get(trace) or _Trace()
        retried = known.find_retried(began_at)
        if retried is None:
            return run_id

        failures = tuple(failure for failure in known.failures if failure != retried)
        self._traces.put(trace, _Trace(failures, known.answered_at))
        return retried.request_id

    def note_end(self, request_id: str, trace: Hashable, ended_at: float, *, is_answered: bool) -> None:
        """Remember how a run has ended."""
        failures, answered_at = self._traces.get(trace) or _Trace()
        if is_answered:
            answered_at = min(answered_at, ended_at)
        else:
            failures = (*failures, _Failure(request_id, ended_at))[-_MAX_FAILURES:]
        self._traces.put(trace, _Trace(failures, answered_at))
