"""A Delta table is repaired, or its error names the cause. Its log describes its files and columns."""

import json
import shutil

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake

from contracts.errors import SettingsError, StorageUnavailable
from export.destination import delta_table
from export.destination.cache_file import CACHE_FOLDER
from export.specs import TABLES
from sinks.maintenance.delta_log import find_log
from sinks.storage import open_storage
from tests.support.commands import run_here
from tests.support.exported_tables import Exported, files_of_rows, forget, old_marker
from tests.support.lake.object_stores import put_folder
from tests.support.readout.releases import Play

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.fixture
def exported(tmp_path):
    play = Play(tmp_path / "lake")
    play.traffic(0, 1, 4)
    play.work()
    exported = Exported(play, tmp_path / "tables", "delta")
    exported.run()
    return exported


def cut(file):
    file.write_bytes(file.read_bytes()[:-40])


def new_checkpoint(table):
    DeltaTable(table).create_checkpoint()
    return next(table.glob("_delta_log/*.checkpoint.parquet"))


def empty_needed_checkpoint(table):
    new_checkpoint(table).write_bytes(b"")
    min(table.glob("_delta_log/*.json")).unlink()  # as after a day


def test_an_empty_checkpoint_does_no_harm_while_the_log_has_all_commits(exported):
    new_checkpoint(exported.folder / "units").write_bytes(b"")
    assert exported.anew().run() == []
    assert exported.ask("SELECT count(*) FROM units") == [(4,)]


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (empty_needed_checkpoint, r"_delta_log/0+1\.checkpoint\.parquet is damaged"),
        (lambda table: cut(new_checkpoint(table)), r"_delta_log/0+1\.checkpoint\.parquet is damaged"),
        (lambda table: cut(max(table.glob("_delta_log/*.json"))), r"_delta_log/0+1\.json is damaged"),
        (lambda table: min(table.glob("_delta_log/*.json")).unlink(), "its version 0 is missing"),
    ],
    ids=["empty checkpoint", "cut checkpoint", "commit", "gap"],
)
def test_a_damaged_log_is_named_with_its_fix(exported, damage, cause):
    damage(exported.folder / "units")
    with pytest.raises(StorageUnavailable, match=f"tables/units: {cause}; delete that folder"):
        exported.anew().run()


@pytest.mark.parametrize("is_vacuumed", [False, True])
def test_a_pattern_for_parquet_files_fails_with_a_hint(exported, is_vacuumed):
    for spec in TABLES:
        folder = exported.folder / spec.name
        DeltaTable(folder).create_checkpoint()
        if is_vacuumed:
            DeltaTable(folder).vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
        with pytest.raises(duckdb.Error, match="READ-THIS-TABLE-AS-DELTA"):
            duckdb.read_parquet(f"{folder}/{'**/' * spec.is_daily}*.parquet").fetchall()

    assert (exported.run(), exported.result.problems) == ([], [])
    assert exported.ask("SELECT count(*) FROM requests") == [(4,)]
    with pytest.raises(duckdb.Error, match="READ-THIS-TABLE-AS-DELTA"):
        duckdb.read_parquet(f"{exported.folder}/requests/dt=*/*.parquet").fetchall()
    with pytest.raises(OSError, match="READ-THIS-TABLE-AS-DELTA"):
        pq.read_table(exported.folder / "requests")  # as pandas does


def test_a_truncated_file_is_written_again_and_its_removal_has_its_size(exported):
    [file] = files_of_rows(exported.folder / "units")
    size = file.stat().st_size
    cut(file)
    exported.anew().run()
    assert exported.ask("SELECT count(*) FROM units") == [(4,)]

    actions = map(json.loads, max(exported.folder.glob("units/_delta_log/*.json")).read_text().splitlines())
    assert [action["remove"]["size"] for action in actions if "remove" in action] == [size]


def test_each_column_has_a_comment_in_the_log_and_in_the_files(exported):
    for spec in TABLES:
        comments = {
            field.name: field.metadata["comment"] for field in DeltaTable(exported.folder / spec.name).schema().fields
        }
        file = files_of_rows(exported.folder / spec.name)[0]
        in_file = {field.name: field.metadata[b"comment"].decode() for field in pq.read_schema(file)}
        assert in_file == {name: comment for name, comment in comments.items() if name != "dt"}
        assert all(comment.endswith(".") and "\n" not in comment for comment in comments.values())


