"""Keeps the measurements of every turn of Anthropic's tool runner.

A service may pass the runner, some of its turns, its last message, or all of these. Each of them leads to the same
`RunnerLog`, so the run has every turn once. The wrappers pass all arguments, results and errors through.

Uses the runner's private `_messages_being_compacted`, because a compaction that fails looks like an empty answer.
"""

import functools
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from evidence_client.fields import get
from evidence_client.notes import ObjectNotes
from evidence_client.protocols import messages
from evidence_client.responses import ModelReply


class RunnerLog:
    """The turns of one runner. It refers to no message, so it keeps no message alive."""

    def __init__(self) -> None:
        self.turns: list[ModelReply] = []
        self._billed_at: list[float] = []

    def take_turns(self, run_started: float) -> list[ModelReply]:
        """Return copies of the turns for a run's bill, without those that were billed before that run started."""
        self._billed_at += [time.perf_counter()] * (len(self.turns) - len(self._billed_at))
        return [replace(turn) for turn, at in zip(self.turns, self._billed_at, strict=False) if at >= run_started]


_logs: Final[ObjectNotes[RunnerLog]] = ObjectNotes()
_streamed_turns: Final[ObjectNotes[ModelReply]] = ObjectNotes()


def log_of(subject: object) -> RunnerLog | None:
    """Return the log of a runner, or of one of its streams or messages; None for anything else."""
    return _logs.get(subject)


def watch_runners(sdk: Any) -> None:  # noqa: ANN401 - the module
    """Wrap the methods that yield a turn, and `get_final_message`, which a runner calls after each streamed turn."""
    _watch_async(sdk.BaseAsyncToolRunner, sdk.BetaAsyncMessageStream)
    _watch_sync(sdk.BaseSyncToolRunner, sdk.BetaMessageStream)


def _watch_sync(runners: Any, streams: Any) -> None:  # noqa: ANN401 - the classes
    iterate = runners.__iter__
    advance = runners.__next__
    finish = streams.get_final_message

    def all_turns(runner: object) -> Iterator[object]:
        for turn in iterate(runner):
            yield _note_turn(runner, turn)

    def next_turn(runner: object) -> object:
        return _note_turn(runner, advance(runner))

    @functools.wraps(finish)
    def final_message(stream: object) -> object:
        return _note_final_message(stream, finish(stream))

    runners.__iter__ = all_turns
    runners.__next__ = next_turn
    streams.get_final_message = final_message


def _watch_async(runners: Any, streams: Any) -> None:  # noqa: ANN401 - the classes
    iterate = runners.__aiter__
    advance = runners.__anext__
    finish = streams.get_final_message

    async def all_turns(runner: object) -> AsyncIterator[object]:
        async for turn in iterate(runner):
            yield _note_turn(runner, turn)

    async def next_turn(runner: object) -> object:
        return _note_turn(runner, await advance(runner))

    @functools.wraps(finish)
    async def final_message(stream: object) -> object:
        return _note_final_message(stream, await finish(stream))

    runners.__aiter__ = all_turns
    runners.__anext__ = next_turn
    streams.get_final_message = final_message


def _note_turn(runner: object, turn: object) -> object:
    if log_of(turn):  # one wrapped method has called another
        return turn

    with suppress(Exception):  # the service must get its turn
        log = log_of(runner) or RunnerLog()
        reply = ModelReply(has_output=True, is_compaction=get(runner, "_messages_being_compacted") is not None)
        log.turns.append(reply)
        _logs.put(runner, log)
        _logs.put(turn, log)
        if messages.classify(turn):
            _read_message(turn, reply)
        else:
            _streamed_turns.put(turn, reply)
    return turn


def _note_final_message(stream: object, message: object) -> object:
    with suppress(Exception):  # the service must get its message
        if (log := log_of(stream)) and (reply := _streamed_turns.get(stream)):
            _logs.put(message, log)
            _read_message(message, reply)
    return message


def _read_message(message: object, reply: ModelReply) -> None:
    messages.read_response(message, reply)
    reply.last_seen_at = time.perf_counter()
    if reply.reason is None:
        reply.note_cut()
