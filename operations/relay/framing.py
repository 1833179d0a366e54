"""Finds the schema ID before a key or value, or in a header, and names the framings that are not supported."""

from typing import Final, Literal

from confluent_kafka import Message

from contracts.errors import EvidenceError
from contracts.records import strip_registry_framing

RecordPart = Literal["key", "value"]

_GLUE: Final = (b"\3\0", b"\3\5")  # a version, and whether the payload is compressed
_EIGHT_BYTE_ID: Final = bytes(5)  # no Confluent-compatible registry has the ID 0
_FRAME_LENGTHS: Final = (5, 17)  # a magic byte, and an ID of 4 bytes or a GUID of 16 bytes
_SINGLE_OBJECT: Final = b"\xc3\1"
_CONTAINER: Final = b"Obj\1"


class UnreadableRecord(EvidenceError):
    """A record cannot be decoded. The message never quotes it."""


def with_schema_id(message: Message, part: RecordPart) -> bytes:
    """Return the key or value, preceded by its schema ID if the ID is in a header."""
    content: bytes = (message.key() if part == "key" else message.value()) or b""
    header: bytes = dict(message.headers() or ()).get(f"__{part}_schema_id") or b""
    return header + content


def split_frame(message: Message, part: RecordPart) -> tuple[bytes, bytes]:
    """Return the magic byte with the schema's ID, and the rest. Raises UnreadableRecord."""
    content = with_schema_id(message, part)
    payload = strip_registry_framing(content)
    # Apicurio's ID has eight bytes. Its first four are zeros, which would pass for Confluent's ID 0.
    if payload is None or len(content) - len(payload) not in _FRAME_LENGTHS or content.startswith(_EIGHT_BYTE_ID):
        refuse_other_framings(message)
        raise UnreadableRecord(f"the {part} has no schema ID; if it is JSON, set format: json")
    return content[: len(content) - len(payload)], payload


def refuse_other_framings(message: Message) -> None:
    """Raise UnreadableRecord if the value has a known framing other than Confluent's."""
    value = message.value() or b""
    if value.startswith(_EIGHT_BYTE_ID) or any(name.startswith("apicurio.") for name, _ in message.headers() or ()):
        framing = "Apicurio's own framing"
    elif value.startswith(_GLUE):
        framing = "the framing of AWS Glue"
    elif value.startswith((_SINGLE_OBJECT, _CONTAINER)):
        framing = "Avro's single-object or file framing"
    else:
        return
    raise UnreadableRecord(f"the value has {framing}, which is not supported; publish it with Confluent's framing")
