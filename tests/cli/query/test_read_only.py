"""A query reads the lake and never writes into it; it may write to other places."""

import os
from pathlib import Path
from typing import Final

import duckdb
import pytest

from cli.query.cli import run_query
from contracts.errors import EvidenceError
from runtime.settings import Settings
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from unit_metrics.lake.read_only import check_read_only

WRITES: Final = [
    "COPY (SELECT 1) TO '{lake}/lake.json'",
    "COPY (SELECT 1) TO '{lake}/new.csv'",
    "COPY (SELECT 1) TO 'lake/lake.json'",
    "COPY (SELECT 1) TO 'elsewhere/../lake/lake.json'",
    "COPY (SELECT 1) TO 'file://{lake}/lake.json'",
    "COPY (SELECT 1) TO 'link/lake.json'",
    "COPY (SELECT 1) TO 'hard.json' (FORMAT json, USE_TMP_FILE false)",
    "COPY (SELECT 1) TO ('lake' || '/lake.json')",
    "COPY (SELECT 1 AS a, 2 AS b) TO '.' (FORMAT csv, PARTITION_BY a, OVERWRITE)",
    "COPY (SELECT 1 AS a, 2 AS b) TO 'holds_link' (FORMAT csv, PARTITION_BY a, OVERWRITE_OR_IGNORE)",
    "COPY (SELECT 1 AS a, 2 AS b) TO 'new' (FORMAT csv, PARTITION_BY a, FILENAME_PATTERN '../../lake/x')",
    "COPY (SELECT 1 AS a) TO 'new' (FORMAT csv, PER_THREAD_OUTPUT, FILE_EXTENSION '/../../lake/x')",
    "COPY (SELECT 1 AS a) TO 'new' (FORMAT csv, PER_THREAD_OUTPUT, FILENAME_PATTERN '..' || '/lake/x')",
    "/* no */ COPY (SELECT 1) TO 'lake/lake.json'; -- comment",
    "SELECT 1; COPY (SELECT 1) TO 'lake/lake.json'",
    "WITH x AS (COPY (SELECT 1) TO 'lake/lake.json') FROM x",
    "SELECT * FROM (WITH x AS (COPY (SELECT 1) TO 'lake/lake.json') FROM x)",
    "WITH x AS (COPY (SELECT 1 AS a) TO 'lake/lake.json') PIVOT x ON a",
    "EXPLAIN ANALYZE COPY (SELECT 1) TO 'lake/lake.json'",
    "EXPLAIN (ANALYZE, FORMAT json) COPY (SELECT 1) TO 'lake/lake.json'",
    "FROM query('WITH x AS (COPY (SELECT 1) TO ''lake/lake.json'') FROM x')",
    "FROM \"query\"('WITH x AS (COPY (SELECT 1) TO ''lake/lake.json'') FROM x')",
    "FROM json_execute_serialized_sql(json_serialize_sql('WITH x AS (COPY (SELECT 1) TO ''lake/lake.json'') FROM x'))",
    "FROM destroy_external_resource('query', 'WITH x AS (COPY (SELECT 1) TO ''lake/lake.json'') FROM x')",
    "PREPARE x AS COPY (SELECT 1) TO 'lake/lake.json'",
    "ATTACH 'lake/new.db'",
    "EXPORT DATABASE 'lake/new'",
    "SET temp_directory = 'lake'",
    "SET secret_directory = 'lake'",
    "RESET lock_configuration",
    "PRAGMA enable_profiling = 'json'",
    "CREATE PERSISTENT SECRET (TYPE http)",
    "CALL enable_logging(storage = 'file', storage_config = {{'path': 'lake'}})",
    "FROM enable_logging(storage = 'file', storage_config = {{'path': 'lake'}})",
    "INSTALL httpfs",
]


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """Give the lake `lake` in the working directory, and links to it next to it."""
    monkeypatch.chdir(tmp_path)
    open_lake(LocalStorage(tmp_path / "lake"), lambda: "id")
    for directory in ("elsewhere", "holds_link"):
        (tmp_path / directory).mkdir()
    (tmp_path / "link").symlink_to("lake")
    (tmp_path / "holds_link" / "a=1").symlink_to("../lake")
    os.link("lake/lake.json", "hard.json")
    return Settings(lake="lake")


def files(lake: Path) -> dict[str, bytes]:
    return {str(file): file.read_bytes() for file in lake.rglob("*") if file.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("statement", WRITES)
def test_no_statement_writes_into_the_lake(settings: Settings, statement: str) -> None:
    before = files(Path(settings.lake))
    with pytest.raises(EvidenceError):
        [*run_query(settings, statement.format(lake=Path(settings.lake).absolute()))]
    assert files(Path(settings.lake)) == before


def test_duckdb_alone_does_not_stop_a_query_from_writing_into_the_lake(settings: Settings) -> None:
    """Shows that the guard is needed. If this fails, DuckDB refuses such statements itself: remove the guard."""
    with duckdb.connect() as connection:
        connection.execute("WITH x AS (COPY (SELECT 1) TO 'lake/new.csv') FROM x")
    assert Path(settings.lake, "new.csv").exists()


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    "statement",
    [
        "COPY (SELECT 42 AS a) TO 'elsewhere/a.csv'",
        "COPY (SELECT 42 AS a) TO 'elsewhere/a.csv'; -- comment",
        "copy (select 42 as a) to 'elsewhere/a.csv' (format csv, header true)",
        "COPY (SELECT 42 AS a, 1 AS b) TO 'elsewhere' (FORMAT csv, PARTITION_BY b, FILENAME_PATTERN 'part_{{i}}')",
    ],
)
def test_results_can_be_copied_to_locations_outside_the_lake(settings: Settings, statement: str) -> None:
    assert [*run_query(settings, statement.format())] == ["Count", "─────", "    1"]
    [file] = Path("elsewhere").rglob("*.csv")
    assert file.read_text() == "a\n42\n"


def test_other_files_can_be_read(settings: Settings) -> None:
    Path("mine.csv").write_text("plan\nteam\n")
    assert [*run_query(settings, "FROM 'mine.csv'")][2:] == ["team"]
    assert [*run_query(settings, "SELECT lake_id FROM 'lake/lake.json'")][2:] == ["id"]


def test_no_extension_is_downloaded(settings: Settings) -> None:
    with pytest.raises(EvidenceError, match="not found"):
        [*run_query(settings, "FROM 's3://bucket/file.parquet'")]


def test_python_variables_are_not_tables(settings: Settings) -> None:
    with pytest.raises(EvidenceError, match="does not exist"):
        [*run_query(settings, "FROM settings")]


def test_a_query_of_a_bucket_writes_to_local_files_only() -> None:
    with duckdb.connect() as connection:
        check_read_only(connection, "COPY (SELECT 1) TO 'a.csv'", "s3://evidence/lake")
        for target in (
            "s3://evidence/lake/lake.json",
            "s3a://evidence/lake/lake.json",
            "https://evidence.s3.amazonaws.com/x",
        ):
            with pytest.raises(EvidenceError, match="might write into the lake's bucket; name a local file"):
                check_read_only(connection, f"COPY (SELECT 1) TO '{target}'", "s3://evidence/lake")
