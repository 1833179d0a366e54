"""`evidence export results` writes a readout's units, metrics and calls as plain Parquet."""

import io
import json
import signal
from datetime import UTC, datetime, timedelta

import pyarrow.parquet as pq
import pytest

from contracts.errors import SettingsError
from contracts.flags import load_contract
from evidence_client import Assignment, Evidence, MemoryPublisher
from evidence_pipeline import open_lake
from examples.rollback_loop.model_server import chat
from operations.forget.external_data import copies_outside
from operations.results.export import ExportDestination, FlagExport
from pipeline.runtime.settings import Settings
from signals.store import SignalStore
from sinks.committing.lineage import open_lake as begin_lake
from sinks.storage import LocalStorage, open_storage
from tests.support.commands import run, running
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import BEGIN, joined
from tests.support.readout.releases import Play
from tests.support.signals.example import SIGNAL
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

FLAG = """\
flag: {key: route, type: string, variations: {control: a, candidate: b}}
experiment:
  key: route_test
  metrics:
    cost: {event: done, field: cost, kind: mean, aggregate: sum, window: 1h, goal: decrease}
  primaryMetric: cost
"""


def event(minute, name, **fields):
    time = (BEGIN + timedelta(minutes=minute)).isoformat()
    body = {"event": name, "flagKey": "route", "unitId": "u1", "variation": "candidate", "timestamp": time, **fields}
    return json.dumps({key: value for key, value in body.items() if value is not None}).encode()


def call(minute, model, **fields):
    route = {"modelRoute": model, "promptVersion": "none", "retrievalProfile": "none", "fallbackUsed": model != "b"}
    return event(minute, "shown", assignmentUnit="conversation", **route, **fields)


def lab_with(exposures, outcomes, flag=FLAG):
    lab = Lab(contracts=(load_contract(flag, "route.yaml"),))
    lab.publish("exposures", *exposures)
    lab.publish("outcomes", *outcomes)
    return lab


def export(lake, to, flag="route"):
    return FlagExport(str(lake), flag, ExportDestination(str(to), str(lake))).run(datetime.now(UTC))


def calls_in(lake, *columns):
    exported = export(lake, lake.parent / "results")
    return [
        tuple(row.values())
        for row in pq.read_table(f"{exported.directory}/calls.parquet", columns=[*columns]).to_pylist()
    ]


@pytest.mark.slow
@pytest.mark.parametrize("is_closed", [True, False])
def test_each_call_has_the_model_that_ran_and_its_own_outcomes(tmp_path, is_closed):
    exposures = [call(0, "b"), call(2, "a"), call(2, "a"), call(4, "b", failed=True), call(6, "b")]
    outcomes = [
        event(-0.1, "done", cost=1),  # its service's clock is behind
        *[event(3, "done", cost=10, eventId="sent twice")] * 2,
        event(7, "done", cost=2),
        *[event(8, "done", cost=3, flagKey=None, variation=None)] * 2,
        event(9, "done", cost=100, variation="control"),
        event(70, "done", cost=100),
    ]
    lake = joined(tmp_path / "lake", lab_with(exposures, outcomes), everything=is_closed)
    assert calls_in(lake, "experiment_key", "model_route", "failed", "outcomes", "cost") == [
        ("route_test", "b", False, 1, 1),
        ("route_test", "a", False, 1, 10),
        ("route_test", "b", True, 0, None),
        ("route_test", "b", False, 2, 5),
    ]


@pytest.mark.slow
def test_the_export_includes_late_records(tmp_path):
    lab = lab_with([call(0, "b")], [])
    storage = LocalStorage(tmp_path / "lake")
    begin_lake(storage, lambda: "lake")
    writer = lab.writer(storage)
    for exposures, outcomes in (([], []), ([call(5, "a")], [event(1, "done", cost=1), event(6, "done", cost=2)])):
        lab.publish("exposures", *exposures)
        lab.publish("outcomes", *outcomes)
        for topic in lab.logs:
            lab.read(writer, topic, most=10, at_end=True)
        lab.checkpoint(writer, close=True, everything=True)
    assert open_lake(storage.root).sql("SELECT DISTINCT reason FROM unjoined").to_pylist() == [{"reason": "late"}]
    assert calls_in(storage.root, "model_route", "cost") == [("b", 1), ("a", 2)]


