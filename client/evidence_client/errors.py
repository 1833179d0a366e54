"""Reads the exceptions of model calls. Their messages may quote a prompt, and are never read."""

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

_MARK: Final = "_evidence_request"


def error_type(error: BaseException) -> str:
    return type(error).__name__[:MAX_NAME_LENGTH]


def finish_reason(error: BaseException | None) -> str | None:
    """Return the finish reason that an error stands for; None if the error is a failure."""
    return _EARLY_ENDS.get(type(error).__name__)


def is_from_model(error: BaseException) -> bool:
    """Return whether a model's SDK has raised this error, or its cause, for a failed call."""
    for link in (error, error.__cause__):
        if getattr(link, "operation_name", None) in _BEDROCK_CALLS:
            return True
        for base in type(link).__mro__:
            if any(base.__name__ == name and base.__module__.startswith(package) for package, name in _API_ERRORS):
                return True
    return False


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


def release(error: BaseException) -> None:
    """Remove the mark from an error that leaves its run. A service may send `vars(error)` to its user."""
    vars(error).pop(_MARK, None)
