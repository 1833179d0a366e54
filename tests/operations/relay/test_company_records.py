"""Lists, keys, Kafka Connect's types, and the ways in which registries differ."""

import base64
import json

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from contracts.wire.markers import DELETED_MARKER, TABLE_MARKER
from operations.source_files.fields import read_source_file
from tests.support.relay.records import debezium, message, track
from tests.support.relay.sources import AT, events, source

TICKET = {"name": "ticket", "type": "string"}


def outcomes(fields, server=None, form="json", more=""):
    text = f"topic: t\nformat: {form}\nevents: [{{kind: outcome, set: {{event: e}}, fields: {{{fields}}}, {more}}}]"
    return source(text, schema_registry_url=server and server.url)


def record(name, *fields):
    return {"type": "record", "name": name, "fields": fields}


def register(server, schema, subject="t-value", **more):
    text = schema if isinstance(schema, str) else json.dumps(schema)
    return server.register(subject, {"schema": text, **more})[1]["id"].to_bytes(5)


def test_each_element_of_nested_lists_gives_an_event():
    batch = {"batch": [{"u": "a", "calls": [1, 2]}, {"u": "b", "calls": []}, {"u": "c", "calls": [3]}], "id": "m"}
    found = events(outcomes("unitId: batch.*.u, cost: batch.*.calls.*, eventId: id"), batch)
    assert [(event["unitId"], event["cost"], event["eventId"]) for event in found] == [
        ("a", 1, "m"),
        ("a", 2, "m#2"),
        ("c", 3, "m"),
    ]


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ("fields: {unitId: a.*.u, x: b.*.x}", "reads two lists"),
        ("fields: {unitId: u}, changes: {}", "needs eventId"),
        ("fields: {unitId: u, eventId: i, flagKey: f, variation: v}, changes: {}", "without a flag"),
        ("fields: {unitId: u, eventId: i}, changes: {deleteWhen: {op: d}}", "deletedWhen"),
    ],
)
def test_a_source_entry_that_would_miscount_is_refused(entry, problem):
    _, [error] = read_source_file(f"topic: t\nevents: [{{kind: outcome, set: {{event: e}}, {entry}}}]", "t.yaml")
    assert problem in str(error)


def test_debezium_decimals_and_local_times_are_read_without_their_schema():
    fields = "unitId: $key.id, total: {from: after.total, scale: 2}, tax: after.tax, "
    mapping = outcomes(fields + "timestamp: {from: after.paid_at, zone: Europe/Berlin}")
    [event] = events(mapping, debezium("orders")[0]["value"]["payload"], key=b'{"id": 1}')
    assert (event["unitId"], event["total"], event["tax"], event["timestamp"]) == ("1", 12.5, 1.125, AT)


def test_an_outbox_payload_is_read_with_or_without_its_enclosing_row():
    [change] = debezium("outbox")
    text = change["value"]["payload"]["after"]["payload"]
    for prefix, value in (("payload.after.payload.", change["value"]), ("", json.dumps(text).encode())):
        found = events(outcomes(f"unitId: {prefix}unit, cost: {prefix}lines.*.cost"), value)
        assert [event["cost"] for event in found] == [1, 2]


def test_a_kafka_tombstone_deletes_the_row_with_its_key_and_changes_of_other_tables_are_ignored():
    [deletion] = events(outcomes("unitId: u, eventId: $key.id", more="changes: {}"), None, key=b'{"id": 3}')
    assert (deletion["eventId"], deletion[DELETED_MARKER]) == ("3", True)
    assert events(outcomes("unitId: u, eventId: id", more="changes: {of: {table: a}}"), {"table": "b", "id": 3}) == []


@pytest.mark.parametrize(("field", "condition"), [("v: details.v", ""), ("v: details", ""), ("", "details.v: 1")])
def test_an_update_with_an_omitted_column_keeps_the_earlier_event_if_the_row_still_passes_the_filter(field, condition):
    rows = outcomes(f"unitId: u, eventId: id, {field}", more=f"changes: {{}}, where: {{paid: true, {condition}}}")
    update = {"id": 1, "u": "a", "paid": True, "details": "__debezium_unavailable_value"}
    mapped = rows.read(message(update))
    assert (mapped.events, len(mapped.lost)) == ([], 1)
    assert "REPLICA IDENTITY" in mapped.problem
    assert DELETED_MARKER in events(rows, update | {"paid": False})[0]


