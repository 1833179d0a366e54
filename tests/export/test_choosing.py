"""The table `segments`, an export of some flags, and queries that name an exported table."""

import json
import shlex
import shutil

import pytest
from msgspec.structs import replace

from contracts.durations import HOUR
from contracts.flags import load_contract
from evidence_pipeline import open_lake
from operations.forget.external_data import copies_outside
from operations.forget.request import ErasureRequest
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.exports import TablesExport, record_export
from sinks.storage import LocalStorage, open_storage
from tests.support.commands import run_here
from tests.support.exported_tables import Exported, connect_to_tables, new_id
from tests.support.lake.compacting import copy_lake
from tests.support.pipeline.lab import FLAG, Lab, exposure, outcome
from tests.support.readout.lakes import joined
from tests.support.readout.releases import Play

pytestmark = pytest.mark.slow


@pytest.fixture
def lake(tmp_path):
    """Give a lake in which Ada has the flag `route`, and Bob the flag `other`."""
    other = load_contract(FLAG.replace("route", "other"), "other.yaml")
    lab = Lab(contracts=(load_contract(FLAG, "route.yaml"), other))
    lab.publish("exposures", exposure("ada", 1), exposure("bob", 1, flagKey="other"))
    lab.publish("outcomes", outcome("ada", 1), outcome("bob", 1, flagKey="other"), outcome("cy", 1, flagKey="other"))
    lab.publish("exposures", exposure("ada", 100))  # closes the windows
    return joined(tmp_path / "lake", lab)


def evidence(lake, *arguments):
    return run_here({"EVIDENCE_LAKE": str(lake)}, *map(str, arguments))


@pytest.mark.nightly
def test_segments_has_each_deciding_metric_by_segment(tmp_path):
    play = Play(tmp_path / "lake", attributes=["plan"])
    for day, unit, variation in play.units(0, 2, 800):
        plan = str(play.rng.choice(["free", "team"]))
        cost = 2 if (plan, variation) == ("team", "candidate") else 1
        play.call(day, unit, variation, cost=cost, ran={"attributes": {"plan": plan}})
    play.work()
    (exported := Exported(play, tmp_path / "tables")).run()

    rows = exported.ask("SELECT name, attribute, value, treatment_value FROM segments")
    readout = open_lake(play.root).readout("route").segments.select(["name", "attribute", "value", "treatment_value"])
    assert (len(rows), rows) == (4, [tuple(row.values()) for row in readout.to_pylist()])
    assert exported.ask("SELECT name, value FROM segments WHERE verdict = 'worse'") == [("cost", "team")]


def test_a_destination_keeps_the_flags_that_it_began_with(lake, tmp_path):
    to = "export", "tables", "--to", tmp_path / "tables"
    assert "has no flag typo; it has: other, route" in evidence(lake, *to, "--flag", "typo").stderr
    assert not (tmp_path / "tables").exists()

    assert evidence(lake, *to, "--flag", "route").returncode == 0
    with connect_to_tables(tmp_path / "tables") as tables:
        for name in ("events_once", "requests", "model_calls", "facts", "units"):
            assert tables.sql(f"FROM {name} SELECT DISTINCT unit_id").fetchall() == [("ada",)], name
        assert tables.sql("FROM record_problems").fetchall() == []

    assert "has the tables of route; write --flag=route, or" in evidence(lake, *to).stderr
    copies = copies_outside(Settings(lake=str(lake), sources=tmp_path / "none"), (), {})
    assert any(copy.what_to_do.endswith("tables --flag=route") for copy in copies)
    assert "which has only route" in evidence(lake, "query", "FROM requests").stderr


QUERY = (
    "query",
    "--json",
    "SELECT unit_id, dt FROM Requests JOIN units USING (unit_id) WHERE requested_at = entered_at ORDER BY 1",
)


def assert_queried(lake, place):
    answer = evidence(lake, *QUERY)
    assert [json.loads(line) for line in answer.stdout.splitlines()] == [
        {"unit_id": unit, "dt": "2026-06-07"} for unit in ("ada", "bob")
    ]
    assert f"requests is from the export in {place}; " in answer.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["parquet", "delta"])