def test_concurrent_calls_of_the_client_keep_their_own_costs(tmp_path):
    published = MemoryPublisher()
    times = (BEGIN.timestamp() + second for second in range(100))
    evidence = Evidence(published, clock=lambda: next(times))
    assignment = Assignment("route", "u1", "candidate", "conversation")
    with evidence.run(assignment) as slow, evidence.run(assignment) as fast:
        fast.answered(chat("a")[0], cost=1)
        slow.answered(chat("b")[0], cost=2)
    sent = ([json.dumps(body).encode() for body in bodies] for bodies in (published.exposures, published.outcomes))
    lake = joined(tmp_path / "lake", lab_with(*sent))
    assert calls_in(lake, "model_route", "estimatedCost") == [("b", 2), ("a", 1)]


@pytest.mark.slow
def test_exported_values_with_colliding_names_are_all_kept(tmp_path):
    outcomes = [event(1, "done", cost=1, failed=2, **{'a"b': 3}), event(1, "summary", cost=4, request_cost=5)]
    lake = joined(tmp_path / "lake", lab_with([call(0, "b")], outcomes))
    columns = "failed", "cost", "metric_failed", 'a"b', "summary.cost", "request_cost", "evidence_request_cost"
    assert calls_in(lake, *columns) == [(False, 1, 2, 3, 4, 5, None)]


@pytest.mark.slow
@pytest.mark.parametrize(("key", "folder"), [("../up", "%2E.%2Fup"), ("New Route", "New%20Route")])
def test_any_flag_key_is_escaped_as_a_single_folder_name(tmp_path, key, folder):
    flag = f"flag: {{key: '{key}', type: string, variations: {{control: a, candidate: b}}}}"  # without an experiment
    lake = joined(tmp_path / "lake", lab_with([call(0, "b", flagKey=key)], [], flag))
    assert export(lake, tmp_path / "results", key).rows == {"units": 0, "calls": 1, "segments": 0, "metrics": 0}
    assert [path.name for path in (tmp_path / "results").iterdir()] == [folder]


@pytest.mark.slow
def test_files_in_a_directory_or_bucket_match_the_tables_of_the_api(lake, bucket_lake):
    for _ in range(2):
        export(lake, bucket_lake, "answers")
    storage = open_storage(bucket_lake)
    units, metrics = (
        pq.read_table(io.BytesIO(storage.read(f"answers/{name}.parquet"))) for name in ("units", "metrics")
    )
    opened = open_lake(lake)
    assert units.sort_by("unit_id").to_pylist() == opened.units("answers").sort_by("unit_id").to_pylist()
    times = ["as_of", "ready_at"]  # they follow the clock
    assert metrics.drop_columns(times) == opened.readout("answers").metrics.drop_columns(times)


@pytest.mark.slow
def test_the_export_has_each_deciding_metric_by_segment_and_each_units_attributes(tmp_path):
    play = Play(tmp_path / "lake", attributes=["plan"])
    for day, unit, variation in play.units(0, 2, 800):
        plan = str(play.rng.choice(["free", "team"]))
        cost = 2 if (plan, variation) == ("team", "candidate") else 1
        play.call(day, unit, variation, cost=cost, ran={"attributes": {"plan": plan}})
    play.work()
    folder = export(play.root, tmp_path / "results").directory

    segments = pq.read_table(f"{folder}/segments.parquet")
    rows = {(row["name"], row["attribute"], row["value"]): row for row in segments.to_pylist()}
    assert rows.keys() == {(name, "plan", plan) for name in ("solved", "cost") for plan in ("free", "team")}
    assert [key for key, row in rows.items() if row["verdict"] == "worse"] == [("cost", "plan", "team")]
    assert segments.drop_columns("as_of") == open_lake(play.root).readout("route").segments.drop_columns("as_of")

    units = pq.read_table(f"{folder}/units.parquet").to_pandas().query("plan == 'team' and variation == 'candidate'")
    assert units["cost"].mean() == pytest.approx(rows["cost", "plan", "team"]["treatment_value"], rel=1e-3)


