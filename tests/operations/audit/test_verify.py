"""The audit accepts what the pipeline wrote and finds every kind of damage."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from contracts.errors import LakeError, SettingsError
from contracts.events import MODELS
from contracts.flags import load_contract
from operations.audit.audit import audit
from operations.audit.report import CHECKS, TOPIC_CHECKS, AuditCheck, AuditReport
from operations.audit.topics import AuditedTopics
from sinks.committing.archives import MAX_INLINE_ENTRIES
from sinks.committing.lineage import Lineage, open_lake
from sinks.committing.manifest import SCHEMA_VERSION, Manifest
from sinks.maintenance.rewriting import record_removal
from sinks.maintenance.takeover import take_over
from tests.support.lake.auditing import (
    audited,
    busy_lab,
    newest,
    reader_of,
    replace_manifest,
    rewrite,
    topics_of,
    wrong,
)
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, TOPICS, Lab, exposure, outcome

Rows = list[dict[str, Any]]


@pytest.fixture
def lab() -> Lab:
    return busy_lab()


def check_of(report: AuditReport, name: str) -> AuditCheck:
    return next(check for check in report.checks if check.name == name)


def first_file(lab: Lab, table: str) -> str:
    return next(file.name for file in newest(lab.storage).files if file.table == table)


def overwrite(storage: MemoryStorage, name: str, data: bytes) -> None:
    storage.delete(name)
    storage.create_once(name, data)


# What the pipeline wrote is right


@pytest.mark.slow
def test_a_lake_that_the_pipeline_wrote_passes_the_audit(lab: Lab) -> None:
    report = audited(lab)
    assert report.clean
    assert {check.status for check in report.checks} == {"ok"}


@pytest.mark.slow
def test_each_check_reports_how_much_it_compared(lab: Lab) -> None:
    counts = {check.name: check.counts for check in audited(lab).checks}
    assert counts["facts"] == {"compared": 3}
    assert counts["events"] == {"compared": 5}
    assert counts["unjoined"] == {"compared": 3}
    assert counts["open"] == {"compared": 2}
    assert counts["refused"] == {"compared": 3}
    assert counts["dead letters"] == {"compared": 5}
    assert counts["unit events"] == {"compared": 1}
    assert counts["account"] == {"compared": 14}
    assert counts["input"] == {"compared": 14}


@pytest.mark.slow
def test_windows_that_were_closed_in_parts_pass_the_audit(lab: Lab) -> None:
    lab.memory = 1  # bytes, so that each unit is a part
    writer = lab.writer()
    lab.checkpoint(writer, close=True, everything=True)
    lab.publish("exposures", exposure("u5", 200), exposure("u6", 200))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)
    assert any(name.endswith(".1.parquet") for name in lab.storage.list("tables/facts"))
    assert audited(lab).clean


@pytest.mark.slow
def test_an_empty_lake_passes_the_audit() -> None:
    lab = Lab()
    lab.storage.create_once("lake.json", b'{"lake_id": "lake", "schema_version": 1}')
    assert audited(lab).clean


def test_a_missing_lake_is_an_error() -> None:
    with pytest.raises(LakeError, match="no lake here"):
        audit(MemoryStorage(), None)


@pytest.mark.slow
def test_table_files_that_are_not_published_yet_are_read_where_they_are_staged(lab: Lab) -> None:
    writer = lab.writer()
    lab.publish("outcomes", outcome("u1", 5), outcome("u2", 200))
    lab.read_all(writer)

    class Died(Exception):
        pass

    def die(operation: str, _name: str) -> None:
        if operation == "copy":
            raise Died

    lab.storage.on_call = die
    with pytest.raises(Died):
        lab.checkpoint(writer, close=True)
    lab.storage.on_call = lambda _operation, _name: None
    assert newest(lab.storage).unpublished_files()
    assert audited(lab).clean


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("tables/facts/dt=2026-06-07/p00000-000000000099-ab.parquet", id="a later checkpoint"),
        pytest.param("segments/p00000/000000000001-dead-0.parquet", id="a dead writer"),
    ],
)
def test_files_of_other_writers_are_not_reported_as_faults(lab: Lab, name: str) -> None:
    lab.storage.create_once(name, b"")
    assert audited(lab).clean


@pytest.mark.slow
def test_a_dead_letter_may_be_sent_twice(lab: Lab) -> None:
    lab.sent.append(lab.sent[0])
    assert audited(lab).clean


@pytest.mark.slow
def test_a_record_refused_because_of_worker_settings_is_not_expected_as_an_event(lab: Lab) -> None:
    writer = lab.writer()
    lab.publish("outcomes", outcome("u1", 72) + b" " * 2**20)
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    assert "too_large" in lab.fates()["outcomes", 7]
    assert audited(lab).clean


@pytest.mark.slow
def test_deliberately_removed_rows_are_accepted_and_missing_rows_reported(lab: Lab) -> None:
    before = newest(lab.storage)
    rewrite(lab, "refused", lambda _: [])
    assert wrong(audited(lab))["account"] == {"without a fate": 1}
    trace = record_removal(newest(lab.storage), "forget", {"refused.not_json": 1}, {"exposures": [(2, 3)]})
    replace_manifest(lab.storage, trace)
    assert audited(lab).clean, [*audited(lab).lines()]
    assert trace.open_events == before.open_events
    rewrite(lab, "unit_events", lambda _: [])
    assert wrong(audited(lab))["account"] == {"without a fate": 1}


# Damaged, missing and foreign files


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("where", ["tables", "segments", "archives", "contracts", "manifests"])
def test_a_flipped_byte_is_found_in_any_file(lab: Lab, where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if where == "archives":
        monkeypatch.setitem(MAX_INLINE_ENTRIES, "files", 1)
        lab.checkpoint(lab.writer(), close=False)
    assert audited(lab).clean
    for name in lab.storage.list(where):
        data = bytearray(lab.storage.read(name))
        data[len(data) // 2] ^= 1
        overwrite(lab.storage, name, bytes(data))
    assert {"files", "contracts", "manifests"} & wrong(audited(lab)).keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("tables/facts/dt=2026-06-07/p00000-000000000001-ab.parquet", id="of an earlier checkpoint"),
        pytest.param("tables/facts/dt=2026-06-07/p00009-000000000001-ab.parquet", id="of a partition without manifest"),
        pytest.param("tables/facts/mine.csv", id="of somebody else"),
    ],
)
def test_a_foreign_file_in_a_table_is_found(lab: Lab, name: str) -> None:
    lab.storage.create_once(name, b"")
    assert wrong(audited(lab)) == {"foreign files": {"in a table": 1}}


# Defects of the pipeline: wrong rows in undamaged files, and wrong manifests


def changed(table: str, change: Callable[[Rows], Rows]) -> Callable[[Lab], None]:
    """Return a function that changes the rows of a table's first file."""
    return lambda lab: rewrite(lab, table, change)


