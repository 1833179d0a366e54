"""The README is correct: its code and commands run, its tables are complete, its links work."""

import json
import re
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

import pyarrow.parquet as pq
import pytest
import yaml

from contracts.fates import MARKS, UNJOINED_REASONS
from contracts.flags import Contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.wire.columns import KINDS
from evidence_pipeline import open_lake
from examples.rollback_loop.model_server import model_server
from operations.demo.broker import embedded_broker
from operations.dev.starter import StarterFlag
from responder.release.approvals import new_step
from runtime.settings import Settings
from tests.support.client.topics import Topics
from tests.support.commands import running
from tests.support.pages import README, ROOT, Terminal, anchors, blocks, docs, exchanges, rehearse
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import joined
from tests.support.waiting import until
from unit_metrics.views import connect

[SERVICE] = blocks("One release", "python")

PAGES: Final = (
    "README.md",
    "CHANGELOG.md",
    "client/README.md",
    "client-ts/README.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "benchmarks/README.md",
    "benchmarks/speed.md",
    "benchmarks/error-rates.md",
    "tests/README.md",
    "tests/chaos/README.md",
    *(f"docs/{page.name}" for page in sorted((ROOT / "docs").glob("*.md"))),
)


# a first readout


@pytest.mark.slow
def test_a_file_of_tickets_becomes_the_readout_that_is_shown(tmp_path: Path) -> None:
    page = docs("first-readout")
    [sample] = blocks("", "text", page)
    assert (ROOT / "examples" / "tickets.csv").read_text().startswith(sample.text)
    rehearse(Terminal(tmp_path), exchanges("", page))


# from JSON to Parquet


@pytest.mark.embedded
def test_json_on_kafka_becomes_a_row_and_a_dead_letter_that_is_repaired(tmp_path, monkeypatch) -> None:
    chapter = "From JSON to Parquet"
    start, publish = blocks(chapter, "sh")
    [script] = blocks(chapter, "python")
    _, make_folder, init, dev = start.text.splitlines()
    assert make_folder.startswith("mkdir -p build/")  # git ignores it
    monkeypatch.chdir(tmp_path)
    terminal = Terminal(tmp_path, replaced={"uv run --no-project --with confluent-kafka": "python"})
    assert SERVICE.text in terminal.type(init)

    def wait_for_rows(table: str, count: int) -> None:
        folder = Path(terminal.variables["TABLES"], table)
        files = partial(folder.glob, "dt=2*/*.parquet")
        until(lambda: sum(pq.read_metadata(file).num_rows for file in files()) == count, 120, f"the rows of {table}")
        until(lambda: not (folder / "dt=1970-01-01/00.parquet").exists())

    log = tmp_path / "dev.log"
    with running({}, *dev.split()[1:], "--port=0", "--broker-port=0", log=log) as process:
        try:
            until(lambda: "All data is temporary" in log.read_text(), 120, "the start")
            terminal.type(re.search("export .+", log.read_text())[0])
            assert Path(terminal.variables["EVIDENCE_FLAGS"]).samefile("flags")
            broker = terminal.variables["EVIDENCE_BOOTSTRAP_SERVERS"]
            Path("publish.py").write_text(script.text.replace("127.0.0.1:19092", broker))
            terminal.type(publish.text)

            wait_for_rows("events_once", 2)
            wait_for_rows("requests", 1)
            rehearse(terminal, exchanges(chapter))
            terminal.type(re.search("evidence dlq replay .+", README)[0])
            wait_for_rows("events_once", 3)
            joined_rows = terminal.type(next(exchanges(chapter)).command).splitlines()[2:]
            assert sorted(row.split()[-1] for row in joined_rows) == ["0.0", "1.0"]
            assert open_lake(terminal.variables["EVIDENCE_LAKE"]).sql("FROM live_facts WHERE metrics['solved'] = 0.5")
            diagnosis = terminal.type("evidence doctor; echo exit $?")
            assert diagnosis.endswith("exit 0\n"), diagnosis
            assert not re.search(r"\b1 (record|exposure|unit|key|event)s", diagnosis)
        finally:
            process.terminate()
            process.wait(60)


# one release


