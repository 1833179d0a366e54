"""Notices a model call that nested runs have both recorded, so that the analysts' tables can count it once."""

from collections import defaultdict, deque
from collections.abc import Hashable
from contextvars import ContextVar
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from evidence_client.bills import Bill
from evidence_client.events import MAX_LISTED_CALLS

_MAX_DEPTH: Final = 8


class _PublishedCall(NamedTuple):
    identity: Hashable
    name: str
    """The event ID of its run, and its step, as in `317c/2`."""
    source: object
    """The response, which is kept because `identity` may contain its address."""


class _InnerCalls(deque[_PublishedCall]):
    """The latest calls that have been published inside a run."""

    open_blocks = 0
    is_assigned = False
    contains_assigned_run = False
    abandoned: tuple[_PublishedCall, ...] = ()
    """The run's own streams that were closed early. That ends the outer run first, so its call is the original."""


_ENCLOSING: Final = ContextVar[tuple[_InnerCalls, ...]]("evidence_enclosing_runs", default=())
_BY_REQUEST: Final = WeakValueDictionary[str, _InnerCalls]()
"""The first open run with each given request ID. A thread pool passes on no context."""


class Nesting:
    """Connects a run with the runs around it: the open runs of its context, or of its `user_request_id`.

    Only these runs are compared, because some servers give different responses the same ID.
    """

    def __init__(self) -> None:
        self._inner_calls = _InnerCalls(maxlen=MAX_LISTED_CALLS)
        self._outer_runs: list[_InnerCalls] = []

    def begin(self, request_id: str | None, *, is_assigned: bool) -> None:
        """Find the outer runs, and open the run's block."""
        self._outer_runs = [run for run in _ENCLOSING.get()[-_MAX_DEPTH:] if run.open_blocks]
        if request_id is not None and not self._outer_runs:
            first = _BY_REQUEST.get(request_id)
            if first is not None and first.open_blocks:
                self._outer_runs = [first]
            else:
                _BY_REQUEST[request_id] = self._inner_calls
        self._inner_calls.is_assigned = is_assigned
        for run in self._outer_runs:
            run.contains_assigned_run |= is_assigned
        self.open()

    def open(self) -> None:
        """Let the runs that begin now be inner runs: in the block, and while a stream's generator starts."""
        self._inner_calls.open_blocks += 1
        # The variable is never reset, since a generator's block may end in another context.
        _ENCLOSING.set((*self._outer_runs, self._inner_calls))

    def close(self) -> None:
        self._inner_calls.open_blocks -= 1

    @property
    def is_inner(self) -> bool:
        return any(run.open_blocks for run in self._outer_runs)

    @property
    def shares_assigned_request(self) -> bool:
        """Whether a run inside or around this run has an assignment, so that its variation shapes the result."""
        return self._inner_calls.contains_assigned_run or any(run.is_assigned for run in self._outer_runs)

    def mark_repeats(self, bill: Bill) -> None:
        """Give `repeats` to each call that a nested run has published."""
        if not self._inner_calls and not self._outer_runs:
            return
        others = [*self._inner_calls.copy(), *(call for run in self._outer_runs for call in run.abandoned)]
        names = defaultdict[Hashable, list[str]](list)
        for published in others:
            names[published.identity].append(published.name)
        for call, reader, reply in bill.sources:
            if found := names.get(reader.identify(reply)):
                call["repeats"] = found.pop(0)

    def announce(self, bill: Bill, event_id: str) -> None:
        """Tell the nested runs which calls this run has published."""
        if not self._outer_runs and not any(call["ending"] for call in bill.calls):
            return
        steps = {id(call): step for step, call in enumerate(bill.calls, 1)}
        for call, reader, reply in bill.sources:
            if "repeats" in call or (identity := reader.identify(reply)) is None:
                continue
            published = _PublishedCall(identity, f"{event_id}/{steps[id(call)]}", reader.source)
            for run in self._outer_runs:
                run.append(published)
            if call["ending"] in ("abandoned", "cancelled"):
                self._inner_calls.abandoned += (published,)

    def release(self) -> None:
        """Drop the inner runs' responses. A thread's context outlives the run."""
        self._inner_calls.clear()