def restated(change: Callable[[Manifest], dict[str, object]]) -> Callable[[Lab], None]:
    """Return a function that changes fields of the newest manifest."""

    def restate(lab: Lab) -> None:
        manifest = newest(lab.storage)
        replace_manifest(lab.storage, manifest.model_copy(update=change(manifest)))

    return restate


def all_decided(manifest: Manifest) -> dict[str, object]:
    """Say that everything was decided, although events are open."""
    late = {"decided_through": 2**60}
    return {"horizons": {flag: each.model_copy(update=late) for flag, each in manifest.horizons.items()}}


def first_undelivered(manifest: Manifest) -> dict[str, object]:
    """Say that the first outcome has no record."""
    outcomes = manifest.topics["outcome"].model_copy(update={"undelivered": ((0, 1),)})
    return {"topics": {**manifest.topics, "outcome": outcomes}}


DAMAGE: Final = {
    "a truncated file": (
        lambda lab: overwrite(lab.storage, first_file(lab, "events"), lab.storage.read(first_file(lab, "events"))[:-9]),
        "files: 1 changed, account: 5 without a fate, totals: 1 different, events: 5 missing",
    ),
    "a missing file": (
        lambda lab: lab.storage.delete(first_file(lab, "facts")),
        "files: 1 missing, totals: 1 different, facts: 3 missing",
    ),
    "a missing segment": (
        lambda lab: lab.storage.delete(newest(lab.storage).segments[0].name),
        "files: 1 missing, account: 2 without a fate, open: 2 missing",
    ),
    "a missing fact": (changed("facts", lambda rows: rows[1:]), "totals: 1 different, facts: 1 missing"),
    "a doubled fact": (changed("facts", lambda rows: [rows[0], *rows]), "totals: 1 different, facts: 1 doubled"),
    "an offset with two fates": (
        changed("events", lambda rows: [rows[0], *rows]),
        "account: 1 with two fates, totals: 1 different, events: 1 doubled",
    ),
    "an offset that was never read": (
        changed("unjoined", lambda rows: [{**rows[0], "offset": 77}, *rows[1:]]),
        (
            "account: 1 with a fate but never read, account: 1 without a fate, "
            "unjoined: 1 extra, unjoined: 1 missing, dead letters: 1 missing (no_exposure)"
        ),
    ),
    "a missing event of a unit alone": (
        changed("unit_events", lambda rows: rows[1:]),
        "account: 1 without a fate, totals: 1 different, unit events: 1 missing",
    ),
    "an event of another unit": (
        changed("unit_events", lambda rows: [{**row, "unit_id": "u2"} for row in rows]),
        "unit events: 1 different",
    ),
    "a wrong reason of a refusal": (
        changed("refused", lambda rows: [{**row, "reason": "misplaced"} for row in rows]),
        "totals: 2 different, refused: 1 misplaced instead of not_json, dead letters: 1 missing (misplaced)",
    ),
    "a reason that depended on the worker's clock": (  # it is not checked
        changed("refused", lambda rows: [{**row, "reason": "future_timestamp"} for row in rows]),
        "totals: 2 different, dead letters: 1 missing (future_timestamp)",
    ),
    "a segment that is named twice": (
        restated(lambda manifest: {"segments": manifest.segments * 2}),
        "account: 2 twice in segments",
    ),
    "open events that closes skipped": (restated(all_decided), "account: 2 without a fate"),
    "a changed total": (
        restated(lambda manifest: {"totals": {**manifest.totals, "joined": 6}}),
        "totals: 1 different",
    ),
    "a record that was skipped": (
        restated(first_undelivered),
        "account: 1 with two fates, totals: 1 different, input: 1 in the topic but passed over",
    ),
    "a close that the manifest does not name": (
        restated(lambda manifest: {"closes": manifest.closes[1:]}),
        "facts: 3 different, events: 1 missing, unjoined: 1 extra",
    ),
}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("name", DAMAGE)
def test_damage_is_reported_by_the_matching_check(lab: Lab, name: str) -> None:
    damage, faults = DAMAGE[name]
    damage(lab)
    found = [f"{check}: {count} {what}" for check, each in wrong(audited(lab)).items() for what, count in each.items()]
    assert ", ".join(found) == faults


