"""Source files turn other systems' records into events, and let nothing else through."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import jsonschema
import pytest
import yaml

from operations.schemas import source_file_schema
from operations.source_files.fields import check_sources, read_source_file
from operations.source_files.mapping import SourceMapping
from operations.source_files.record_paths import list_paths, make_expander, make_finder
from tests.support.pages import ROOT

RECORD_TIME = datetime(2026, 6, 7, 12, tzinfo=UTC)
TIME = datetime(2026, 6, 7, 10, 15, 30, tzinfo=UTC)


def entry(fields="", where="{}", constants=""):
    return f"{{kind: outcome, where: {where}, set: {{event: e, {constants}}}, fields: {{unitId: u, {fields}}}}}"


def text_of(*entries):
    return f"topic: t\nevents: [{', '.join(entries)}]"


def mapping_of(*entries):
    source, errors = read_source_file(text_of(*entries), "t.yaml")
    assert errors == []
    return SourceMapping(source.events)


def apply(mapping, **record):
    return mapping.apply({"u": "u1"} | record, "t/0/7", int(RECORD_TIME.timestamp()) * 10**6)


def value_of(origin, value):
    [event] = apply(mapping_of(entry(f"x: {origin}")), v=value).events
    return event.fields.get("x")


@pytest.mark.parametrize(
    ("path", "record", "value"),
    [
        ("a.b", {"a": {"b": 0}}, 0),
        ("a.b", {"a.b": False}, False),
        ("a.b.c.d", {"a": {"b.c": {"d": 1}}}, 1),
        ("a.b.c", {"a": {"x": 1}, "a.b": {"c": 2}}, 2),
        ("a.1.b", {"a": [{"b": 1}, {"b": 2}]}, 2),
        ("a.b", {"a": '{"b": 3}'}, 3),
        ("a.2", {"a": [1]}, None),
        ("a.b", {"a": "text"}, None),
        ("a.b", {"a": None}, None),
        ("a", {"a": ""}, None),
    ],
)
def test_a_path_finds_its_value_in_a_record(path, record, value):
    assert make_finder([path])(record) == value


def test_every_path_that_list_paths_returns_leads_to_a_value():
    record = {"a.b": {"c": 1}, "list": [{"x": True}], "text": '{"y": "z"}', "tags": ["a"], "none": None}
    listed = dict(list_paths(record))
    assert listed == {"a.b.c": "number", "list.*.x": "boolean", "text.y": "text", "tags": "list"}
    [element] = make_expander(["list.*"])(record)
    assert all(make_finder([path])(element) for path in listed)


@pytest.mark.parametrize(
    ("where", "matching", "others"),
    [
        ("closed", ["closed"], ["Closed", None, {"closed": 1}]),
        ("[1, true]", [1, 1.0, "1", True, "true"], [2, False, None]),
        ("null", [None, ""], [0, False, {"a": 1}]),
        ("{not: null}", [0, False, {"a": 1}], [None, ""]),
        ("{not: [a, b]}", ["c", None], ["a", "b"]),
    ],
)
def test_where_selects_matching_records(where, matching, others):
    mapping = mapping_of(entry(where=f"{{v: {where}}}"))
    assert [value for value in matching + others if apply(mapping, v=value).events] == matching


@pytest.mark.parametrize(
    ("origin", "value", "expected"),
    [
        ("[nothing, v]", 0, 0),
        ("{from: v, map: {0: a, true: b}}", 0, "a"),
        ("{from: v, map: {0: a, true: b}}", True, "b"),
        ("{from: v, map: {0: a}}", 1, None),
        ("{from: v, map: {200: false}, otherwise: true}", 500, True),
        ("{from: v, map: {200: false}, otherwise: true}", None, None),
        ("{from: v, times: 0.01}", 7, 0.07),
        ("{from: v, times: 0.01}", "250", 2.5),
        ("{from: v, times: 0.01}", "free", None),
        ("v", Decimal("1.50"), 1.5),
        ("v", UUID(int=1), str(UUID(int=1))),
        ("v", {"prompt": "secret"}, None),
        ("v", ["secret"], None),
        ("v", b"secret", None),
    ],
)
def test_record_values_are_converted_to_event_values(origin, value, expected):
    assert value_of(origin, value) == expected


@pytest.mark.parametrize(
    ("value", "zone", "expected"),
    [
        ("2026-06-07T12:15:30+02:00", "", TIME),
        ("2026-06-07 10:15:30 UTC", "", TIME),
        (1780827330, "", TIME),
        ("1780827330000", "", TIME),
        (1780827330.0, "", TIME),
        ("2026-06-07 12:15:30.000000", ", zone: Europe/Berlin", TIME),
        (date(2026, 6, 7), ", zone: UTC", datetime(2026, 6, 7, tzinfo=UTC)),
        (None, "", RECORD_TIME),
        ("0001-01-01T00:00:00Z", "", RECORD_TIME),
    ],
)
def test_record_times_are_converted_to_event_times(value, zone, expected):
    [event] = apply(mapping_of(entry(f"timestamp: {{from: v{zone}}}")), v=value).events
    assert event.fields["timestamp"] == expected


@pytest.mark.parametrize(
    ("value", "why"), [("2026-06-07 10:15:30", "no time zone"), ("secret", "neither"), (7, "neither")]
)
def test_an_ambiguous_or_invalid_time_is_refused(value, why):
    events, problem, _ = apply(mapping_of(entry("timestamp: v")), v=value)
    assert events == []
    assert why in problem
    assert "secret" not in problem


def test_defaults_and_attributes_are_mapped_to_the_event():
    mapping = mapping_of(entry("n: v, attributes.plan: p, attributes.beta: b, segments: s", constants="n: 1"))
    [event] = apply(mapping, u=17, b=True, s=["a", 2]).events
    assert event.fields == {
        "event": "e",
        "unitId": "17",
        "eventId": "t/0/7",
        "timestamp": RECORD_TIME,
        "n": 1,
        "attributes": {"beta": "true"},
        "segments": ["a", "2"],
    }


def test_two_outcomes_of_one_record_are_not_duplicates():
    mapping = mapping_of(entry("eventId: id"), entry(where="{v: no}"), entry("eventId: id"))
    assert [event.fields["eventId"] for event in apply(mapping, id="a").events] == ["a", "a#2"]


def test_an_incomplete_event_does_not_block_other_events_of_its_record():
    mapping = mapping_of(entry("variation: {from: v, map: {0: control}}", constants="flagKey: f"), entry())
    events, problem, _ = apply(mapping, v="secret")
    assert [event.fields["eventId"] for event in events] == ["t/0/7"]
    assert problem == "events.0 has no variation: v has a value that map lacks"


def test_absent_values_are_counted():
    mapping = mapping_of(entry("a: {from: v, map: {x: 1}}, b: nothing, c: w"))
    apply(mapping, v="y", w=[1])
    counts = {(field.name, why): count for (field, why), count in mapping.absent.items()}
    assert counts == {("a", "not_in_map"): 1, ("b", "no_value"): 1, ("c", "wrong_type"): 1}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "1: file: is empty; write topic: and events:"),
        ("topic: t\nevent: []", "2: event: is not a field; did you mean events?"),
        (text_of(entry()).replace("topic: t", "topic: a b"), "1: topic: is not a topic name"),
        (text_of("{kind: outcome, set: {event: e}}"), "2: events.0: has no unitId"),
        (text_of(entry("variation: v")), "2: events.0: has no flagKey"),
        (text_of(entry("flagKey: v")), "2: events.0: has no variation"),
        (text_of(entry("x: {from: v, zone: UTC}")), "events.0.fields.x.zone: is only for timestamp"),
        (text_of(entry("timestamp: {from: v, zone: Mars}")), "timestamp.zone: is not a time zone"),
        (text_of(entry("x: {form: v}")), "x.form: is not a field; did you mean from?"),
        (text_of(entry("x: 5")), "fields.x: must be text"),
        (text_of(entry(constants="eventId: a")), "set.eventId: cannot be a constant"),
        (text_of("{kind: exposure, fields: {unitID: u}}"), "unitID: is not a field of exposures; did you mean unitId?"),
    ],
)
def test_errors_name_the_line_and_the_fix(text, error):
    source, errors = read_source_file(text, "t.yaml")
    assert source is None
    assert error in str(errors[0])


def test_a_source_topic_has_one_source_file_and_is_not_a_pipeline_topic():
    text = text_of(entry())
    assert [error.problem for error in check_sources({"a": text, "b": text}, [])[1]] == [
        "t is in a too; put all its events into one file"
    ]
    assert "the relay writes to" in check_sources({"a": text}, ["t"])[1][0].problem


def test_the_schema_accepts_the_shipped_files_and_refuses_a_misspelt_key():
    validator = jsonschema.Draft202012Validator(source_file_schema())
    files = [*(ROOT / "examples" / "sources").glob("*.yaml")]
    assert len(files) == 5
    for file in files:
        validator.validate(json.loads(json.dumps(yaml.safe_load(file.read_text()))))
    assert not validator.is_valid(yaml.safe_load(text_of(entry("x: {form: v}"))))