def test_a_query_reads_the_exported_tables_by_name(lake, tmp_path, table_format):
    assert "this lake has no export; run: evidence export tables --to" in evidence(lake, *QUERY).stderr
    evidence(lake, "export", "tables", "--to", tmp_path / "it's all", "--format", table_format)
    evidence(lake, "export", "tables", "--to", tmp_path / "later", "--flag", "route")
    assert_queried(lake, tmp_path / "it's all")

    assert evidence(lake, "query", "WITH requests AS (FROM facts) FROM requests").stderr == ""
    assert "requests, results" in evidence(lake, "query", "FROM request").stderr
    assert "--since is for the lake's views" in evidence(lake, *QUERY, "--since", "1d").stderr

    evidence(lake, "export", "tables", "--to", tmp_path / "trial")
    for folder in ("trial", "later"):
        shutil.rmtree(tmp_path / folder)
    assert_queried(lake, tmp_path / "it's all")


@pytest.mark.nightly
def test_a_query_refuses_the_tables_until_they_reflect_a_forget(lake, tmp_path):
    export = "export", "tables", "--to", tmp_path / "tables"
    units = "query", "--csv", "SELECT DISTINCT unit_id FROM requests"
    evidence(lake, *export)
    ErasureRequest(str(lake), ["bob"], clock=Clock().now, new_id=new_id).run(lambda: "")

    refused = evidence(lake, *units)
    assert (refused.returncode > 0, refused.stdout) == (True, "")
    assert "may still have a forgotten ID; run: evidence export tables --to" in refused.stderr

    evidence(lake, *export)
    assert evidence(lake, *units).stdout.split()[1:] == ['"ada"']


@pytest.mark.nightly
def test_a_query_reads_the_export_with_the_newest_records_and_claims_no_more_than_it_knows(lake, tmp_path):
    now = Clock().now()
    for name, swept_hours, written_hours in (("once", 5, 5), ("running", 9, 3)):
        evidence(lake, "export", "tables", "--to", tmp_path / name)
        export = TablesExport(str(tmp_path / name), "parquet", now, now - swept_hours * HOUR)
        record_export(open_storage(str(lake)), replace(export, events_through=now - written_hours * HOUR))

    requests, units = evidence(lake, *QUERY).stderr.splitlines()
    assert requests.endswith("running; complete until 9 hours ago, with further records until 3 hours ago")
    assert units.endswith("results has each experiment's complete_through")


def test_a_query_of_a_deleted_export_names_the_command_that_wrote_it(lake, tmp_path):
    command = "export", "tables", "--to", str(tmp_path / "it's mine"), "--flag=route", "--format", "delta"
    evidence(lake, *command)
    shutil.rmtree(tmp_path / "it's mine")
    assert (
        f"has no table requests on this machine; run: evidence {shlex.join(command)}" in evidence(lake, *QUERY).stderr
    )


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["parquet", "delta"])
def test_a_query_of_a_lake_in_a_bucket_reads_the_tables_beside_it(lake, bucket_lake, table_format):
    copy_lake(LocalStorage(lake), open_storage(bucket_lake))
    evidence(bucket_lake, "export", "tables", "--to", f"{bucket_lake}-tables", "--format", table_format)
    assert_queried(bucket_lake, f"{bucket_lake}-tables")


@pytest.mark.nightly
@pytest.mark.parametrize("in_bucket", [False, True])
def test_a_query_reads_all_its_tables_from_one_export(lake, tmp_path, request, in_bucket):
    place = tmp_path / "export"
    if in_bucket:
        place = request.getfixturevalue("bucket_lake")
        copy_lake(LocalStorage(lake), open_storage(place))
        lake = place
    for name in ("whole", "newer"):
        evidence(lake, "export", "tables", "--to", f"{place}-{name}")
    newer = open_storage(f"{place}-newer")
    newer.delete(*newer.list("units"))

    assert f"{place}-newer" in evidence(lake, "query", "FROM requests").stderr
    assert_queried(lake, f"{place}-whole")