@pytest.mark.nightly
@pytest.mark.embedded
def test_the_service_gives_facts_without_marks_and_a_value_for_every_metric(
    tmp_path: Path, settings_for: Callable[..., Settings]
) -> None:
    starter = StarterFlag("answer", "gpt-4o", "gpt-4.1", plan={"canary": "5%", "test": "28d"})
    flag = in_its_canary(starter.save(tmp_path, datetime.now(UTC)))
    names = {f"{kind}s_topic": f"{kind}s" for kind in KINDS}
    with embedded_broker() as bootstrap, model_server({}) as model_url:
        topics = Topics(settings_for(bootstrap, **names))
        for variation in flag.variations:
            setup = f"import os\nos.environ.update(OPENAI_BASE_URL={model_url!r}, OPENAI_API_KEY='none')"
            request = f"messages, unit_id, variation = [], 'user_of_{variation}', '{variation}'"
            service = SERVICE.text.replace("127.0.0.1:19092", bootstrap)
            report = "print(evidence.close(60), evidence.counts().acknowledged)"
            (tmp_path / variation).mkdir()
            (tmp_path / variation / "service.py").write_text(f"{setup}\n{request}\n{service}\n{report}")
            assert Terminal(tmp_path / variation).type("python service.py") == "0 3\n"
        records = topics.read(6)

    lab = Lab(contracts=(flag,))
    for _, _, event in records:
        lab.publish("exposures" if "assignmentUnit" in event else "outcomes", json.dumps(event).encode())
    with closing(connect(joined(tmp_path / "lake", lab, everything=True))) as lake:
        facts = lake.sql("SELECT variation, flags, metrics FROM facts ORDER BY variation").fetchall()

    assert [(variation, marks) for variation, marks, _ in facts] == [("candidate", []), ("control", [])]
    declared = yaml.safe_load(flag.text)["experiment"]["metrics"]
    for _, _, metrics in facts:
        assert {name for name, value in metrics.items() if value} == {*declared}


def in_its_canary(file: Contract) -> Contract:
    """Return the flag as workers see it a minute after `evidence release advance`."""
    began = datetime.now(UTC) - timedelta(minutes=1)
    planned = PlannedFlag(file)
    step = new_step(planned, "canary", planned.split_of("canary"), began, by="ada")
    return PlannedFlag(file, (step, step.settled("applied", began, ""))).contract()


# contracts


@pytest.mark.slow
def test_commands_for_flag_files_print_what_is_shown(tmp_path: Path) -> None:
    page = docs("editing-flag-files")
    rehearse(Terminal(tmp_path), [each for chapter in ("Check", "Change") for each in exchanges(chapter, page)])


# tables


def test_the_overview_lists_every_view() -> None:
    page = docs("tables")
    overview = page.partition("\n## The views\n")[2].partition("\n### ")[0]
    assert set(re.findall(r"\[`(.+?)`\]\(#", overview)) == set(re.findall("^### `(.+)`$", page, re.MULTILINE))


@pytest.mark.parametrize(
    ("header", "texts"),
    [
        pytest.param("| mark |", MARKS, id="marks"),
        pytest.param("| reason |", UNJOINED_REASONS, id="reasons"),
    ],
)
def test_the_tables_on_the_joining_page_are_complete(header: str, texts: Sequence[str]) -> None:
    _, _, below = docs("joining").partition(header)
    listed = re.findall(r"^\| `(\w+)` \|", below.split("\n\n")[0], re.MULTILINE)
    assert listed == list(texts)


# references


@pytest.mark.parametrize("page", PAGES)
def test_links_work(page: str) -> None:
    file = ROOT / page
    for target in re.findall(r"\]\(([^)\s]+)", file.read_text()):
        name, _, anchor = target.partition("#")
        if "://" not in target:
            linked = file.parent / name if name else file
            assert linked.exists(), target
            assert not anchor or anchor in anchors(linked), target


def test_the_index_names_every_page() -> None:
    assert {page.name for page in (ROOT / "docs").glob("*.md")} - {"README.md"} <= {
        *re.findall(r"\]\(([^)#]+)", docs("README"))
    }


def test_files_named_in_the_readme_exist() -> None:
    named = set(re.findall(r"\b(?:contracts|sinks|pipeline|tests|docs|examples)/[\w./-]+\w", README))
    assert {name for name in named if not (ROOT / name).exists()} == set()


def test_pages_that_the_product_names_exist() -> None:
    """Errors, alerts and comments name them."""
    folders = (
        "cli",
        "contracts",
        "deploy",
        "examples",
        "export",
        "monitoring",
        "operations",
        "pipeline",
        "readout",
        "responder",
        "runtime",
        "signals",
        "sinks",
        "unit_metrics",
    )
    files = [file for folder in folders for file in (ROOT / folder).rglob("*.*") if file.suffix != ".pyc"]
    named = {found for file in files for found in re.findall(r"docs/([\w-]+\.md)(?:#([\w-]+))?", file.read_text())}
    assert len(named) > 20
    for name, anchor in sorted(named):
        assert (ROOT / "docs" / name).exists(), name
        assert not anchor or anchor in anchors(ROOT / "docs" / name), (name, anchor)
