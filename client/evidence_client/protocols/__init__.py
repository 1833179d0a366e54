"""The protocols of model APIs and of LangChain's messages, one module each. `ollama.py` is the shortest example."""

from typing import Final, Protocol

from evidence_client.protocols import chat, converse, gemini, interactions, langchain, messages, ollama, responses
from evidence_client.responses import ModelReply, PayloadKind


class ModelProtocol(Protocol):
    """The functions that each protocol module defines. A payload is an SDK's object or its JSON."""

    def classify(self, payload: object) -> PayloadKind | None:
        """Return whether the payload is a response or a chunk; None if it belongs to another protocol.

        A structured answer can have fields such as `model`, `choices` or `done`, and its text must not be published.
        So test for the protocol's own structure, never for common field names alone.
        """

    def read_response(self, response: object, reply: ModelReply) -> None:
        """Read a whole response, or what an SDK has accumulated of a stream."""

    def begins_call(self, chunk: object, reply: ModelReply) -> bool:
        """Return whether the chunk starts another model call after `reply`, as in the stream of a tool loop."""

    def read_chunk(self, chunk: object, reply: ModelReply) -> None:
        """Read one item of a stream. This runs for every token, so it reads few fields of an ordinary chunk."""


_PROTOCOLS: Final[tuple[ModelProtocol, ...]] = (
    chat,
    responses,
    messages,
    langchain,
    gemini,
    interactions,
    converse,
    ollama,
)


def recognise(payload: object) -> tuple[ModelProtocol, PayloadKind] | tuple[None, None]:
    """Return a payload's protocol, and whether the payload is a response or a chunk."""
    if not isinstance(payload, (str, bytes)):
        for protocol in _PROTOCOLS:
            if part := protocol.classify(payload):
                return protocol, part
    return None, None
