"""The protocols of model APIs and frameworks that the client recognises, one module each."""

from typing import Final, Protocol

from evidence_client.protocols import chat, converse, gemini, langchain, messages, ollama, pydantic_ai, responses
from evidence_client.responses import Part, Reply


class ModelProtocol(Protocol):
    """What each module defines. Items are the SDK's objects or their JSON."""

    def classify(self, item: object) -> Part | None:
        """Return what the item is; None if it is not of this protocol."""

    def read_response(self, response: object, reply: Reply) -> None:
        """Read a whole response, or what an SDK has accumulated of a stream."""

    def read_chunk(self, chunk: object, reply: Reply) -> None:
        """Read one item of a stream. This runs for every token, so it reads few fields of an ordinary chunk."""


_PROTOCOLS: Final[tuple[ModelProtocol, ...]] = (
    chat,
    responses,
    messages,
    langchain,
    gemini,
    converse,
    ollama,
    pydantic_ai,
)


def recognise(item: object) -> tuple[ModelProtocol, Part] | tuple[None, None]:
    """Return the protocol of a response or chunk, and which of them it is."""
    if not isinstance(item, (str, bytes)):
        for protocol in _PROTOCOLS:
            if part := protocol.classify(item):
                return protocol, part
    return None, None
