"""Reads the exceptions of model calls. Their messages may quote a prompt, and are never read.

Uses the private state of gRPC's calls, since its errors do not name the method that has failed.
"""

import re
import traceback
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Final

from evidence_client.events import MAX_NAME_LENGTH

_EARLY_ENDS: Final = {"LengthFinishReasonError": "length", "ContentFilterFinishReasonError": "content_filter"}
"""What OpenAI's `parse` raises in place of a billed response, and the finish reason that each error stands for."""

_API_ERRORS: Final = {
    ("openai", "APIError"),  # also the base of LiteLLM's errors
    ("anthropic", "APIError"),
    ("google.genai", "APIError"),
    ("ollama", "ResponseError"),
    ("pydantic_ai", "ModelAPIError"),
}
"""The package and the base class of the errors that SDKs raise for a failed model call."""
_BEDROCK_CALLS: Final = ("Converse", "ConverseStream", "InvokeModel", "InvokeModelWithResponseStream")
_MODEL_URL: Final = re.compile(
    r"(/completions|/v1/(responses|messages)|/openai/responses|/api/(chat|generate)|:(streamG|g)enerateContent"
    r"|(/v1(alpha|beta)\d*|/locations/[^/]+)/interactions|(?<!count-tokens):(streamR|r)awPredict"
    r"|/model/.+/(converse|invoke)[a-z-]*"
    r"|\.(PredictionService|GenerativeService|GRPCInferenceService)/\w+|/xai_api\.Chat/\w+)(\?|$)"  # gRPC
)
_TRANSPORTS: Final = re.compile(
    r"(openai|anthropic)\._base_client|google\.genai\._api_client|ollama\._client"
    r"|google\..+\.services\.(prediction|generative)_service\..+|xai_sdk\.\w+\.chat|tritonclient\.grpc.*"
)
"""The modules in which SDKs wait for a model's response."""
_THREAD_WAITS: Final = (
    "concurrent.futures._base.result",
    "concurrent.futures._base.as_completed",
    "multiprocessing.pool.get",
    "asyncio.threads.to_thread",
    "asyncio.tasks.wait_for",  # it is the innermost frame if it waits for a bare future, as of `run_in_executor`
    "anyio._backends._asyncio.run_sync_in_worker_thread",
)
"""The functions that wait for another thread."""

_MARK: Final = "_evidence_request"
_NUMBER: Final = "_evidence_failure"
_next_number: Final = count().__next__


def error_type(error: BaseException) -> str:
    return type(error).__name__[:MAX_NAME_LENGTH]


def finish_reason(error: BaseException | None) -> str | None:
    """Return the finish reason that an error stands for; None if the error is a failure."""
    return _EARLY_ENDS.get(type(error).__name__)


def is_from_model(error: BaseException, request: int) -> bool:
    """Return whether this error, or an error that has led to it, is a model's failure that is new to the request."""
    for link in _unclaimed_chain(error, request):
        if getattr(link, "operation_name", None) in _BEDROCK_CALLS or _has_model_url(link) or _has_cut_call(link):
            return True
        for base in type(link).__mro__:
            if any(base.__name__ == name and base.__module__.startswith(package) for package, name in _API_ERRORS):
                return True
    return False


def _unclaimed_chain(error: BaseException, request: int) -> Iterator[BaseException]:
    """Yield an error, its causes and contexts, and the members of groups. Stop at the request's claimed errors."""
    pending: list[object] = [error]
    seen = set[int]()
    while pending:
        link = pending.pop()
        if isinstance(link, BaseException) and id(link) not in seen and vars(link).get(_MARK) != request:
            seen.add(id(link))
            yield link
            members = getattr(link, "exceptions", None)
            pending += [link.__cause__, link.__context__, *(members if isinstance(members, tuple) else ())]


def _has_model_url(error: BaseException) -> bool:
    """Return whether an error of gRPC, of an HTTP library, or of an SDK that uses one, is about a model's endpoint."""
    with suppress(RuntimeError):  # httpx raises it for an error without a request
        request = getattr(error, "request", None) or getattr(error, "request_info", None) or error
        botocore_url = isinstance(fields := getattr(error, "kwargs", None), dict) and fields.get("endpoint_url")
        return bool(_MODEL_URL.search(str(botocore_url or _grpc_method(error) or getattr(request, "url", ""))))
    return False


def _grpc_method(error: BaseException) -> object:
    """Return the method of a failed gRPC call. A stream's error has its state; otherwise only the last frame has it."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or frames[-1].f_globals.get("__name__") != "grpc._channel":
        return None
    state = frames[-1].f_locals.get("state") or getattr(error, "_state", None)
    return getattr(state, "method", None)


def _has_cut_call(error: BaseException) -> bool:
    """Return whether this error, such as a deadline, has ended the wait for a model or for another thread.

    Nothing shows what that thread was doing. It counts as a model call, so that a slow model's timeouts are not hidden.
    """
    if type(error.__cause__).__name__ == "CancelledError":  # only that cause shows what was awaited
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(_TRANSPORTS.fullmatch(str(frame.f_globals.get("__name__"))) for frame in frames):
        return True
    return any(f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}" in _THREAD_WAITS for frame in frames[-1:])


def identify(error: BaseException | None) -> tuple[int, type]:
    """Return a key for an error that does not keep it alive. A later error may get its address, but rarely its type."""
    return id(error), type(error)


def claim(error: BaseException, request: int) -> bool:
    """Return whether a request sees this error for the first time, also as the cause of another error.

    The mark is on the error, because a reference to the error would keep its frames and their streams alive.
    """
    is_new = all(getattr(link, _MARK, None) != request for link in (error, error.__cause__))
    vars(error)[_MARK] = request
    return is_new


def number_failure(error: BaseException) -> int:
    """Return a number that nested runs share for one failure, also if an error wraps it on its way out."""
    number = getattr(error.__cause__, _NUMBER, None)
    return int(vars(error).setdefault(_NUMBER, _next_number() if number is None else number))


def release(error: BaseException, *, leaves_all_runs: bool) -> None:
    """Remove the marks from an error that leaves its run. A service may send `vars(error)` to its user."""
    vars(error).pop(_MARK, None)
    if leaves_all_runs:
        vars(error).pop(_NUMBER, None)