def test_exporting_into_the_lake_is_refused(lake):
    with pytest.raises(SettingsError, match="inside the lake"):
        ExportDestination(f"{lake}/../lake/results", str(lake))


def test_a_destination_that_is_a_file_is_refused(lake, tmp_path):
    (tmp_path / "units.parquet").touch()
    with pytest.raises(SettingsError, match="is a file; name a directory"):
        ExportDestination(str(tmp_path / "units.parquet"), str(lake))


@pytest.mark.slow
def test_the_export_repeats_until_it_is_stopped_and_forget_lists_it(lake, tmp_path):
    to, log = tmp_path / "my results", tmp_path / "log"
    arguments = ("export", "results", "--to", str(to), "--every", "100ms", "--json")
    with running({"EVIDENCE_LAKE": str(lake)}, *arguments, log=log) as process:
        until(lambda: log.read_text().count("\n") >= 2)
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
    line = json.loads(log.read_text().splitlines()[1])
    assert (line["flag_key"], line["directory"], line["rows"]["metrics"]) == ("answers", f"{to}/answers", 1)
    files = {f"{table}.parquet" for table in ("units", "segments", "metrics", "calls")}
    assert {path.name for path in (to / "answers").iterdir()} == files

    copies = {copy.place: copy.what_to_do for copy in copies_outside(Settings(lake=str(lake)), (), {})}
    assert copies[f"the results in {to}"] == f"run: evidence export results --to '{to}'"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "code", "said"),
    [(["--every", "soon"], 2, "--every: 'soon' is not a duration"), (["--flag", "answer"], 1, "it has: answers")],
)
def test_a_wrong_option_writes_nothing(lake, tmp_path, options, code, said):
    done = run({"EVIDENCE_LAKE": str(lake)}, "export", "results", "--to", str(tmp_path / "results"), *options)
    assert (done.returncode, said in done.stderr, [*tmp_path.iterdir()]) == (code, True, [])


@pytest.mark.slow
def test_an_unreadable_flag_keeps_its_old_files_while_other_flags_are_exported(tmp_path):
    lab = lab_with([call(0, "b"), call(0, "b", flagKey="other")], [event(1, "done", cost=1)])
    lab.contracts += (load_contract(FLAG.replace("route", "other"), "other.yaml"),)
    lake = joined(tmp_path / "lake", lab)
    SignalStore(LocalStorage(lake)).add(SIGNAL.model_copy(update={"flag_key": "other"}))
    [stored] = (lake / "signals").glob("*.json")
    stored.write_text("damaged")
    earlier = tmp_path / "results" / "other" / "units.parquet"
    earlier.parent.mkdir(parents=True)
    earlier.write_text("earlier")

    done = run({"EVIDENCE_LAKE": str(lake)}, "export", "results", "--to", str(tmp_path / "results"))
    assert done.returncode == 4
    assert done.stderr.startswith("evidence: other is not exported, and keeps any earlier files: ")
    assert stored.name in done.stderr
    assert ([*earlier.parent.iterdir()], earlier.read_text()) == ([earlier], "earlier")
    assert done.stdout == f"{tmp_path}/results/route  units: 1, calls: 1, segments: 0, metrics: 1\n"


@pytest.mark.slow
def test_a_repeated_export_survives_a_lake_outage(tmp_path):
    lake, log = joined(tmp_path / "lake", lab_with([call(0, "b")], [])), tmp_path / "log"
    arguments = ("export", "results", "--to", str(tmp_path / "results"), "--every", "100ms")
    with running({"EVIDENCE_LAKE": str(lake)}, *arguments, log=log) as process:
        until(lambda: "calls: 1" in log.read_text())
        away = lake.rename(tmp_path / "away")
        until(lambda: "; the next export is in 100ms" in log.read_text())
        away.rename(lake)
        until(lambda: "calls: 1" in log.read_text().rpartition("; the next export")[2])
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
    assert "Traceback" not in log.read_text()
