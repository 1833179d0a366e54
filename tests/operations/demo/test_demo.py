"""The demo prints what the manual shows, and its lake answers the queries and scripts of the documentation."""

import re
from contextlib import chdir, closing
from datetime import UTC, datetime

import duckdb
import nbclient
import nbformat
import pandas as pd
import polars as pl
import pytest
from obstore.store import from_url

from hatch_build import PACKAGES
from operations.demo.ramp import RAMP, STAGES, TEST
from operations.demo.traffic import RESOLVED
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.result import FullReadout
from tests.support.exported_tables import connect_to_tables
from tests.support.installation import installed
from tests.support.pages import ROOT, Terminal, assert_shown, blocks, docs, exchanges, rehearse
from unit_metrics.views import connect

# The first test also builds a wheel and runs the demo, maybe on a busy machine.
pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> tuple[Terminal, str]:
    """Run the demo; give a terminal in its directory, and its output.

    It runs from a wheel, for a user whose service has packages named like ours and who has settings of another cluster.
    """
    directory = tmp_path_factory.mktemp("demo")
    for package in PACKAGES:
        (directory / "service" / package).mkdir(parents=True)
        (directory / "service" / package / "__init__.py").write_text(f"raise ImportError('not our {package}')")
    others = {"EVIDENCE_BOOTSTRAP_SERVERS": "localhost:1", "EVIDENCE_GROUP": "somebody", "PYTHONPATH": "service"}
    terminal = Terminal(directory, others)
    output = terminal.type(f"{installed(tmp_path_factory.mktemp('wheel'))} demo")
    terminal.variables.clear()
    assert re.search(r"build/demo-[\d-]+/lake", output), output
    for folder in ("lake", "analytics"):
        (directory / folder).symlink_to(f"build/demo/{folder}")
    return terminal, output


def test_the_demo_prints_what_the_manual_shows(demo: tuple[Terminal, str]) -> None:
    _, output = demo
    [(command, answer)] = exchanges("Installing", docs("deploying"))
    assert command == "evidence demo"
    assert_shown(answer, output)