def test_an_analyst_s_comments_and_columns_stay(exported):
    folder = exported.folder / "results"
    schema = pa.schema(DeltaTable(folder).schema().to_arrow())
    own = pa.field("Headline", pa.string(), metadata={"comment": "Ours."})
    shutil.rmtree(folder)
    DeltaTable.create(
        folder,
        schema.set(schema.get_field_index("headline"), own),
        configuration={"delta.deletedFileRetentionDuration": "interval 45 minutes"},
    )
    DeltaTable(folder).alter.set_column_metadata("verdict", {"comment": "Ours."})

    assert exported.anew().run()
    fields = DeltaTable(folder).schema().fields
    assert {field.name for field in fields if field.metadata["comment"] == "Ours."} == {"verdict", "Headline"}


@pytest.mark.parametrize("table_format", ["parquet", "delta"])
def test_the_empty_objects_of_folders_stop_no_export(exported, s3, bucket_lake, table_format):
    for folder in ("", "units/", "events_once/dt=2020-01-01/", "results/_delta_log/")[: 3 + (table_format == "delta")]:
        put_folder(s3, f"{bucket_lake}/{folder}")
    for _ in range(2):
        options = ["--to", bucket_lake, "--format", table_format, "--json"]
        done = run_here({"EVIDENCE_LAKE": str(exported.play.root)}, "export", "tables", *options)
        assert json.loads(done.stdout or "{}").get("rows") == exported.result.rows, done.stderr


def test_a_user_s_objects_beside_the_tables_stop_no_export(exported, s3, bucket_lake):
    open_storage(bucket_lake).replace("_evidence.json", old_marker())
    open_storage(bucket_lake).replace("facts/mine.csv", b"mine")
    put_folder(s3, f"{bucket_lake}//reports/")  # no listing accepts this name
    forget(exported.play, "nobody")

    done = run_here({"EVIDENCE_LAKE": str(exported.play.root)}, "export", "tables", "--to", bucket_lake, "--json")
    assert json.loads(done.stdout or "{}").get("rows", {}).keys() == {*exported.result.rows} - {"facts"}, done.stderr


@pytest.mark.parametrize("has_cache", [False, True])
def test_files_that_another_writer_has_merged_are_replaced_without_doubling_or_losing_rows(tmp_path, has_cache):
    play = Play(tmp_path / "lake")
    play.traffic(0, 7, 14)
    play.work()
    exported = Exported(play, tmp_path / "tables", "delta")
    exported.run()
    DeltaTable(exported.folder / "events_once").optimize.compact()
    if not has_cache:
        shutil.rmtree(exported.folder / CACHE_FOLDER)

    assert exported.anew().round()
    assert exported.ask("SELECT count(*) FROM events_once", "events_once") == [(28,)]


@pytest.mark.parametrize("has_log", [False, True])
def test_an_analyst_s_table_with_the_name_of_a_new_table_is_refused_and_stays_as_it_is(exported, has_log):
    folder = exported.folder / "requests"
    shutil.rmtree(folder)
    write_deltalake(folder, pa.table({"unit_id": ["ada"]}))
    if not has_log:
        shutil.rmtree(folder / "_delta_log")
    before = sorted(folder.rglob("*"))

    with pytest.raises(SettingsError, match="no export has written, requests/"):
        exported.anew().run()
    assert sorted(folder.rglob("*")) == before


def test_a_table_that_has_only_another_writer_s_files_is_continued(exported):
    table = DeltaTable(exported.folder / "units")
    table.optimize.z_order(["unit_id"])
    table.vacuum(0, dry_run=False, enforce_retention_duration=False)
    assert exported.anew().run()
    assert exported.ask("SELECT count(*) FROM units") == [(4,)]


def test_tidying_opens_only_the_logs_of_tables_with_unlisted_files(exported, monkeypatch):
    destination = exported.export.destination
    destination.delete_unused(at_once=True)
    opened = []
    monkeypatch.setattr(delta_table, "find_log", lambda location: opened.append(location) or find_log(location))

    destination.delete_unused()
    assert opened == []

    upload = exported.folder / "results" / "results.00.00.parquet"
    upload.write_bytes(b"left by a killed export")
    destination.delete_unused(at_once=True)
    assert opened == [str(upload.parent)]
    assert not upload.exists()