@pytest.mark.parametrize("time", ["1970-01-01T00:00:00.000000Z", "1970-01-01", 0])
def test_a_flattened_deletion_gets_the_time_of_its_record(time):
    rows = outcomes(
        "unitId: u, eventId: id, timestamp: {from: at, zone: UTC}", more="changes: {deletedWhen: {__op: d}}"
    )
    [deletion] = events(rows, {"id": 1, "u": "", "at": time, "__op": "d"})
    assert (deletion["timestamp"], deletion[DELETED_MARKER]) == (AT, True)


@pytest.mark.parametrize(("changes", "tables"), [("{}", 2), ("{sharedIds: true}", 1)])
def test_change_records_identify_their_table(changes, tables):
    rows = outcomes("unitId: u, eventId: id", more=f"changes: {changes}")
    records = [{"op": "u", "id": 1, "u": "a", "source": {"db": db, "lsn": lsn}} for lsn, db in enumerate("aab")]
    assert len({events(rows, change)[0].get(TABLE_MARKER) for change in records}) == tables


def test_a_tombstone_belongs_to_the_same_table_as_its_row():
    rows = outcomes("unitId: u, eventId: $key.id", more="changes: {}")
    [insert] = events(rows, {"op": "c", "u": "a", "source": {"db": "a"}}, key=b'{"id": 3}')
    assert events(rows, None, key=b'{"id": 3}')[0][TABLE_MARKER] == insert[TABLE_MARKER]


def test_the_segment_example_skips_other_experiments():
    assert events(source("segment"), track("Experiment Viewed", "m", experiment_name="x", variation_name="a")) == []


def test_avro_types_of_one_topic_have_names_and_keys_are_decoded(server):
    names = ["desk.Opened", "desk.Closed"]
    key, _ = (register(server, record(name, TICKET), name) for name in names)
    frame = register(server, names, references=[{"name": name, "subject": name, "version": 1} for name in names])
    closed = outcomes("unitId: $key.ticket", server, "avro", "where: {$type: Closed}")
    assert events(closed, frame + b"\0\2a", key=key + b"\2k") == []
    assert events(closed, frame + b"\2\2a", key=key + b"\2k")[0]["unitId"] == "k"


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ({"type": "string", "default": None}, b"\2x"),
        ({"type": {"type": "long", "logicalType": "timestamp-millis"}}, b"\xfe" + b"\xff" * 8 + b"\1"),
        ({"type": {"type": "string", "logicalType": "uuid"}}, b"\0"),
    ],
)
def test_an_invalid_avro_field_is_ignored_if_it_is_not_mapped(server, field, value):
    frame = register(server, record("Closed", TICKET, {"name": "other", **field}))
    assert len(events(outcomes("unitId: ticket", server, "avro"), frame + b"\2a" + value)) == 1


def test_a_schema_is_looked_up_in_the_context_of_its_topic(server):
    def look_up(_path, query):
        name = "ticket" if query.get("subject") == ["t-value"] else "other"
        return 200, {"schema": json.dumps(record("Closed", TICKET | {"name": name}))}

    server.look_up = look_up
    assert events(outcomes("unitId: ticket", server, "avro"), b"\0\0\0\0\1\2a")[0]["unitId"] == "a"


def test_karapace_descriptors_are_repaired_and_an_unset_field_falls_back_to_the_next_path(server):
    file = FileDescriptorProto(syntax="proto3")
    fields = file.message_type.add(name="Ticket").field
    fields.add(name="old", number=1, type="TYPE_INT32", label=1)
    fields.add(name="new", number=2, type="TYPE_INT32", label=1, proto3_optional=True)
    fields.add(name="tags", number=3, type_name="map<string, string>", label=1)
    frame = register(server, base64.b64encode(file.SerializeToString()).decode(), schemaType="PROTOBUF")
    tickets = outcomes("unitId: tags.u, cost: [old, new]", server, "protobuf", "where: {$type: Ticket}")
    tagged = frame + b"\0\x1a\6\x0a\1u\x12\1a"
    assert [events(tickets, tagged + rest)[0]["cost"] for rest in (b"\x10\7", b"\x08\5\x10\7", b"")] == [7, 5, 0]


@pytest.mark.parametrize("form", ["json", "avro"])
@pytest.mark.parametrize(("value", "name"), [(b"\3\0" + bytes(20), "Glue"), (bytes(8) + b"\7\2a", "Apicurio")])
def test_unsupported_framings_are_named_in_the_error(server, form, value, name):
    assert name in outcomes("unitId: u", server, form).read(message(value)).problem