@pytest.mark.slow
def test_a_changed_fact_is_found_with_its_difference(lab: Lab) -> None:
    def change(rows: Rows) -> Rows:
        return [{**row, "exposures": row["exposures"] + (row["unit_id"] == "u1")} for row in rows]

    rewrite(lab, "facts", change)
    report = audited(lab)
    assert wrong(report) == {"facts": {"different": 1}}
    (example,) = check_of(report, "facts").examples
    assert "unit 'u1', control" in example
    assert "exposures is 2, should be 1" in example


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "column", "value"),
    [
        pytest.param("facts", "metrics", [("resolved", 0.5)], id="a metric"),
        pytest.param("facts", "flags", ["crossover"], id="a flag"),
        pytest.param("facts", "attributes", [("plan", "pro")], id="an attribute"),
        pytest.param("facts", "failures", 9, id="failures"),
        pytest.param("facts", "checkpoint", 9, id="the checkpoint"),
        pytest.param("events", "mismatched", True, id="a mismatch"),
        pytest.param("events", "values", [("cost", 1.0)], id="a value of an event"),
        pytest.param("unjoined", "reason", "duplicate", id="a reason"),
        pytest.param("unjoined", "value", "{}", id="an original text"),
    ],
)
def test_any_changed_column_is_found(lab: Lab, table: str, column: str, value: object) -> None:
    rewrite(lab, table, lambda rows: [{**rows[0], column: value}, *rows[1:]])
    assert wrong(audited(lab))[table] == {"different": 1}


@pytest.mark.slow
def test_a_lost_event_is_found_without_kafka_too(lab: Lab) -> None:
    rewrite(lab, "events", lambda rows: rows[1:])
    assert wrong(audited(lab))["events"] == {"missing": 1}
    assert wrong(audit(lab.storage, None))["account"] == {"without a fate": 1}


