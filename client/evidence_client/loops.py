"""Keeps the responses that an SDK's tool loop discards.

`Chat.send_message` of google-genai and `until_done` of Anthropic's tool runner make several requests, and return the
last response with no trace of the others. So these methods are wrapped, if the service has imported their packages.
The wrappers pass all arguments, results and errors through.
"""

import functools
import inspect
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

from evidence_client.notes import ObjectNotes

Method = Callable[..., Any]

_earlier: Final[ObjectNotes[list[object]]] = ObjectNotes()
_requests: Final[ContextVar[list[tuple[object, object]] | None]] = ContextVar("requests", default=None)
"""During `send_message`: the `contents` and the response of each request, including those that its tools make."""
_lock: Final = threading.Lock()


def earlier_responses(response: object) -> list[object]:
    """Return the responses or streams that came before this response in an SDK's loop."""
    return _earlier.get(response) or []


def watch_loops() -> None:
    """Wrap the loops of the SDKs that have been imported since the last call. Never raises."""
    if _unwatched.keys().isdisjoint(sys.modules.keys()) or not _lock.acquire(blocking=False):
        return
    try:
        for name in [name for name in _unwatched if name in sys.modules]:
            with suppress(AttributeError):  # another thread is still importing the module
                _unwatched[name](sys.modules[name])
                del _unwatched[name]
    finally:
        _lock.release()


def _watch_chats(chats: Any) -> None:  # noqa: ANN401
    pairs = ((chats.Chat, chats.Models), (chats.AsyncChat, chats.AsyncModels))
    for chat, models in pairs:
        chat.send_message = _collect_requests(chat.send_message)
        models.generate_content = _report_request(models.generate_content)


def _watch_runners(runners: Any) -> None:  # noqa: ANN401
    for runner in (runners.BaseSyncToolRunner, runners.BaseAsyncToolRunner):
        runner.until_done = _collect_turns(runner.until_done)


_unwatched: Final = {"google.genai.chats": _watch_chats, "anthropic.lib.tools._beta_runner": _watch_runners}


def _collect_requests(send_message: Method) -> Method:
    def send(*args: object, **kwargs: object) -> object:
        requests: list[tuple[object, object]] = []
        token = _requests.set(requests)
        try:
            return _note_earlier(send_message(*args, **kwargs), _own_responses(requests))
        finally:
            _requests.reset(token)

    async def send_async(*args: object, **kwargs: object) -> object:
        requests: list[tuple[object, object]] = []
        token = _requests.set(requests)
        try:
            return _note_earlier(await send_message(*args, **kwargs), _own_responses(requests))
        finally:
            _requests.reset(token)

    return _like(send_message, send, send_async)


def _own_responses(requests: list[tuple[object, object]]) -> list[object]:
    """Return the responses of the chat itself, which extends one list of contents for all its requests."""
    return [response for contents, response in requests if contents is requests[0][0]]


def _report_request(generate_content: Method) -> Method:
    def report(response: object, contents: object) -> object:
        if (requests := _requests.get()) is not None:
            requests.append((contents, response))
        return response

    def generate(*args: object, **kwargs: object) -> object:
        return report(generate_content(*args, **kwargs), kwargs.get("contents"))

    async def generate_async(*args: object, **kwargs: object) -> object:
        return report(await generate_content(*args, **kwargs), kwargs.get("contents"))

    return _like(generate_content, generate, generate_async)


def _collect_turns(until_done: Method) -> Method:
    def finish(runner: Any) -> object:  # noqa: ANN401
        turns = list(runner)
        return _note_earlier(until_done(runner), turns)

    async def finish_async(runner: Any) -> object:  # noqa: ANN401
        turns = [turn async for turn in runner]
        return _note_earlier(await until_done(runner), turns)

    return _like(until_done, finish, finish_async)


def _note_earlier(result: object, responses: list[object]) -> object:
    with suppress(Exception):  # the service must get its result
        messages = [getattr(response, "current_message_snapshot", response) for response in responses]
        if earlier := [message for message in messages if message is not result]:
            _earlier.put(result, earlier)
    return result


def _like(original: Method, synchronous: Method, asynchronous: Method) -> Method:
    return functools.wraps(original)(asynchronous if inspect.iscoroutinefunction(original) else synchronous)
