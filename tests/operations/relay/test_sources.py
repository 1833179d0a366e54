"""The shipped source files, and records of each format as Confluent's serializers write them."""

import base64
import json
from decimal import Decimal

import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2, wrappers_pb2

from contracts.errors import RegistryUnavailable, SettingsError
from contracts.wire.forms import read_event
from operations.relay import registry
from operations.relay.formats import SourceDecoders
from operations.relay.publisher import encode_event
from operations.source_files.fields import EventEntry
from operations.source_files.mapping import SourceMapping
from runtime.settings import Settings
from tests.support.kafka.certificates import KEY_PASSWORD, make_certificates
from tests.support.relay import records
from tests.support.relay.records import (
    FLAG,
    PROMPT,
    avro,
    call_log,
    evaluation,
    message,
    ticket,
    ticket_schema,
    track,
)
from tests.support.relay.registry_server import registry_server
from tests.support.relay.sources import AT, events, source

SOLVED = {
    "event": "task_done",
    "eventId": "00000000-0000-0000-0000-000000000001",
    "unitId": "conv_1",
    "timestamp": AT,
    "solved": True,
    "cost": 2.5,
    "attributes": {"plan": "pro"},
}

ACCOUNT_PROTO = """name: "shop/account.proto" package: "shop" syntax: "proto3"
message_type { name: "Account" field { name: "plan" number: 1 type: TYPE_STRING } }"""
TICKET_PROTO = """name: "ticket.proto" syntax: "proto3"
dependency: ["shop/account.proto", "google/protobuf/timestamp.proto", "google/protobuf/wrappers.proto"]
enum_type { name: "Status" value { name: "escalated" number: 0 } value { name: "solved" number: 1 } }
message_type { name: "Other" }
message_type { name: "Events" nested_type { name: "Ticket"
  field { name: "id" number: 1 type: TYPE_INT64 }
  field { name: "closed_at" number: 2 type_name: ".google.protobuf.Timestamp" type: TYPE_MESSAGE }
  field { name: "status" number: 3 type_name: ".Status" type: TYPE_ENUM }
  field { name: "reopened" number: 4 type: TYPE_BOOL }
  field { name: "rating" number: 5 type_name: ".google.protobuf.FloatValue" type: TYPE_MESSAGE }
  field { name: "accounts" number: 6 type_name: ".shop.Account" type: TYPE_MESSAGE label: LABEL_REPEATED }
} }"""
PROTOBUF_SOURCE = """topic: t
format: protobuf
events:
  - kind: outcome
    set: {event: closed}
    fields:
      {unitId: id, timestamp: closed_at, status: status, reopened: reopened, rating: rating, plan: accounts.0.plan}
"""


def valid_events(name, record):
    mapped = source(name).read(message(record))
    assert PROMPT not in str(mapped)
    return [read_event(kind, encode_event(fields))[0] for kind, fields, *_ in mapped.events]


def test_the_segment_example_maps_its_records():
    [viewed] = valid_events("segment", track("Experiment Viewed", "m1", experiment_name=FLAG, variation_name="control"))
    [closed] = valid_events("segment", track("Ticket Closed", "m2", user=None, resolved=True))
    assert (viewed.event_id, viewed.unit_id, viewed.flag_key, viewed.variation) == ("m1", "user_77", FLAG, "control")
    assert (closed.unit_id, closed.flag_key, closed.metrics) == ("anonymous_1", None, {"solved": True})
    assert valid_events("segment", track("Page Viewed", "m3")) == []


def test_the_go_feature_flag_example_maps_its_records():
    [exposure] = valid_events("go-feature-flag", evaluation())
    assert (exposure.unit_id, exposure.variation, exposure.model_route) == ("conv_1", "candidate", None)
    assert exposure.timestamp == 1780827330 * 10**6
    assert valid_events("go-feature-flag", evaluation(default=True, variation="SdkDefault")) == []
    assert valid_events("go-feature-flag", evaluation(key="dark_mode")) == []


def test_the_litellm_example_maps_its_records():
    exposure, outcome = valid_events("litellm", call_log())
    assert (exposure.model_route, exposure.failed, exposure.trace_id) == ("support_model_b", False, "trace-1")
    tokens = {"inputTokens": 912, "outputTokens": 188, "modelCalls": 1}
    assert outcome.metrics == {"estimatedCost": 0.0141, "latencyMs": 840, **tokens}
    _, cut = valid_events("litellm", call_log(response={"choices": [{"finish_reason": "length"}]}))
    assert (cut.metrics["truncated"], cut.metrics["filtered"]) == (True, False)
    failure, _ = valid_events("litellm", call_log(status="failure", response_cost=0))
    assert failure.failed


