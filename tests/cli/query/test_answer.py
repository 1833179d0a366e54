"""Query results while files are replaced, from damaged lakes, and from new lakes."""

import threading
from collections.abc import Callable
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import cli.query.cli
from cli.query.cli import run_query
from contracts.errors import DamagedFile, EvidenceError
from runtime.settings import Settings
from sinks.committing.lineage import open_lake
from sinks.maintenance.compaction import MIN_FILES_TO_MERGE
from sinks.storage import LocalStorage
from tests.support.lake.compacting import copy_lake, lab_with_small_files
from tests.support.pipeline.lab import Lab, exposure
from unit_metrics.lake.retries import TRIES
from unit_metrics.views import connect


@pytest.fixture
def lake(tmp_path: Path) -> Path:
    """Give a lake in a directory, with small files of a past day."""
    copy_lake(lab_with_small_files().storage, LocalStorage(tmp_path / "lake"))
    return tmp_path / "lake"


def values(lake: Path, sql: str) -> list[str]:
    """Return the rows of the answer as text, without its header."""
    return [row.strip() for row in run_query(Settings(lake=lake), sql)][2:]


@pytest.fixture
def moving(tmp_path: Path, lake: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[int], str]:
    """Give a function that returns the source of a query whose files are renamed while it runs, `times` times.

    The source has fifty files with ten rows each. They are renamed after the first row was read.
    """
    for number in range(50):
        pq.write_table(pa.table({"a": range(10)}), tmp_path / f"{number}.parquet")
    left, begun = 0, False

    def move(value: int) -> int:
        nonlocal left, begun
        if left and not begun:
            left -= 1
            for file in [*tmp_path.glob("*.parquet")]:
                file.rename(file.with_name(f"{left}-{file.name}"))
        begun = True
        return value

    def connect_to_it(at: Path, **options) -> duckdb.DuckDBPyConnection:
        nonlocal begun
        begun = False
        connection = connect(at, **options)
        connection.execute("SET threads = 1")
        connection.create_function("move", move, ["BIGINT"], "BIGINT", side_effects=True)
        return connection

    monkeypatch.setattr(cli.query.cli, "connect", connect_to_it)
    monkeypatch.setattr("unit_metrics.lake.retries.PAUSE_S", 0)

    def files(times: int) -> str:
        nonlocal left
        left = times
        return f"read_parquet('{tmp_path}/*.parquet')"

    return files


@pytest.mark.nightly
@pytest.mark.slow
def test_a_query_whose_files_were_replaced_is_run_again(lake: Path, moving: Callable[[int], str]) -> None:
    assert values(lake, f"SELECT count(move(a)) FROM {moving(2 * TRIES)}") == ["500"]  # noqa: S608 - ours


def test_a_query_whose_files_are_replaced_for_too_long_is_an_error(lake, moving, monkeypatch):
    monkeypatch.setattr("unit_metrics.lake.retries.PATIENCE_S", 0)
    with pytest.raises(
        EvidenceError, match=r"No such file.*; table files were merged while the query ran, run it again"
    ):
        values(lake, f"SELECT count(move(a)) FROM {moving(TRIES)}")  # noqa: S608 - ours


@pytest.mark.nightly
@pytest.mark.slow
def test_answers_are_the_same_before_during_and_after_a_compaction(lake: Path) -> None:
    statement = "SELECT count(*), count(DISTINCT unit_id), sum(exposures), min(window_start) FROM facts"
    before = values(lake, statement)
    answers: list[object] = []
    begun, done = threading.Event(), threading.Event()

    def look() -> None:
        while not done.is_set():
            answers.append(values(lake, statement))
            begun.set()
        answers.append(values(lake, statement))

    reader = threading.Thread(target=look)
    reader.start()
    try:
        begun.wait(60)
        lab = lab_with_small_files()
        storage = LocalStorage(lake)
        writer = lab.writer(storage)
        manifest = lab.compactor(storage, MIN_FILES_TO_MERGE).compact(writer.base)
        assert manifest is not None
        assert len(manifest.replaced) == 2 * MIN_FILES_TO_MERGE
    finally:
        done.set()
        reader.join()
    assert all(answer == before for answer in answers)
    assert len([*(lake / "tables" / "facts" / "dt=2026-06-07").iterdir()]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, -1], ids=["first file", "last file"])
@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda data: data[: len(data) // 2], id="cut"),
        pytest.param(lambda _: b"", id="empty"),
        pytest.param(lambda data: data[:-300] + bytes(200) + data[-100:], id="footer"),
    ],
)
def test_a_damaged_file_is_named_with_its_remedy(lake: Path, place: int, damage: Callable[[bytes], bytes]) -> None:
    file = sorted((lake / "tables" / "facts").rglob("*.parquet"))[place]
    file.write_bytes(damage(file.read_bytes()))
    with pytest.raises(DamagedFile) as error:
        values(lake, "SELECT sum(exposures) FROM facts")
    assert str(file) in str(error.value)
    assert str(error.value).endswith("restore it from a backup of the lake, or start a new lake and replay the topics")
    assert "\n" not in str(error.value)


def test_the_error_for_an_unknown_view_lists_all_views(lake: Path) -> None:
    with pytest.raises(
        EvidenceError,
        match=r"factz does not exist.*; there are: account, .*, metrics_route, .*, units_route, unjoined$",
    ):
        values(lake, "FROM factz")


def test_an_empty_result_prints_0_rows_as_text_and_nothing_as_json(lake: Path) -> None:
    assert [*run_query(Settings(lake=lake), "FROM facts WHERE false")] == ["0 rows"]
    assert [*run_query(Settings(lake=lake), "FROM facts WHERE false", "json")] == []


def test_a_query_of_a_new_lake_reports_when_the_first_facts_come(tmp_path: Path) -> None:
    lab = Lab()
    lab.publish("exposures", exposure("u", 0))
    writer = lab.writer()
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    copy_lake(lab.storage, LocalStorage(tmp_path / "lake"))
    settings = Settings(lake=tmp_path / "lake", allowed_lateness="1h", out_of_orderness="1m")
    expected = "0 rows; no fact is final before about 2026-06-08T01:01Z, but live_facts has the open windows"
    assert [*run_query(settings, "FROM facts LIMIT 5")] == [expected]


def test_an_empty_result_explains_that_the_lake_has_no_exposures(tmp_path: Path) -> None:
    open_lake(LocalStorage(tmp_path), lambda: "id")
    expected = "0 rows; there are no facts yet, nor exposures: see evidence status"
    assert [*run_query(Settings(lake=tmp_path), "FROM facts LIMIT 5")] == [expected]
