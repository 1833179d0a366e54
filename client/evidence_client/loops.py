"""Keeps the responses that an SDK's tool loop discards.

`Chat.send_message` of google-genai makes several requests, and returns the last response with no trace of the others.
So it is wrapped, if the service has imported the package. The wrappers pass all arguments, results and errors through.
`runners.py` does the same for Anthropic's tool runner.
"""

import functools
import inspect
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

from evidence_client.imports import ImportWatch
from evidence_client.notes import ObjectNotes
from evidence_client.runners import watch_runners

Method = Callable[..., Any]

_earlier: Final[ObjectNotes[list[object]]] = ObjectNotes()
_requests: Final[ContextVar[list[tuple[object, object]] | None]] = ContextVar("requests", default=None)
"""During `send_message`: the `contents` and the response of each request, including those that its tools make."""


def earlier_responses(response: object) -> list[object]:
    """Return the responses that came before this response in an SDK's loop."""
    return _earlier.get(response) or []


def watch_loops() -> None:
    """Wrap the loops of the SDKs that have been imported since the last call. Never raises."""
    _sdks.check()


def _watch_chats(chats: Any) -> None:  # noqa: ANN401
    pairs = ((chats.Chat, chats.Models), (chats.AsyncChat, chats.AsyncModels))
    for chat, models in pairs:
        chat.send_message = _collect_requests(chat.send_message)
        models.generate_content = _report_request(models.generate_content)


_sdks: Final = ImportWatch({"google.genai.chats": _watch_chats, "anthropic.lib.tools._beta_runner": watch_runners})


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


def _note_earlier(result: object, responses: list[object]) -> object:
    with suppress(Exception):  # the service must get its result
        if earlier := [response for response in responses if response is not result]:
            _earlier.put(result, earlier)
    return result


def _like(original: Method, synchronous: Method, asynchronous: Method) -> Method:
    return functools.wraps(original)(asynchronous if inspect.iscoroutinefunction(original) else synchronous)