@pytest.mark.slow
@pytest.mark.parametrize(("key", "is_clean"), [("provider", True), ("model", False)])
def test_only_a_list_of_calls_with_an_unknown_key_may_be_missing(key, is_clean):
    """Workers up to 0.17.0 have ignored such a list."""
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    writer = lab.writer()
    calls = {"evidence.calls": [{"inputTokens": 1, key: "acme"}]}
    lab.publish("exposures", exposure("u1", 0))
    lab.publish("outcomes", outcome("u1", 2, **calls), outcome("nobody", 2, **calls))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)
    assert audited(lab).clean

    for table in ("events", "unjoined"):
        rewrite(lab, table, lambda rows: [row | {"listed_calls": None} for row in rows])
    assert wrong(audited(lab)) == ({} if is_clean else {"events": {"different": 1}, "unjoined": {"different": 1}})


@pytest.mark.slow
def test_a_lake_written_by_a_stricter_decoder_passes_the_audit(monkeypatch: pytest.MonkeyPatch) -> None:
    """That decoder refused some records that are accepted today. A missing valid record must still be reported."""
    odd = [outcome("u1", 2, cost=None), outcome("u1", 2, status="done"), b"\xef\xbb\xbf" + outcome("u1", 2)]
    with monkeypatch.context() as patch:
        patch.setattr("pipeline.validate.spellings.SpellingReader.read", lambda *_: None)
        patch.setattr("pipeline.validate.envelopes.BOM_UTF8", b"none")
        strict = MODELS["outcome"].model_validate_json
        patch.setattr("pipeline.validate.validator.read_event", lambda _kind, text, **_: (strict(text), ()))
        lab = Lab()
        open_lake(lab.storage, lambda: "lake")
        writer = lab.writer()
        lab.publish("outcomes", outcome("u1", 3), *odd, b"{", outcome("u1", 3))
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)
    totals = newest(lab.storage).totals
    assert (totals["refused.schema_violation"], totals["refused.not_json"]) == (2, 2)
    assert audited(lab).clean
    lab.logs["outcomes"][4] = outcome("u1", 2)
    assert wrong(audited(lab))["refused"] == {"not_json instead of accepted": 1}


@pytest.mark.slow
def test_a_wrong_total_is_reported_with_both_numbers(lab: Lab) -> None:
    restated(lambda manifest: {"totals": {**manifest.totals, "joined": 6}})(lab)
    assert "joined is 6, the tables have 5" in "\n".join(audited(lab).lines())


# Dead letters


@pytest.mark.slow
def test_a_missing_dead_letter_is_found(lab: Lab) -> None:
    lab.sent.pop()
    assert wrong(audited(lab)) == {"dead letters": {"missing (late)": 1}}


@pytest.mark.slow
def test_a_dead_letter_with_other_content_is_found(lab: Lab) -> None:
    letter = lab.sent.pop()
    lab.sent.append(type(letter)(letter.topic, letter.partition, b"other", letter.value, letter.headers, 0))
    assert wrong(audited(lab)) == {"dead letters": {"with other content than the record": 1}}


@pytest.mark.slow
def test_expired_dead_letters_are_not_reported_as_missing(lab: Lab) -> None:
    reader = reader_of(lab)
    reader.logs["guardrails.dlq"], reader.first["guardrails.dlq", 0] = {0: []}, 2
    report = audit(lab.storage, AuditedTopics(reader))
    assert report.clean
    assert [*check_of(report, "dead letters").incomplete_reasons] == [
        "guardrails.dlq [0] begins at offset 2: earlier dead letters were deleted"
    ]


# What cannot be checked


@pytest.mark.slow
def test_without_kafka_only_the_checks_of_topics_are_left_out(lab: Lab) -> None:
    report = audit(lab.storage, None)
    assert report.clean
    assert [check.name for check in report.checks if check.status == "not done"] == [*TOPIC_CHECKS]


@pytest.mark.slow
def test_units_with_records_that_retention_deleted_are_left_out(lab: Lab) -> None:
    reader = reader_of(lab)
    reader.logs["outcomes"][0][:2], reader.first["outcomes", 0] = [], 2
    report = audit(lab.storage, AuditedTopics(reader))
    assert report.clean
    facts = check_of(report, "facts")
    assert "outcomes [0] was read from offset 2 on, not from 0" in "".join(facts.incomplete_reasons)
    assert facts.counts == {"units left out": 2, "compared": 1}
    assert "nothing wrong; not fully checked: input, refused, facts" in [*report.lines()][-1]


