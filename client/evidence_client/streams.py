"""Observes a streamed response while the service reads it."""

import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from typing import Any

from evidence_client.responses import Reply


def is_stream(response: object) -> bool:
    """Return whether it is a stream, or a context manager that opens one. Whole responses are iterable too."""
    return any(hasattr(type(response), name) for name in ("__next__", "__aiter__", "__enter__", "__aenter__"))


def observe(stream: object, reply: Reply, on_end: Callable[[], None]) -> "ObservedStream":
    """Return a stand-in that iterates as the stream does: frameworks test whether it is asynchronous."""
    is_sync = hasattr(stream, "__next__") or hasattr(stream, "__enter__")
    is_async = hasattr(stream, "__aiter__") or hasattr(stream, "__aenter__")
    if is_sync and is_async:
        return _DualStream(stream, reply, on_end)
    if is_async:
        return _AsyncStream(stream, reply, on_end)
    return _SyncStream(stream, reply, on_end)


class ObservedStream:
    """Passes chunks, errors and attributes through unchanged."""

    def __init__(self, stream: Any, reply: Reply, on_end: Callable[[], None]) -> None:  # noqa: ANN401 - of any SDK
        self._manager = stream
        self._chunks: Any = None
        self._reply = reply
        self._on_end = on_end
        reply.stream = stream
        reply.is_streamed = True
        reply.is_passed_on = True

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        value = getattr(object.__getattribute__(self, "_reply").stream, name)
        if name == "text_stream":  # Anthropic's helper: the same response as plain text
            self._chunks = value
            return self
        if name in ("close", "aclose"):
            return self._closing(value)
        if name.startswith("get_final_"):  # reads the rest without passing through here
            self._reply.has_output = True
        return value

    def __del__(self) -> None:
        if self._reply.is_observed:
            self._end()
        else:  # the service may be reading the original instead
            self._reply.is_passed_on = False

    def _closing(self, close: Callable[[], object]) -> Callable[[], object]:
        def end_and_close() -> object:
            self._reply.is_observed = True
            self._end()
            return close()

        return end_and_close

    def _read(self, chunk: object) -> None:
        if self._reply.first_token_at is not None:
            self._reply.last_chunks.append(chunk)
            return
        with suppress(Exception):  # a chunk of unknown shape must not break the service's answer
            self._reply.read_chunk(chunk, time.perf_counter())

    def _end(self, error: BaseException | None = None) -> None:
        reply = self._reply
        if reply.ended_at is not None:
            return
        reply.ended_at = time.perf_counter()
        reply.read_end(reply.ended_at)

        if isinstance(error, (StopIteration, StopAsyncIteration)):
            # SDKs raise nothing if a proxy ends the connection cleanly in the middle of an answer.
            was_cut = reply.usage.model is not None or not reply.has_output
            reply.failed |= was_cut and not reply.is_complete
        elif isinstance(error, Exception):
            reply.failed = True
        self._on_end()


class _SyncStream(ObservedStream):
    def __iter__(self) -> Iterator[object]:
        return self

    def __next__(self) -> object:
        self._reply.is_observed = True
        if self._chunks is None:
            self._chunks = iter(self._reply.stream)
        try:
            chunk = next(self._chunks)
        except BaseException as error:
            self._end(error)
            raise
        self._read(chunk)
        return chunk

    def __enter__(self) -> object:
        try:
            self._reply.stream = self._manager.__enter__()
        except BaseException as error:
            self._end(error)
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> object:
        self._end(error)
        return self._manager.__exit__(kind, error, trace)


class _AsyncStream(ObservedStream):
    def __aiter__(self) -> AsyncIterator[object]:
        return self

    async def __anext__(self) -> object:
        self._reply.is_observed = True
        if self._chunks is None:
            self._chunks = aiter(self._reply.stream)
        try:
            chunk = await anext(self._chunks)
        except BaseException as error:
            self._end(error)
            raise
        self._read(chunk)
        return chunk

    async def __aenter__(self) -> object:
        try:
            self._reply.stream = await self._manager.__aenter__()
        except BaseException as error:
            self._end(error)
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> object:
        self._end(error)
        return await self._manager.__aexit__(kind, error, trace)


class _DualStream(_SyncStream, _AsyncStream):
    """LiteLLM's streams have both protocols."""
