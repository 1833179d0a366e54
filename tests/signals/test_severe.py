"""A severe issue is raised before the record that reports it is committed, and makes a checkpoint due at once."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from cli.signals import terminal
from readout.show.web.signals import incident_page
from signals.explanation import explain_signal
from signals.incident_status import IncidentStatus
from signals.incidents import incidents_of
from signals.rules.kinds import detectors_of
from signals.rules.severe_issue import severe_issues
from signals.signal import Signal
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import FLAG, NOON, Lab, contract, exposure, outcome
from tests.support.terminal import printed
from unit_metrics.views import connect

RULES = "  rollbackWhen:\n    unsafe: {guardrails: [unsafe_answer], confirmed: true}\n"
CONTRACT = contract(FLAG + RULES)


def report(unit: str, variation: str = "control", **more: object) -> bytes:
    body = json.loads(outcome(unit, 12, variation))
    del body["resolved"]
    found = {"guardrail": "unsafe_answer", "value": True, "severity": "severe", "confirmed": True}
    return json.dumps(body | found | more).encode()


def signals(*reports: bytes) -> list[Signal]:
    lab = Lab(contracts=(CONTRACT,))
    lab.publish("guardrails", *reports)
    writer = lab.writer()
    lab.read_all(writer)
    return [*severe_issues([CONTRACT], writer.partition.freeze(0).events, 0)]


def test_a_severe_issue_signal_cites_the_first_confirmed_report_of_its_variation() -> None:
    reports = [
        report("a", confirmed=False),
        report("b", value=False),
        report("c"),
        report("d"),
        report("e", "candidate"),
    ]
    found = signals(*reports)
    assert [(signal.variation, signal.evidence.offsets[0].first) for signal in found] == [
        ("control", 2),
        ("candidate", 4),
    ]
    assert found[0].summary == "control had a confirmed unsafe_answer"
    kept = Signal.model_validate_json(found[0].to_bytes()).evidence
    assert kept.since <= NOON < kept.until


def test_unlisted_guardrails_info_events_and_low_scores_raise_no_signal() -> None:
    reports = [report("a", guardrail="slow_answer"), report("b", severity="info"), report("c", value=0.02)]
    assert [signals(report) for report in reports] == [[], [], []]


@pytest.mark.slow
def test_the_query_finds_an_issue_that_is_reported_after_the_metric_window(tmp_path: Path) -> None:
    lab, storage = Lab(contracts=(CONTRACT,)), LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    lab.publish("exposures", exposure("a", 12), exposure("b", 90))
    lab.publish("outcomes", outcome("b", 90))
    lab.publish("guardrails", report("a", timestamp="2026-06-09T14:00:00Z"))
    before, writer = lab.writer(), lab.writer(storage)
    for each in (before, writer):
        for topic in lab.logs:
            lab.read(each, topic, most=9, at_end=True)
    [signal] = severe_issues([CONTRACT], before.partition.freeze(0).events, 0)
    lab.checkpoint(writer, close=True)
    with closing(connect(tmp_path)) as connection:
        rows = connection.sql(detectors_of(CONTRACT)[0].query(signal)).fetchall()
    assert [row[2] for row in rows] == ["a"]


@pytest.mark.slow
def test_a_signal_is_explained_with_all_its_incidents_and_their_traces(tmp_path: Path) -> None:
    lab, storage = Lab(contracts=(CONTRACT,)), LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    units = [f"u{number:02}" for number in range(17)]
    lab.publish("exposures", *(exposure(unit, 12, traceId=f"{unit[1:]:a>32}") for unit in units[1:]))
    later = report("u01", timestamp="2026-06-07T12:20:00Z")
    reports = [report(unit, traceId="of the check") for unit in units]  # only exposures are linked
    lab.publish("guardrails", *reports, later, later, report("other", "candidate"))
    writer = lab.writer(storage)
    lab.read_all(writer)
    unsaved = lab.checkpoint(writer, close=False)
    signal = next(severe_issues([CONTRACT], unsaved.events, 0))

    about = explain_signal(tmp_path, signal)
    assert [each["unit_id"] for each in about["incidents"]["first"]] == [*units, "u01"]
    assert about["traces"][0] == {"unit_id": "u01", "trace_id": f"{'01':a>32}"}
    status = IncidentStatus(incidents_of([signal])[0])
    page = incident_page(status, signal, NOON, about)
    for shown in (page, "\n".join(printed(terminal.render_explanation(about, status, NOON)))):
        assert "18 severe issues in 17 units" in shown
        assert f"{'16':a>32}" in shown