@pytest.mark.slow
def test_units_without_an_earlier_record_are_compared(lab: Lab) -> None:
    """All facts are wrong, but only u3 has no record before the offset, so only its fact is compared."""
    rewrite(lab, "facts", lambda rows: [{**row, "exposures": 7} for row in rows])
    report = audit(lab.storage, topics_of(lab, outcomes=2))
    assert wrong(report) == {"facts": {"different": 1}}
    assert "unit 'u3'" in check_of(report, "facts").examples[0]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("start", [0, 1, 3, 99])
def test_an_undamaged_lake_passes_the_audit_from_any_start_offset(lab: Lab, start: int) -> None:
    calls: list[tuple[str, float | None]] = []
    topics = topics_of(lab, **dict.fromkeys(TOPICS, start))
    report = audit(lab.storage, topics, progress=lambda step, share: calls.append((step, share)))
    assert report.clean
    shares = [share or 0 for step, share in calls if step == "Partition 1 of 1: reading topics"]
    assert shares == sorted(shares)
    assert shares[-1] == 1
    assert [check.name for check in report.checks if check.incomplete_reasons] == (
        ["input", "refused", "facts", "events", "unjoined", "open", "unit events", "copies"] if start else []
    )


@pytest.mark.slow
@pytest.mark.parametrize("gone", ["exposures", "exposures.dlq"])
def test_a_deleted_topic_is_reported(lab: Lab, gone: str) -> None:
    reader = reader_of(lab)
    del reader.logs[gone]
    report = audit(lab.storage, AuditedTopics(reader))
    assert report.clean
    assert f"not done: topic {gone} does not exist" in [*report.lines()]


@pytest.mark.slow
def test_one_partition_is_audited_alone(lab: Lab) -> None:
    assert audit(lab.storage, topics_of(lab), partitions=[0]).clean


@pytest.mark.slow
def test_an_unknown_partition_is_a_usage_error(lab: Lab) -> None:
    with pytest.raises(SettingsError, match=r"the lake has no partition 7; it has: 0$"):
        audit(lab.storage, topics_of(lab), partitions=[0, 7])


# Workers that write during the audit


@pytest.mark.slow
def test_a_checkpoint_during_the_audit_raises_no_false_alarm(lab: Lab) -> None:
    """The worker commits and deletes a segment just before the audit reads it."""
    segment = newest(lab.storage).segments[0].name
    moved: list[str] = []

    def commit_meanwhile(operation: str, name: str) -> None:
        if operation == "read" and name == segment and not moved:
            moved.append(name)
            writer = lab.writer()
            lab.publish("exposures", exposure("u9", 300))
            lab.read_all(writer)
            lab.checkpoint(writer, close=True)
            lab.storage.delete(segment)

    reader = reader_of(lab)
    reader.logs["exposures"][0].append(reader.logs["exposures"][0][0]._replace(offset=5, value=exposure("u9", 300)))
    lab.storage.on_call = commit_meanwhile
    report = audit(lab.storage, AuditedTopics(reader))
    assert moved == [segment]
    assert report.clean, [*report.lines()]


@pytest.mark.slow
def test_a_partition_whose_files_are_replaced_again_and_again_is_reported(lab: Lab) -> None:
    def commit_meanwhile(operation: str, name: str) -> None:
        if operation == "read" and name.startswith("segments"):
            manifest = newest(lab.storage)
            following = manifest.model_copy(update={"seq": manifest.seq + 1})
            lab.storage.create_once(Lineage(lab.storage, 0).name(following.seq), following.to_bytes())
            raise FileNotFoundError(name)

    lab.storage.on_call = commit_meanwhile
    report = audited(lab)
    assert report.clean
    assert "workers replaced files of partition 0 5 times" in "".join(check_of(report, "facts").incomplete_reasons)


# The report


@pytest.mark.slow
def test_the_report_has_one_line_per_check_and_a_verdict(lab: Lab) -> None:
    lines = [*audited(lab).lines()]
    assert len(lines) == len(CHECKS) + 1
    assert lines[-1] == "verdict: the lake matches its input"