def test_the_plan_matches_the_manual(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    rehearse(terminal, exchanges("How long a test takes", docs("planning")))


def test_queries_print_what_the_pages_show(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    for page in ("tables", "forgetting", "exporting"):
        rehearse(terminal, exchanges("", docs(page)))


def test_pandas_and_polars_give_the_figures_of_the_readout(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    (terminal.directory / "analytics" / "unit_metrics" / ".DS_Store").write_bytes(b"\0\0\0\1Bud1")
    page = docs("analysing")
    [shown] = blocks("pandas and Polars", "text", page)
    assert means(shown.text) == means(
        re.sub(r" \d+ ", " ", blocks("", "console", docs("tables"))[0].text.partition("──")[2])
    )
    for script in blocks("pandas and Polars", "python", page):
        (terminal.directory / "analyse.py").write_text(script.text)
        assert means(terminal.type("python analyse.py")) == means(shown.text)
    (terminal.directory / "analytics" / "unit_metrics" / ".DS_Store").unlink()


def test_the_demos_own_query_shows_an_exposure_joined_with_its_outcome(demo: tuple[Terminal, str]) -> None:
    terminal, output = demo
    query, _, answer = output.partition("any other tool\n")[2].partition("\n\n")[0].partition("→ ")
    with chdir(terminal.directory):
        [row] = duckdb.connect().sql(query).fetchall()
    assert answer == ", ".join(map(str, row)).lower()

    unit_id, planned_model, model, fallback_used, latency_ms, cost = row
    assert (planned_model, model, fallback_used) == ("support_model_b", "support_model_a", True)
    with closing(connect(terminal.directory / "lake")) as lake:
        outcomes = "SELECT values['latencyMs'], values['estimatedCost'] FROM events_once WHERE unit_id = ?"
        assert (latency_ms, cost) in lake.execute(outcomes, [unit_id]).fetchall()


def test_the_recipes_for_maps_agree(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    recipes = dict(re.findall(r"^\| (\w+).*? \| `(.*plan.*)` \|", docs("analysing"), re.MULTILINE))
    for table, without_plan in (("units", set()), ("events_once", {None})):
        folder = terminal.directory / "analytics" / table
        rows = duckdb.connect().read_parquet(f"{folder}/**/*.parquet").select(recipes["DuckDB"]).fetchall()
        plans = [plan for (plan,) in rows]
        assert {*plans} == {"business", "enterprise", "team"} | without_plan
        for tool, library in (("pandas", pd), ("Polars", pl)):
            values = eval(recipes[tool], {"units": library.read_parquet(folder)})  # noqa: S307 - our own page
            assert [None if pd.isna(value) else value for value in values] == plans


def test_polars_reads_the_days_of_a_daily_table(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    [reader] = re.findall(r"`(pl\.read_parquet.+?)`", docs("analysing"))
    with chdir(terminal.directory):
        requests = eval(reader, {"pl": pl})  # noqa: S307 - our own page
    assert (requests["dt"] == requests["requested_at"].dt.date()).all()
    assert len(requests) > 10_000


def test_the_upgrade_queries_and_the_python_api_work(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    terminal.type("export EVIDENCE_LAKE=build/demo/lake")
    rows = {}
    changelog = (ROOT / "CHANGELOG.md").read_text()
    for file, query in re.findall(r"^\| `(\w+)\.parquet` \| `(FROM .+)` \|$", changelog, re.MULTILINE):
        own = query.replace("'answer_test'", "(SELECT any_value(experiment_key) FROM results)")
        own = own.replace("answer", "support_answer_model_route")
        rows[file] = terminal.type(f'evidence query --csv "FROM ({own}) SELECT count(*)" 2>/dev/null').split()[-1]
    calls = 12_373 + 112  # the attempts, which version 0.14.0 exported, and the call outcomes without one
    assert rows == {"metrics": "5", "segments": "40", "units": "6405", "calls": str(calls)}

    [script] = blocks("The Python API", "python", docs("tables"))
    (terminal.directory / "analyse.py").write_text(script.text)
    assert terminal.type("python analyse.py").strip() == "Pause the rollout of candidate"


def means(table: str) -> dict[str, str]:
    """Return the mean of each variation, whatever the tool that printed them."""
    found = dict(re.findall(r"(candidate|control)\W+([\d.]+)", table))
    assert len(found) == 2, table
    return found


def test_a_lake_copied_into_a_bucket_can_be_read_there(demo: tuple[Terminal, str], bucket_lake: str) -> None:
    """The audit and the readers in the manual read it; DuckDB does so through our file system."""
    terminal, _ = demo
    lake, store = terminal.directory / "lake", from_url(bucket_lake, client_options={"allow_http": True})
    for file in lake.rglob("*"):
        if file.is_file():
            store.put(file.relative_to(lake).as_posix(), file)
    assert "verdict: nothing wrong" in terminal.type(f"EVIDENCE_LAKE={bucket_lake} evidence verify --lake-only")
    readers = re.findall(r"\| `(\w+\.read_parquet.+)` \|", docs("tables"))
    script = [
        "import duckdb, pandas as pd, polars as pl",
        "from sinks.storage.bucket_files import BucketFiles",
        f"duckdb.register_filesystem(BucketFiles({bucket_lake!r}))",
        *(
            f"print(len({reader.replace('lake', place)}['dt']))"
            for reader in readers
            for place in ("lake", bucket_lake)
        ),
    ]
    (terminal.directory / "analyse.py").write_text("\n".join(script))
    with closing(connect(lake)) as connection:
        assert terminal.type("python analyse.py").split() == [str(len(connection.table("facts")))] * 6


def test_the_notebook_runs(demo: tuple[Terminal, str], monkeypatch: pytest.MonkeyPatch) -> None:
    terminal, _ = demo
    monkeypatch.setenv("EVIDENCE_LAKE", str(terminal.directory / "lake"))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    notebook = nbformat.read(ROOT / "examples" / "analysis.ipynb", as_version=4)
    nbclient.NotebookClient(notebook, timeout=120, kernel_name="python3").execute()
    shown = [output for cell in notebook.cells if cell.cell_type == "code" for output in cell.outputs]
    assert any("image/png" in output.get("data", {}) for output in shown)


def test_a_ratio_metric_in_growthbook_is_the_figure_of_the_readout(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    page = docs("analysing")
    [shown] = blocks("pandas and Polars", "text", page)
    assignment, metric = (block.text for block in blocks("GrowthBook", "sql", page))
    with connect_to_tables(terminal.directory / "analytics") as connection:
        ratio = "SELECT variation_id, round(sum(numerator) / sum(denominator), 3)"
        found = connection.sql(f"{ratio} FROM ({assignment}) LEFT JOIN ({metric}) USING (unit_id) GROUP BY ALL")
        assert means(str(found.fetchall())) == means(shown.text)


def test_every_record_has_the_fate_that_was_planted(demo: tuple[Terminal, str]) -> None:
    _, output = demo
    assert "✓ All records were handled as expected" in output.splitlines()


def test_the_output_is_readable_without_a_terminal(demo: tuple[Terminal, str]) -> None:
    _, output = demo
    lines = output.splitlines()
    assert len(lines) <= 50
    assert max(len(re.sub(r"\S+/evidence ", ".venv/bin/evidence ", line)) for line in lines) <= 100
    assert "\x1b" not in output


def test_leaving_out_units_that_fell_back_names_the_wrong_winner(demo: tuple[Terminal, str]) -> None:
    """The traffic is generated with a worse candidate, which the comparison of all assigned units shows."""
    terminal, _ = demo
    with closing(connect(terminal.directory / "lake")) as connection:
        query = "SELECT variation, avg(resolved), avg(resolved) FILTER (NOT fallback) FROM {} GROUP BY variation"
        rows = connection.sql(query.format("units_support_answer_model_route")).fetchall()
    assigned, clean = ({row[0]: row[column] for row in rows} for column in (1, 2))
    assert assigned == pytest.approx(RESOLVED, abs=0.015)
    assert assigned["candidate"] < assigned["control"]
    assert clean["candidate"] > clean["control"]


def test_the_interval_of_the_readout_contains_the_planted_difference(demo: tuple[Terminal, str]) -> None:
    terminal, output = demo
    found = readout(observe(terminal.directory / "lake", "support_answer_model_route", datetime.now(UTC)))
    assert isinstance(found, FullReadout)
    [resolved] = [row for row in found.metrics if row.name == "resolved"]
    assert resolved.low < RESOLVED["candidate"] - RESOLVED["control"] < resolved.high
    assert [check.name for check in found.checks if not check.ok] == ["fallback"]
    [page] = re.findall("HTML report: (.+)", output.replace("\n", ""))
    assert "</h1>" in (terminal.directory / page).read_text()


def test_the_lake_has_the_whole_release(demo: tuple[Terminal, str]) -> None:
    terminal, _ = demo
    with closing(connect(terminal.directory / "lake")) as connection:
        share = "avg((variation = 'candidate')::INT)"
        stages = connection.sql("FROM facts").aggregate(f"state, {share}, min(window_start) AS start", "state, epoch")
        periods = connection.sql("FROM comparison_support_answer_model_route").aggregate(f"period, {share}")
        assert [row[:2] for row in stages.order("start").fetchall()] == [
            (stage.state, pytest.approx(stage.share, abs=0.03)) for stage in STAGES
        ]
        assert dict(periods.fetchall()) == pytest.approx({1: TEST.share, 2: RAMP.share}, abs=0.03)


def test_the_commands_and_the_path_that_the_demo_prints_work(demo: tuple[Terminal, str]) -> None:
    terminal, output = demo
    export, *commands = output.partition("6. Try next\n")[2].partition("\n\n")[0].splitlines()
    answers = ("fallback_contaminated", "not the variation of its window", "fallback", "Pause the rollout")
    for command, answer in zip(commands, answers, strict=True):
        assert answer in terminal.type(f"({export}; {command})")

    facts, values = re.findall(r"build\S+\.parquet", output)
    assert any(terminal.directory.glob(facts))
    assert any(terminal.directory.glob(values))
