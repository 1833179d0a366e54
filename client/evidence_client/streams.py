"""Observes a streamed response while the service reads it."""

import inspect
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from evidence_client.frameworks import is_streaming
from evidence_client.nesting import Nesting
from evidence_client.reading import ReplyReader, http_status


def observe(response: object, reader: ReplyReader, on_end: Callable[[], None], nesting: Nesting) -> object | None:
    """Return a wrapper for a stream, or for a context manager that opens a stream; None for any other response.

    The wrapper is synchronous or asynchronous like the original, because frameworks test for that.
    """
    if isinstance(response, dict):  # boto3's `converse_stream` has the stream in a field
        stream = observe(response["stream"], reader, on_end, nesting) if "stream" in response else None
        return None if stream is None else {**response, "stream": stream}

    is_sync = _has_any_method(response, "__next__", "__enter__") or (
        _has_any_method(response, "__iter__") and _has_any_method(response, "close")
    )
    is_async = _has_any_method(response, "__aiter__", "__aenter__")
    if not (is_sync or is_async) or _is_read_as_a_whole(response):
        return None

    reader.read_gateway(response)
    if is_sync and is_async:
        return _DualStream(response, reader, on_end, nesting)
    if is_async:
        return _AsyncStream(response, reader, on_end, nesting)
    return _SyncStream(response, reader, on_end, nesting)


def _has_any_method(response: object, *methods: str) -> bool:
    return any(hasattr(type(response), name) for name in methods)


def _is_read_as_a_whole(response: object) -> bool:
    """Return whether an object only looks like a stream, such as an HTTP response, and must not be wrapped."""
    return http_status(response) is not None or is_streaming(response)


class ObservedStream:
    """Passes chunks, errors and attributes through unchanged."""

    def __init__(self, stream: Any, reader: ReplyReader, on_end: Callable[[], None], nesting: Nesting) -> None:  # noqa: ANN401 - of any SDK
        self._manager = stream
        self._chunks: Any = None
        self._reader = reader
        self._on_end = on_end
        self._nesting = nesting
        self._has_ended = False
        reader.stream = stream
        reader.replies.is_streamed = True
        reader.is_passed_on = True

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        value = getattr(object.__getattribute__(self, "_reader").stream, name)
        if name == "text_stream":  # Anthropic's helper: the same response as plain text
            self._chunks = value
            return self
        if name in ("close", "aclose"):
            return self._wrap_close(value)
        if name == "until_done" or name.startswith("get_final_"):
            return self._wrap_drain(value)
        return value

    def __del__(self) -> None:
        if self._reader.is_observed:
            self._end(GeneratorExit())
        else:  # the service may be reading the original stream instead of this wrapper
            self._reader.is_passed_on = False

    def _wrap_close(self, close: Callable[[], object]) -> Callable[[], object]:
        def end_and_close() -> object:
            self._reader.is_observed = True
            error = sys.exc_info()[1]
            self._end(error if isinstance(error, GeneratorExit) else None)
            return close()

        return end_and_close

    def _wrap_drain(self: Any, finish: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap an SDK method that consumes the rest of the stream, so that the remaining chunks are observed too."""

        def drain(*args: object, **kwargs: object) -> object:
            for _ in self:
                pass
            return finish(*args, **kwargs)

        async def drain_async(*args: object, **kwargs: object) -> object:
            async for _ in self:
                pass
            return await finish(*args, **kwargs)

        return drain_async if inspect.iscoroutinefunction(finish) else drain

    def _on_enter(self, stream: object) -> object:
        """Return what the service gets from the context manager."""
        self._reader.stream = stream
        try:
            if not _is_read_as_a_whole(stream):
                return self
            self._reader.read(stream)
        except Exception:  # noqa: BLE001, S110 - the service must get its response
            pass
        return stream

    def _read(self, chunk: object) -> None:
        try:
            self._reader.read_chunk(chunk)
        except Exception:  # noqa: BLE001 - a malformed chunk must not break the service's answer
            self._reader.reply.has_output = True
            self._reader.reply.note_content(is_present=True)

    def _end(self, error: BaseException | None = None) -> None:
        reader = self._reader
        if self._has_ended:
            return
        self._has_ended = True
        if error is None or isinstance(error, GeneratorExit):  # the reader has left, perhaps long ago
            reader.ended_at = reader.ended_at or reader.last_chunk_at
            reader.was_dropped = reader.ended_at is None and error is not None
        reader.ended_at = reader.ended_at or time.perf_counter()
        reader.read_end()

        if isinstance(error, (StopIteration, StopAsyncIteration)):
            reader.read_exhausted()
        elif isinstance(error, Exception):
            reader.read_error(error)
        elif error is not None and not isinstance(error, GeneratorExit):
            reader.was_interrupted = True
        self._on_end()


class _SyncStream(ObservedStream):
    def __iter__(self) -> Iterator[object]:
        return self

    def __next__(self) -> object:
        self._reader.is_observed = True
        self._reader.last_chunk_at = None
        if is_first := self._chunks is None:
            self._chunks = iter(self._reader.stream)
            self._nesting.open()
        try:
            chunk = next(self._chunks)
        except BaseException as error:
            self._end(error)
            raise
        finally:
            if is_first:
                self._nesting.close()
        self._read(chunk)
        return chunk

    def __enter__(self) -> object:
        try:
            stream = self._manager.__enter__()
        except BaseException as error:
            self._end(error)
            raise
        return self._on_enter(stream)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> object:
        self._end(error)
        return self._manager.__exit__(kind, error, trace)


class _AsyncStream(ObservedStream):
    def __aiter__(self) -> AsyncIterator[object]:
        return self

    async def __anext__(self) -> object:
        self._reader.is_observed = True
        self._reader.last_chunk_at = None
        if is_first := self._chunks is None:
            self._chunks = aiter(self._reader.stream)
            self._nesting.open()
        try:
            chunk = await anext(self._chunks)
        except BaseException as error:
            self._end(error)
            raise
        finally:
            if is_first:
                self._nesting.close()
        self._read(chunk)
        return chunk

    async def __aenter__(self) -> object:
        try:
            stream = await self._manager.__aenter__()
        except BaseException as error:
            self._end(error)
            raise
        return self._on_enter(stream)

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> object:
        self._end(error)
        return await self._manager.__aexit__(kind, error, trace)


class _DualStream(_SyncStream, _AsyncStream):
    """A stream that supports both `for` and `async for`, as LiteLLM's streams do."""