@pytest.mark.parametrize(
    ("metadata", "unit", "request_id"),
    [
        ({"requester_metadata": None}, "request:trace-1", None),
        ({"requester_metadata": {"unitId": "ada"}}, "ada", None),
        ({"requester_metadata": {"userRequestId": "r1"}}, "request:r1", "r1"),
        ({"user_api_key_request_route": "/chat/completions"}, "request:c1", "c1"),
    ],
)
def test_a_call_in_litellm_without_a_flag_is_a_request_without_a_variation(metadata, unit, request_id):
    error = {"error_class": "RateLimitError"}
    logged = call_log(metadata=metadata, litellm_call_id="c1", status="failure", error_information=error)
    [request] = valid_events("litellm", logged)
    assert (request.event, request.unit_id, request.user_request_id) == ("ai_unassigned_request", unit, request_id)
    assert request.attributes == {"modelRoute": "support_model_b", "errorType": "RateLimitError"}
    assert request.metrics["failed"]


@pytest.mark.parametrize(
    ("logged", "metrics"),
    [
        ({"response_cost": 0.0}, {"estimatedCost": None, "freeCall": None, "outputTokens": 188, "modelCalls": 1}),
        ({"response_cost": 0.0, "model": None}, {"estimatedCost": None, "outputTokens": 188}),
        ({"response_cost": 0.0, "model": "our-free-model"}, {"estimatedCost": 0, "freeCall": True, "modelCalls": 1}),
        ({"model": "our-free-model"}, {"estimatedCost": 0.0141, "freeCall": None}),
        ({"cache_hit": True, "response_cost": 0.0}, {"estimatedCost": 0, "inputTokens": 0, "modelCalls": 0}),
        ({"completionStartTime": 1780827330.25, "response_time": 0.25}, {"latencyMs": 840, "timeToFirstTokenMs": 250}),
        ({"completionStartTime": 1780827330.84}, {"timeToFirstTokenMs": None}),
        ({"status": "failure"}, {"estimatedCost": 0.0141, "outputTokens": 188}),
        ({"status": "failure", "response_cost": 0, "prompt_tokens": 0}, {"latencyMs": 840, "inputTokens": None}),
        ({"response": {"incomplete_details": {"reason": "max_output_tokens"}}}, {"truncated": True}),
        ({"response": {"status": "completed"}}, {"truncated": False}),
    ],
    ids=str,
)
def test_the_litellm_example_has_a_right_or_unknown_bill(logged, metrics):
    _, outcome = valid_events("litellm", call_log(**logged))
    [in_library] = valid_events("litellm", call_log(**logged, metadata=None))
    [in_proxy] = valid_events("litellm", call_log(**logged, metadata={"user_api_key_request_route": "/chat"}))
    for event in (outcome, in_library, in_proxy):
        assert {name: event.metrics.get(name) for name in metrics} == metrics


@pytest.mark.parametrize(("model", "route"), [("support", None), ("gpt-4.1", "gpt-4.1")])
def test_a_failure_in_litellm_has_its_cause_and_not_the_alias(model, route):
    error = {"error_class": "RateLimitError", "error_message": "a secret"}
    logged = {"status": "failure", "model": model, "model_group": "support", "error_information": error}
    exposure, _ = valid_events("litellm", call_log(**logged))
    assert (exposure.model_route, exposure.error_type) == (route, "RateLimitError")


@pytest.mark.parametrize("status", ["success", "failure"])
def test_attempts_of_litellms_router_outside_the_proxy_are_one_request_by_their_trace(status):
    logged = call_log(status=status, litellm_call_id="one per attempt")
    logged["metadata"]["user_api_key_request_route"] = None
    exposure, _ = valid_events("litellm", logged)
    assert (exposure.user_request_id, exposure.trace_id) == (None, "trace-1")


@pytest.mark.parametrize("status", ["success", "failure"])
def test_turns_of_a_session_in_litellm_are_separate_requests(status):
    def request_of(call_id, **caller):
        logged = call_log(status=status, trace_id="a session", litellm_call_id=call_id)
        logged["metadata"]["user_api_key_request_route"] = "/chat/completions"
        logged["metadata"]["requester_metadata"] |= caller
        return valid_events("litellm", logged)[0].user_request_id

    assert [request_of("c1"), request_of("c2"), request_of("c3", userRequestId="r")] == ["c1", "c2", "r"]


