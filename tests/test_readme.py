"""The README is correct: its code and commands run, its tables are complete, its links work."""

import json
import re
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

from contracts.columns import KINDS
from contracts.fates import MARKS, UNJOINED_REASONS
from contracts.flags import ContractBook, load_contract
from examples.rollback_loop.model_server import model_server
from operations.demo.broker import embedded_broker
from pipeline.decode.decoder import BatchDecoder
from pipeline.runtime.settings import Settings
from tests.support.client.topics import Topics
from tests.support.pages import README, ROOT, Terminal, blocks, docs, exchanges, rehearse
from tests.support.pipeline.records import a_record

if TYPE_CHECKING:
    from contracts.columns import Kind

PAGES: Final = (
    "README.md",
    "CHANGELOG.md",
    "client/README.md",
    "client-ts/README.md",
    "CONTRIBUTING.md",
    "benchmarks/README.md",
    "tests/README.md",
    "tests/chaos/README.md",
    *(f"docs/{page.name}" for page in sorted((ROOT / "docs").glob("*.md"))),
)


# a cluster


def test_commands_for_a_cluster_are_also_on_the_page_on_running_workers() -> None:
    """tests/monitoring/test_operating.py runs the commands of that page."""
    tried = [command for command, _ in exchanges("Start", docs("deploying"))]
    shown = [command for command, _ in exchanges("Use it")]
    assert [command for command in shown if command not in tried] == ["evidence worker"]


# a first readout


@pytest.mark.slow
def test_a_file_of_tickets_becomes_the_readout_that_is_shown(tmp_path: Path) -> None:
    page = docs("first-readout")
    [sample] = blocks("", "text", page)
    assert (ROOT / "examples" / "tickets.csv").read_text().startswith(sample.text)
    rehearse(Terminal(tmp_path), exchanges("", page))


@pytest.mark.slow
def test_the_import_and_the_query_print_what_the_readme_shows(tmp_path: Path) -> None:
    rehearse(Terminal(tmp_path), [*exchanges("Your own data"), *exchanges("How it works")])


# the client


@pytest.mark.embedded
def test_the_client_example_publishes_valid_events(tmp_path: Path, settings_for: Callable[..., Settings]) -> None:
    """It publishes each kind of event to the default topics, and the measurements of its call."""
    names = {f"{kind}s_topic": f"{kind}s" for kind in KINDS}
    [script] = blocks("Use it", "python")
    with embedded_broker() as bootstrap, model_server({}) as model_url:
        terminal = Terminal(tmp_path, replaced={"localhost:9092": bootstrap})
        topics = Topics(settings_for(bootstrap, **names))
        text = script.text.replace("localhost:9092", bootstrap)
        setup = f"from openai import OpenAI\nopenai = OpenAI(base_url={model_url!r}, api_key='none')\nmessages = []"
        report = "print(evidence.close(60), evidence.counts().acknowledged)"
        (tmp_path / "service.py").write_text(f"{setup}\n{text}\n{report}\n")
        assert terminal.type("python service.py") == "0 4\n"
        records = topics.read(4)
    flag = load_contract((ROOT / "examples" / "support_answer_model_route.yaml").read_text(), "example")
    decoder = BatchDecoder(ContractBook([flag]), max_value_bytes=1 << 20, max_future_us=0)
    now = time.time_ns() // 1_000
    own: dict[Kind, str] = {"exposure": "modelRoute", "outcome": "latencyMs", "guardrail": "guardrail"}
    for kind, field_name in own.items():
        [value] = [json.dumps(body).encode() for _, _, body in records if field_name in body]
        decoded = decoder.decode(kind, kind, [a_record(value, timestamp=now // 1_000)], now)
        assert (decoded.refused, decoded.events.num_rows) == ((), 1)


# contracts


@pytest.mark.slow
def test_commands_for_flag_files_print_what_is_shown(tmp_path: Path) -> None:
    page = docs("editing-flag-files")
    rehearse(Terminal(tmp_path), [each for chapter in ("Check", "Change") for each in exchanges(chapter, page)])


# tables


def test_the_overview_lists_every_view() -> None:
    page = docs("tables")
    assert set(re.findall(r"\[`(.+?)`\]\(#", page)) == set(re.findall("^### `(.+)`$", page, re.MULTILINE))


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


def anchors(page: Path) -> set[str]:
    """Return the anchors of the page's headings, and those that it sets itself."""
    text = page.read_text()
    headings = [line.lower() for line in re.findall(r"^#+ (.+)$", text, re.MULTILINE)]
    explicit = re.findall(r'<a id="([\w-]+)">', text)
    return {*explicit, *(re.sub(r"[^\w -]", "", heading).replace(" ", "-") for heading in headings)}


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
        "monitoring",
        "pipeline",
        "readout",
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
