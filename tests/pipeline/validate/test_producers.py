"""The decoder reads what Confluent's JSON serializer and the CloudEvents SDK write."""

import json
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import pytest
from cloudevents.core.bindings import kafka
from cloudevents.core.v1.event import CloudEvent
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from contracts.events import MODELS, json_schema
from contracts.records import Record
from contracts.times import parse_time
from contracts.wire.columns import Kind
from tests.support.pipeline.decoding import decode, row
from tests.support.pipeline.records import VALID, a_record


def columns(kind: Kind, record: Record) -> dict[str, Any]:
    """Return the columns, except for the bytes of the record and the columns that an envelope adds."""
    found = row(decode(kind, record))
    return {name: found[name] for name in found.keys() - {"value", "checksum", "headers", "event_id", "event_time"}}


def plain(kind: Kind) -> dict[str, Any]:
    return columns(kind, a_record(json.dumps(VALID[kind]).encode()))


@pytest.mark.parametrize("in_header", [False, True], ids=["ID before the value", "GUID in a header"])
@pytest.mark.parametrize("kind", MODELS)
def test_records_of_confluents_json_serializer_are_read(kind: Kind, in_header: bool) -> None:  # noqa: FBT001
    """The registry is the client's own test double; the serializer validates the event with our schema."""
    registry = SchemaRegistryClient.new_client({"url": "mock://"})
    configuration = {"schema.id.serializer": header_schema_id_serializer} if in_header else {}
    serializer = JSONSerializer(json.dumps(json_schema(kind)), registry, conf=configuration)
    headers: list[tuple[str, bytes | None]] = []
    value = serializer(VALID[kind], SerializationContext(kind, MessageField.VALUE, headers))
    assert (value[0] == 0, len(headers)) == (not in_header, in_header)
    assert columns(kind, a_record(value, headers=headers)) == plain(kind)


WRITERS: Final[Mapping[str, Callable[[CloudEvent], kafka.KafkaMessage]]] = {
    "binary": kafka.to_binary_event,
    "structured": kafka.to_structured_event,
}


@pytest.mark.parametrize("mode", WRITERS)
@pytest.mark.parametrize("kind", MODELS)
def test_records_of_the_cloudevents_sdk_are_read(kind: Kind, mode: str) -> None:
    body = {name: value for name, value in VALID[kind].items() if name != "timestamp"}
    attributes = {
        "id": "1",
        "source": "/support",
        "type": "com.example.support",
        "specversion": "1.0",
        "time": datetime(2026, 6, 7, 11, 30, 0, 250_000, UTC),
        "datacontenttype": "application/json",
        "partitionkey": "conv_98271",
    }
    message = WRITERS[mode](CloudEvent(attributes, body))
    assert message.key == "conv_98271"
    record = a_record(message.value, headers=list(message.headers.items()))
    assert columns(kind, record) == plain(kind)
    found = row(decode(kind, record))
    assert (found["event_id"], found["event_time"]) == ('["/support","1"]', parse_time("2026-06-07T11:30:00.25Z"))
