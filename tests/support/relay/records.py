"""Records in the shapes of other systems, and the serializers that write them."""

import json
from datetime import UTC, datetime
from pathlib import Path

from confluent_kafka import Message
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

TIME = datetime(2026, 6, 7, 10, 15, 30, tzinfo=UTC)
PROMPT = "Where is my parcel?"
FLAG = "support_answer_model_route"

ACCOUNT = {"type": "record", "name": "shop.Account", "fields": [{"name": "plan", "type": "string"}]}
REFERENCE = {
    "type": "record",
    "name": "Reference",
    "fields": [{"name": "id", "type": "long"}, {"name": "conversation_id", "type": ["null", "string"]}],
}


def ticket_schema(account=ACCOUNT, **changed):
    types = {
        "id": {"type": "string", "logicalType": "uuid"},
        "type": {"type": "enum", "name": "Change", "symbols": ["opened", "closed", "merged"]},
        "ticket": REFERENCE,
        "closed_at": {"type": "long", "logicalType": "timestamp-millis"},
        "status": "string",
        "cost_cents": "int",
        "account": ["null", account],
        "body": "string",
    }
    fields = [{"name": name, "type": kind} for name, kind in (types | changed).items() if kind]
    return json.dumps({"type": "record", "name": "Ticket", "fields": fields})


def ticket(number=1, **changed):
    return {
        "id": f"00000000-0000-0000-0000-{number:012}",
        "type": "closed",
        "ticket": {"id": number, "conversation_id": f"conv_{number}"},
        "closed_at": TIME,
        "status": "solved",
        "cost_cents": 250,
        "account": {"plan": "pro"},
        "body": PROMPT,
    } | changed


def avro(url, schema, record):
    with SchemaRegistryClient({"url": url}) as client:
        return AvroSerializer(client, schema)(record, SerializationContext("tickets", MessageField.VALUE))


def message(value, key=None, headers=None, offset=7):
    """Return a record as a consumer does; a dict or list is written as JSON."""
    value = json.dumps(value).encode() if isinstance(value, dict | list) else value
    timestamp = (1, int(TIME.timestamp()) * 1000)
    return Message(topic="t", partition=0, offset=offset, key=key, value=value, headers=headers, timestamp=timestamp)


def track(name, message_id, user="user_77", **properties):
    return {
        "type": "track",
        "event": name,
        "messageId": message_id,
        "userId": user,
        "anonymousId": "anonymous_1",
        "timestamp": "2026-06-07T10:15:30.000Z",
        "properties": properties,
        "context": {"locale": "en-GB"},
    }


def evaluation(**changed):
    return {
        "kind": "feature",
        "contextKind": "user",
        "userKey": "conv_1",
        "creationDate": 1780827330,
        "key": FLAG,
        "variation": "candidate",
        "value": {"modelRoute": "support_model_b"},
        "default": False,
    } | changed


def call_log(**changed):
    return {
        "id": "chatcmpl-1",
        "trace_id": "trace-1",
        "status": "success",
        "model": "support_model_b",
        "startTime": 1780827330.0,
        "endTime": 1780827330.84,
        "response_time": 0.84,
        "response_cost": 0.0141,
        "prompt_tokens": 912,
        "completion_tokens": 188,
        "metadata": {"requester_metadata": {"flagKey": FLAG, "variation": "candidate", "unitId": "conv_1"}},
        "messages": [{"role": "user", "content": PROMPT}],
    } | changed


def debezium(table):
    """Return what Debezium 3.2.1 gave for a table of PostgreSQL 15, with the default settings of both."""
    changes = map(json.loads, Path(__file__).with_name("debezium.jsonl").read_text().splitlines())
    return [change for change in changes if change["topic"] == f"shop.public.{table}"]