def test_a_fallback_in_litellm_is_no_duplicate_of_its_failure():
    def ids(**logged):
        return [event.event_id for event in valid_events("litellm", call_log(**logged))]

    assert ids(litellm_call_id="c1", status="failure") == ["c1@1780827330", "c1@1780827330#ai_model_call"]
    assert ids(litellm_call_id="c1", startTime=1780827330.5) == ["c1@1780827330.5", "c1@1780827330.5#ai_model_call"]
    assert ids()[0] == "t/0/7@1780827330000"


def test_each_element_of_an_array_is_mapped_as_a_record():
    ids = [event["eventId"] for event in events(source("go-feature-flag"), [evaluation(), {}, evaluation()])]
    assert ids == ["t/0/7@1780827330000.0", "t/0/7@1780827330000.2"]


def test_paths_can_read_the_key_and_the_headers():
    text = "topic: t\nevents: [{kind: outcome, fields: {unitId: $key, event: $headers.ce.type}}]"
    [event] = events(source(text), {}, key=b"u1", headers=[("ce.type", b"closed")])
    assert (event["unitId"], event["event"]) == ("u1", "closed")
    assert "no unitId" in source(text).read(message({}, key=b"\0\0\0\1", headers=[("ce.type", b"a")])).problem


@pytest.mark.parametrize("prefix", [b"\xef\xbb\xbf", b"\0\0\0\0\7", b""])
def test_nonstandard_json_is_decoded(prefix):
    value = json.dumps(call_log(response_cost=float("nan"), messages="\ud83d")).encode()
    _, outcome = events(source("litellm"), prefix + value)
    assert outcome["latencyMs"] == 840
    assert "estimatedCost" not in outcome


@pytest.mark.parametrize("is_nested", [False, True])
def test_half_an_emoji_in_a_mapped_field_is_replaced(is_nested):
    text = "topic: t\nevents: [{kind: outcome, fields: {unitId: body.user, event: body.name}}]"
    body = {"user": "u1", "name": "liked \ud83d"}
    [event] = events(source(text), {"body": json.dumps(body) if is_nested else body})
    assert event["event"] == "liked \ufffd"


@pytest.mark.parametrize("value", [b"", b'{"messages": "secret', b'"secret"', b'["secret"]', b"\0secret", b"[" * 10**5])
def test_the_reason_for_an_unreadable_record_does_not_quote_it(value, server):
    for of in (source("litellm"), source("tickets", schema_registry_url=server.url)):
        mapped = of.read(message(value))
        assert mapped.events == []
        assert "secret" not in mapped.problem


def test_a_tombstone_is_skipped(server):
    assert events(source("litellm"), None) == events(source("tickets", schema_registry_url=server.url), None) == []


def test_avro_schemas_may_evolve(server):
    tickets = source("tickets", schema_registry_url=server.url)
    cents = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 1}
    first = avro(server.url, ticket_schema(), ticket())
    second = avro(
        server.url, ticket_schema(body=None, cost_cents=cents, new="int"), ticket(cost_cents=Decimal(250), new=1)
    )
    requests = server.requests
    assert [events(tickets, value) for value in (first, second, first)] == [[SOLVED]] * 3
    assert server.requests == requests + 2


def test_avro_schemas_may_refer_to_others(server):
    with SchemaRegistryClient({"url": server.url}) as client:
        client.register_schema("account", Schema(json.dumps(records.ACCOUNT), "AVRO"))
    schema = Schema(ticket_schema("shop.Account"), "AVRO", [SchemaReference("shop.Account", "account", 1)])
    assert events(source("tickets", schema_registry_url=server.url), avro(server.url, schema, ticket())) == [SOLVED]


@pytest.mark.parametrize(
    "options", [{}, {"schema.id.serializer": header_schema_id_serializer}], ids=["prefix", "header"]
)
def test_protobuf_records_are_mapped(server, options):
    pool = descriptor_pool.DescriptorPool()
    for known in (timestamp_pb2, wrappers_pb2):
        pool.AddSerializedFile(known.DESCRIPTOR.serialized_pb)
    for text in (ACCOUNT_PROTO, TICKET_PROTO):
        pool.Add(text_format.Parse(text, descriptor_pb2.FileDescriptorProto()))
    ticket_class = message_factory.GetMessageClass(pool.FindMessageTypeByName("Events.Ticket"))
    full = ticket_class(
        id=2**60 + 1, closed_at={"seconds": 1780827390}, status=1, rating={"value": 0.1}, accounts=[{"plan": "pro"}]
    )
    tickets = source(PROTOBUF_SOURCE, schema_registry_url=server.url)

    found = []
    with SchemaRegistryClient({"url": server.url}) as client:
        for record in (full, ticket_class(id=5)):
            context = SerializationContext("t", MessageField.VALUE, headers=[])
            value = ProtobufSerializer(ticket_class, client, options)(record, context)
            found += events(tickets, value, headers=context.headers)
            assert (
                SourceDecoders(Settings(schema_registry_url=server.url)).detect(message(value, headers=context.headers))
                == "protobuf"
            )

    common = {"event": "closed", "eventId": "t/0/7@1780827330000", "reopened": False}
    assert found == [
        common
        | {
            "unitId": str(2**60 + 1),
            "timestamp": "2026-06-07T10:16:30Z",
            "status": "solved",
            "rating": 0.1,
            "plan": "pro",
        },
        common | {"unitId": "5", "timestamp": AT, "status": "escalated"},
    ]


