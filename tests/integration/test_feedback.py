"""Outcomes and guardrails name their request in the lake and its exports, and that changes no result."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from contracts.durations import SECOND
from contracts.flags import ContractBook
from contracts.times import format_time
from contracts.wire.columns import EVENT
from operations.forget.request import ErasureRequest
from operations.source_files.fields import read_source_file
from operations.source_files.mapping import SourceMapping, mark_unreadable
from sinks.committing.lineage import open_lake
from sinks.formats.tables import TABLES, UNIT_EVENTS
from sinks.storage import LocalStorage
from sinks.views import connect
from tests.support.doctor_traffic import BEGIN, Sent, examined, topics_of
from tests.support.kafka.memory_cluster import World
from tests.support.lake.auditing import audited, rewrite, wrong
from tests.support.lake.compacting import compact_lake
from tests.support.pipeline.decoding import decode
from tests.support.pipeline.lab import HOUR, NOON, Lab, arrived, contract, exposure, outcome, unit_event
from unit_metrics.kernel.call_events import CallEvents

FIRST = {"userRequestId": "r1", "traceId": "t1"}
CHECK = {"guardrail": "pii", "value": True, "severity": "warning"}
ASSIGNED = {"flagKey": "route", "variation": "control"}
IDS = "SELECT event, user_request_id, trace_id FROM events_once WHERE kind <> 'exposure' ORDER BY ALL"


def write(lab: Lab, lake: Path | None = None, *, close: bool = True) -> None:
    storage = LocalStorage(lake) if lake else lab.storage
    open_lake(storage, lambda: "lake")
    writer = lab.writer(storage)
    lab.read_all(writer)
    lab.checkpoint(writer, close=close)


def lab_with_feedback() -> Lab:
    """Return feedback with each fate. Two days later, other events close the windows."""
    lab = Lab()
    lab.publish("exposures", exposure("ada", 1, **FIRST), exposure("bob", 50))
    for topic, fields in {"outcomes": FIRST, "guardrails": FIRST | CHECK}.items():
        lab.publish(
            topic,
            unit_event("ada", 2, "joined", **fields, **ASSIGNED),
            unit_event("ada", 2, "by_unit", **fields),
            unit_event("nobody", 2, "unjoined", **fields, **ASSIGNED),
            unit_event("bob", 50, "open", **fields, **ASSIGNED),
        )
    return lab


@pytest.mark.slow
def test_events_of_each_fate_name_their_request(tmp_path: Path) -> None:
    write(lab_with_feedback(), tmp_path)
    fates = sorted(["by_unit", "joined", "open", "unjoined"] * 2)
    with connect(tmp_path) as lake:
        assert lake.sql(IDS).fetchall() == [(fate, "r1", "t1") for fate in fates]
        assert lake.sql("FROM events_once WHERE kind <> 'exposure' AND event <> fate").fetchall() == []


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("table", "check"), [("events", "events"), ("unit_events", "unit events")])
@pytest.mark.parametrize("change", [{"user_request_id": "other"}, {"trace_id": "other"}])
def test_the_audit_compares_stored_ids(table: str, check: str, change: dict[str, Any]) -> None:
    lab = lab_with_feedback()
    write(lab)
    rewrite(lab, table, lambda rows: [row if row["kind"] == "exposure" else row | change for row in rows])
    assert wrong(audited(lab)) == {check: {"different": 2}}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("keep_facts", [False, True])
def test_forgetting_erases_the_ids(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, keep_facts: bool) -> None:
    monkeypatch.setattr(LocalStorage, "listing_s", 0)
    world = World(tmp_path, 1)
    world.publish(exposure("cust_42", 1, **FIRST), outcome("cust_42", 2, **FIRST), unit_event("cust_42", 2, **FIRST))
    world.publish(unit_event("bob", 2, userRequestId="cust_42/1"), unit_event("eve", 2, traceId="cust_42/2"))
    world.work("everything")

    ErasureRequest(world.lake, ["cust_42"], clock=world.clock, new_id=world.new_id, keep_facts=keep_facts).run(str)

    rows = world.query("SELECT user_request_id, trace_id FROM events_once")
    ids = [text for row in rows for text in row if text]
    assert all(text.startswith("forgotten-") for text in ids)
    assert len(set(ids)) == (4 if keep_facts else 2)  # kept events still share their IDs
    world.assert_sound()


@pytest.mark.slow
def test_files_without_the_columns_are_read_and_compacted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lab = Lab()
    storage = LocalStorage(tmp_path)
    lab.publish("outcomes", unit_event("ada", 1, "old", **FIRST))
    with monkeypatch.context() as format_9:
        schema = pa.schema(field for field in UNIT_EVENTS if field.name not in {"trace_id", "user_request_id"})
        format_9.setitem(TABLES, "unit_events", schema)
        format_9.setattr("pipeline.write.staging.UNIT_EVENTS", schema)
        write(lab, tmp_path)
    lab.publish("outcomes", unit_event("ada", 1, "old", **FIRST), unit_event("ada", 2, "new", **FIRST))
    write(lab, tmp_path)

    for _ in ("before", "after"):
        with connect(tmp_path) as lake:
            assert lake.sql(IDS).fetchall() == [("new", "r1", "t1"), ("old", None, None)]
        compact_lake(storage)
    assert {tuple(pq.read_schema(file).names) for file in tmp_path.glob("tables/unit_events/*/*")} == {
        tuple(UNIT_EVENTS.names)
    }


def test_feedback_does_not_continue_its_request() -> None:
    """Otherwise each late rating would make the rules group all attempts since its request."""
    book = ContractBook([contract()])
    sent = {"exposure": exposure("ada", 1, **FIRST), "outcome": outcome("ada", 5, **FIRST)}
    batches = [decode(kind, arrived(0, value), book=book, now=NOON).events for kind, value in sent.items()]
    calls = CallEvents.of(contract(), pa.Table.from_batches(batches, EVENT))
    since = int(calls.time.max())
    assert calls._first_step_time(since) == since  # noqa: SLF001 - how far back a look reaches


@pytest.mark.parametrize(
    "copies",
    [
        pytest.param([{"userRequestId": "r1"}], id="named"),
        pytest.param([{}, {"userRequestId": "r1", "traceId": "t1"}], id="a copy gains the IDs"),
        pytest.param([{"userRequestId": ["r1"]}], id="malformed"),
        pytest.param([{"userRequestID2": "r1"}], id="a similar custom field"),
    ],
)
def test_the_doctor_finds_nothing_in_the_ids_of_feedback(copies: Sequence[dict[str, Any]]) -> None:
    def findings(outcomes: Sequence[dict[str, Any]]) -> list[str]:
        sent = []
        for user in range(40):
            time = BEGIN + 60 * user * SECOND
            fields = {"unitId": f"u{user}", "eventId": f"e{user}", "timestamp": format_time(time)}
            bodies = [("exposure", json.loads(exposure("", 0)) | {"userRequestId": "r1"})]
            bodies += [("outcome", json.loads(outcome("", 0, **ids))) for ids in outcomes]
            sent += [Sent(kind, f"u{user}", body | fields, time, f"u{user}".encode()) for kind, body in bodies]
        return [finding.id for finding in examined(topics_of(sent, 1), [contract()], now=BEGIN + HOUR).findings]

    assert findings(copies) == findings([{}] * len(copies))


@pytest.mark.parametrize(
    "entry",
    ["kind: outcome, set: {event: e}", "kind: guardrail, set: {event: e, guardrail: pii, value: 1, severity: info}"],
)
def test_a_source_file_maps_the_ids(entry: str) -> None:
    text = f"topic: t\nevents: [{{{entry}, fields: {{unitId: user, userRequestId: request, traceId: trace}}}}]"
    source, errors = read_source_file(text, "t.yaml")
    assert errors == []

    [event] = SourceMapping(source.events).apply({"user": "ada", "request": "r1", "trace": "t1"}, "t/0/7", NOON).events
    mark_unreadable(event)

    assert event.fields.items() >= FIRST.items()
    assert not any(name.startswith("evidence.") for name in event.fields)