@pytest.mark.slow
def test_the_report_names_the_fix(lab: Lab) -> None:
    lab.storage.delete(first_file(lab, "facts"))
    lines = [line.strip() for line in audited(lab).lines()]
    (line,) = [number for number, line in enumerate(lines) if line.startswith("files")]
    assert lines[line].split() == ["files", "WRONG", "1", "missing,", "9", "files"]
    assert lines[line + 1].startswith("missing: tables/facts/")
    assert lines[line + 2].startswith("to fix it: restore it from a backup of the lake")


@pytest.mark.slow
def test_the_json_report_has_the_results_of_all_checks(lab: Lab) -> None:
    lab.sent.pop()
    report = json.loads(json.dumps(audited(lab).as_json()))
    assert report["clean"] is False
    assert report["partitions"] == [0]
    (letters,) = [check for check in report["checks"] if check["check"] == "dead letters"]
    assert letters["status"] == "wrong"
    assert letters["wrong"] == {"missing (late)": 1}
    assert letters["examples"] == ["missing (late): outcomes [0] offset 5"]


@pytest.mark.slow
def test_temporary_files_are_deleted(lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("operations.audit.scratch.process_directory", lambda: tmp_path)
    assert audit(lab.storage, topics_of(lab)).clean
    assert list(tmp_path.iterdir()) == []


def test_a_count_of_one_is_singular_in_text_only():
    check = AuditCheck("files")
    check.counts.update({"manifests": 1, "units left out": 1, "table files": 2})
    assert next(check.lines()).endswith("1 manifest, 1 unit left out, 2 table files")
    assert check.as_json()["counts"]["manifests"] == 1


def lab_with_steps(cost_field: str = "estimatedCost", **ids: str) -> Lab:
    """Return a lake with one request of two steps, which cost 1 and 3, and a metric on the mean cost of requests."""
    metric = "{event: ai_model_call, field: estimatedCost, kind: mean, aggregate: mean, window: 1h, goal: decrease}"
    lab = Lab(
        contracts=(load_contract(FLAG.replace("  metrics:\n", f"  metrics:\n    price: {metric}\n"), "route.yaml"),)
    )
    open_lake(lab.storage, lambda: "lake")
    writer = lab.writer()
    for step, cost in (("a", 1), ("b", 3)):
        lab.publish("exposures", exposure("u1", 1, eventId=step, **ids))
        call = outcome("u1", 1, eventId=f"{step}.call", **{cost_field: cost})
        lab.publish("outcomes", call.replace(b'"done"', b'"ai_model_call"'))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)
    return lab


@pytest.mark.slow
@pytest.mark.parametrize(("price", "is_right"), [(4, True), (2, False)])
def test_the_steps_of_a_request_are_summed(price, is_right) -> None:
    lab = lab_with_steps(userRequestId="r1")
    rewrite(lab, "facts", lambda rows: [row | {"metrics": [("price", price)]} for row in rows])
    assert wrong(audited(lab)) == ({} if is_right else {"facts": {"different": 1}})


@pytest.mark.nightly
@pytest.mark.slow
def test_after_an_upgrade_only_the_facts_of_todays_rules_are_computed_again() -> None:
    def visit(hour, *units):
        lab.publish("exposures", *(exposure(unit, hour) for unit in units))
        lab.publish("outcomes", *(outcome(unit, hour) for unit in (*units, "stranger")))
        lab.checkpoint(lab.reader(), close=True)

    def mark(rows):
        return [row | {"flags": ["route_drift"], "clean": False} for row in rows]

    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    visit(1, "regular", "gone")
    visit(100, "open at the upgrade")
    rewrite(lab, "facts", mark)
    assert wrong(audited(lab)) == {"facts": {"different": 2}}

    replace_manifest(lab.storage, newest(lab.storage).model_copy(update={"schema_version": SCHEMA_VERSION - 1}))
    assert (wrong(report := audited(lab)), report.older_facts) == ({}, 2)

    take_over(lab.storage, 0, version="new", clock=lambda: 0, new_id=lambda: "ab")
    visit(200, "regular", "new")
    visit(300, "last")
    report = audited(lab)
    assert (wrong(report), report.older_facts, check_of(report, "facts").counts["compared"]) == ({}, 3, 2)
    assert "not computed again: 3 facts of units with records from before the last upgrade" in report.lines()

    lab.storage.delete(next(file.name for file in newest(lab.storage).files if file.table == "events"))
    assert {"files", "account"} <= wrong(audited(lab)).keys()
