"""Gives each run the ID of its request."""

from collections.abc import Hashable
from typing import Final, NamedTuple

from evidence_client.assignments import DAY_S
from evidence_client.recent import ExpiringCache

MAX_BACKOFF_S: Final = 60.0


class _LastRun(NamedTuple):
    request_id: str
    retry_until: float
    """A run that begins by this time is a retry; in seconds since the epoch."""
    has_answer: bool
    """Whether any run of the trace was answered."""


class RequestIds:
    """Names a request after its first run.

    A run is a request of its own, unless it is a retry: it begins within a minute after a failed run of its trace.
    Once a trace has had an answer, it may span a conversation, so a run after a failure is then the user's next turn.

        failed, answered             one request
        answered, failed, answered   three requests
    """

    def __init__(self, max_traces: int) -> None:
        """Remember the last run of this many traces."""
        self._last_runs: ExpiringCache[Hashable, _LastRun] = ExpiringCache(max_traces, DAY_S)

    def assign(self, run_id: str, trace: Hashable, began_at: float, ended_at: float, *, is_answered: bool) -> str:
        """Return the request ID of a run that has ended. `trace` stands for its trace and its assignment."""
        last = self._last_runs.get(trace)
        had_answer = last is not None and last.has_answer
        is_retry = last is not None and not had_answer and began_at <= last.retry_until
        request_id = last.request_id if last and is_retry else run_id

        self._last_runs.put(trace, _LastRun(request_id, ended_at + MAX_BACKOFF_S, had_answer or is_answered))
        return request_id