def test_a_wrong_format_is_named(server):
    value = avro(server.url, ticket_schema(), ticket())
    assert source("litellm").read(message(value)).problem.endswith("set format: avro or format: protobuf")
    assert (
        source(PROTOBUF_SOURCE, schema_registry_url=server.url)
        .read(message(value))
        .problem.endswith("set format: avro")
    )
    with pytest.raises(SettingsError, match=r"t\.yaml needs a schema registry; set EVIDENCE_SCHEMA_REGISTRY_URL"):
        source("tickets")


def test_an_unknown_schema_is_requested_only_once(server):
    tickets = source("tickets", schema_registry_url=server.url)
    assert {tickets.read(message(b"\0\0\0\0\x09")).problem for _ in range(5)} == {"the registry has no schema 9"}
    assert server.requests == 2  # with the subject of the topic, and without


@pytest.mark.parametrize("status", [401, 404, 503])
def test_a_registry_outage_does_not_turn_records_into_dead_letters(server, status, monkeypatch):
    monkeypatch.setattr(registry, "RETRY_S", 0)
    tickets = source("tickets", schema_registry_url=server.url)
    value = avro(server.url, ticket_schema(), ticket())
    server.status = status
    with pytest.raises(RegistryUnavailable, match=f"HTTP status {status}"):
        tickets.read(message(value))
    server.status = None
    assert events(tickets, value) == [SOLVED]


@pytest.mark.parametrize(
    ("user", "authorization"), [("key", f"Basic {base64.b64encode(b'key:p@ss:1').decode()}"), (None, "Bearer p@ss:1")]
)
def test_the_registry_client_supports_authentication_and_tls(server, tmp_path, user, authorization):
    value = avro(server.url, ticket_schema(), ticket())
    certificates = make_certificates(tmp_path)
    with registry_server(certificates) as secured:
        secured.register("tickets-value", {"schema": ticket_schema()})
        secured.authorization = authorization
        with pytest.raises(RegistryUnavailable):
            source("tickets", schema_registry_url=secured.url).read(message(value))
        tickets = source(
            "tickets",
            schema_registry_url=secured.url,
            schema_registry_username=user,
            schema_registry_password="p@ss:1",
            schema_registry_ssl_ca=certificates.ca,
            schema_registry_ssl_cert=certificates.client,
            schema_registry_ssl_key=certificates.client_key,
            schema_registry_ssl_key_password=KEY_PASSWORD,
        )
        assert events(tickets, value) == [SOLVED]


@pytest.mark.parametrize(
    ("origin", "record", "value"),
    [
        ({"evidence.calls": "steps"}, {"steps": [{"model": "a", "helper": None}]}, [{"model": "a"}]),
        ({"evidence.calls": "steps"}, {"steps": '[{"inputTokens": 3}]'}, [{"inputTokens": 3}]),
        ({"evidence.calls": "steps"}, {"steps": [{"model": "a", "prompt": "a secret"}]}, [{"model": "a"}]),
        ({"evidence.calls": "steps"}, {"steps": ["a secret"]}, None),
        ({"wait": {"from": "end", "minus": "start"}}, {"end": "5", "start": 1.5}, 3.5),
        ({"wait": {"from": "end", "minus": "start"}}, {"end": 5}, None),
        ({"wait": {"from": "end", "minus": "start"}}, {"end": 5, "start": "soon"}, None),
    ],
    ids=str,
)
def test_a_list_of_calls_or_a_difference_is_mapped_only_if_it_is_readable(origin, record, value):
    entry = {"kind": "outcome", "set": {"event": "done", "unitId": "ada"}, "fields": origin}
    [event] = SourceMapping([EventEntry.model_validate(entry)]).apply(record, "1", 0).events
    assert event.fields.get(*origin) == value
