"""Reads Protobuf messages without generated classes, and presents them as mappings.

Only the fields that the source file reads are converted. If Protobuf does not track whether a field is set, an unset
field has its default value, such as `false` or 0.
"""

import base64
import re
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC
from functools import cache
from typing import Any, Final

import confluent_kafka.schema_registry.protobuf  # noqa: F401 - loads the files that registries do not list as references
from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError

from operations.relay.framing import UnreadableRecord
from operations.source_files.conversions import unscaled_decimal
from operations.source_files.record_paths import TYPE_FIELD, UNSET_SUFFIX

_ROOT: Final = "evidence-source.proto"

_WELL_KNOWN: Final[Mapping[str, Callable[[Any], object]]] = {
    "google.protobuf.Timestamp": lambda message: message.ToDatetime(UTC),
    "google.protobuf.Duration": lambda message: message.seconds + message.nanos / 1e9,
    "google.protobuf.Struct": json_format.MessageToDict,
    "google.protobuf.Value": json_format.MessageToDict,
    "confluent.type.Decimal": lambda message: unscaled_decimal(message.value, message.scale),
}


class MessageFields(Mapping[str, Any]):
    """The fields of a message, by the names of its .proto file."""

    def __init__(self, message: Any) -> None:  # noqa: ANN401 - a generated class
        self._message = message

    def __getitem__(self, name: str) -> object:
        """Return a field as a Python value; None if it is optional and not set.

        Two kinds of name are special: `TYPE_FIELD` gives the message's type, and a name with `UNSET_SUFFIX` says
        whether that field is unset.
        """
        if name == TYPE_FIELD:
            return self._message.DESCRIPTOR.name
        if name.endswith(UNSET_SUFFIX):
            return all(field.name + UNSET_SUFFIX != name for field, _ in self._message.ListFields())
        field = self._message.DESCRIPTOR.fields_by_name[name]
        if field.has_presence and not self._message.HasField(name):
            return None
        value = getattr(self._message, name)
        if not field.is_repeated:
            return _to_python(field, value)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            return {str(key): _to_python(field.message_type.fields_by_name["value"], value[key]) for key in value}
        return [_to_python(field, element) for element in value]

    def __iter__(self) -> Iterator[str]:
        return iter([*self._message.DESCRIPTOR.fields_by_name, TYPE_FIELD])

    def __len__(self) -> int:
        return len(self._message.DESCRIPTOR.fields) + 1


def protobuf_reader(schema: str, imports: Mapping[str, str]) -> Callable[[bytes], MessageFields]:
    """Return a function that decodes message indexes and a payload. Schemas are file descriptors in Base64."""
    pool = descriptor_pool.DescriptorPool()
    files = {name: _descriptor(name, text) for name, text in {**imports, _ROOT: schema}.items()}
    _add_file(pool, _ROOT, files, set())

    @cache
    def message_class(indexes: tuple[int, ...]) -> Any:  # noqa: ANN401 - a generated class
        """Return the class of the message at these indexes: (1, 0) is the first type nested in the second message."""
        descriptor = pool.FindFileByName(_ROOT).message_types_by_name[files[_ROOT].message_type[indexes[0]].name]
        for index in indexes[1:]:
            descriptor = descriptor.nested_types[index]
        return message_factory.GetMessageClass(descriptor)

    def read(payload: bytes) -> MessageFields:
        """Decode a payload. It begins with a count and that many indexes, which select the message's type."""
        count, start = _varint(payload, 0)
        indexes = []
        for _ in range(count):
            index, start = _varint(payload, start)
            indexes.append(index)
        message_type = message_class(tuple(indexes) or (0,))  # no indexes stand for the file's first message
        return MessageFields(message_type.FromString(payload[start:]))

    return read


def _descriptor(name: str, text: str) -> Any:  # noqa: ANN401 - a generated class
    """Parse a file descriptor in Base64, give it this name, and repair its messages."""
    try:
        file = FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
    except ValueError, DecodeError:
        raise UnreadableRecord("the registry ignores format=serialized for Protobuf schemas; upgrade it") from None
    file.name = name
    for message in file.message_type:
        _repair(message)
    return file


def _repair(message: Any) -> None:  # noqa: ANN401 - a generated class
    """Add what Karapace leaves out of a descriptor: the oneof of each optional field, and the entry of each map."""
    for nested in message.nested_type:
        _repair(nested)
    for field in message.field:
        if field.proto3_optional and not field.HasField("oneof_index"):
            field.oneof_index = len(message.oneof_decl)
            message.oneof_decl.add(name=f"_{field.name}")
        # Protobuf represents `map<K, V>` as a repeated nested message with the fields `key` and `value`.
        if types := re.fullmatch(r"map<\s*(\w+)\s*,\s*([\w.]+)\s*>", field.type_name):
            entry = message.nested_type.add(name=f"{field.name.title().replace('_', '')}Entry")
            entry.options.map_entry = True
            for number, name in enumerate(("key", "value"), 1):
                part = entry.field.add(name=name, number=number, label=field.LABEL_OPTIONAL)
                if types[number].islower() and hasattr(field, scalar := f"TYPE_{types[number].upper()}"):
                    part.type = getattr(field, scalar)
                else:
                    part.type_name = types[number]
            field.type = field.TYPE_MESSAGE
            field.type_name = entry.name
            field.label = field.LABEL_REPEATED


def _add_file(pool: Any, name: str, files: Mapping[str, Any], added: set[str]) -> None:  # noqa: ANN401 - untyped
    """Add a file to the pool after its imports."""
    if name in added:
        return
    added.add(name)
    file = files.get(name)
    if file is None:  # a standard file, such as google/protobuf/timestamp.proto
        file = FileDescriptorProto.FromString(descriptor_pool.Default().FindFileByName(name).serialized_pb)
    for imported in file.dependency:
        _add_file(pool, imported, files, added)
    pool.Add(file)


def _varint(data: bytes, start: int) -> tuple[int, int]:
    """Read a zigzag varint that is not negative at `start`. Return its value, and the position after it."""
    number = 0
    for length, byte in enumerate(data[start : start + 5]):
        # Each byte has 7 bits of the number, the lowest first. Zigzag encoding doubles a number that is not negative.
        number |= (byte & 0x7F) << 7 * length
        if byte < 0x80:  # noqa: PLR2004 - the last byte
            return number >> 1, start + length + 1
    raise ValueError("not a message index")


def _to_python(field: Any, value: Any) -> object:  # noqa: ANN401 - untyped
    """Convert one value of a field: an enum to its name, a well-known type to a plain value, a message to a mapping."""
    if field.enum_type is not None:
        named = field.enum_type.values_by_number.get(value)
        return value if named is None else named.name
    if field.type == field.TYPE_FLOAT:
        return float(f"{value:.7g}")  # otherwise the 32-bit float 0.1 would become 0.10000000149
    if field.message_type is None:
        return value
    if field.message_type.file.name == "google/protobuf/wrappers.proto":
        return MessageFields(value)["value"]
    return _WELL_KNOWN.get(field.message_type.full_name, MessageFields)(value)
