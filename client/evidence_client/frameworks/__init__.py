"""Agent frameworks, one module each. One result or stream of an agent covers several model calls."""

from typing import Final, Protocol

from evidence_client.frameworks import langgraph, openai_agents, pydantic_ai
from evidence_client.responses import Replies


class Framework(Protocol):
    """The functions that each framework's module defines."""

    def is_result(self, payload: object) -> bool:
        """Return whether the payload is the result of an agent's run, which may still be streaming."""

    def is_event(self, payload: object) -> bool:
        """Return whether the payload is an item of an agent's stream."""

    def read_result(self, result: object, replies: Replies) -> None:
        """Read all model calls of a result. A result that streams is read again whenever it may have ended."""

    def read_event(self, event: object, replies: Replies) -> None:
        """Read one item of a stream."""


_FRAMEWORKS: Final[tuple[Framework, ...]] = (pydantic_ai, openai_agents, langgraph)


def recognise_result(payload: object) -> Framework | None:
    return next((framework for framework in _FRAMEWORKS if framework.is_result(payload)), None)


def recognise_event(payload: object) -> Framework | None:
    return next((framework for framework in _FRAMEWORKS if framework.is_event(payload)), None)


def is_streaming(result: object) -> bool:
    """Return whether this is a result whose output the service has yet to read, through the result's own methods."""
    kind = type(result)
    return (hasattr(kind, "stream_text") or hasattr(kind, "stream_events")) and recognise_result(result) is not None
