"""`evidence readout` and `evidence serve`."""

import json
import re
import shutil
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import convert
from rich.console import Console

from readout.result import FullReadout
from readout.show import words
from readout.show.terminal import render_readout
from signals.store import SignalStore
from sinks.committing.lineage import Lineage, newest_manifests
from sinks.storage import open_storage
from tests.support.commands import run
from tests.support.readout.lakes import experiment, written
from tests.support.released_interface import assert_fields_kept
from tests.support.signals.example import SIGNAL
from tests.support.web_server import computed, served

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def lake(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write a lake in which the candidate wins."""
    return written(tmp_path_factory.mktemp("readout") / "lake", experiment(3_000, control=0.5, candidate=0.75))


def readout(lake: Path, *options: str) -> str:
    ended = run({"EVIDENCE_LAKE": str(lake)}, "readout", "answers", *options)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.nightly
def test_a_saved_readout_is_unchanged_after_more_windows_close(lake: Path, tmp_path: Path) -> None:
    grown, state = tmp_path / "grown", tmp_path / "state.json"
    shutil.copytree(lake, grown)
    before = json.loads(readout(grown, "--json", "--save", str(state)))
    assert_fields_kept("readout", [before])
    others = [replace(unit, name=f"later {unit.name}") for unit in experiment(2_000, control=0.9, candidate=0.1)]
    later = written(tmp_path / "later", others)
    for file in (later / "tables").rglob("*.parquet"):  # of a partition that had no facts before
        target = grown / f"{file.relative_to(later)}.later.parquet"
        target.parent.mkdir(exist_ok=True)
        _as_partition(file, target, 7)
    (manifest,) = newest_manifests(open_storage(str(later)))
    files = tuple(
        file.model_copy(update={"name": f"{file.name}.later.parquet"}) for file in manifest.files_as_published()
    )
    Lineage(open_storage(str(grown)), 7).commit(manifest.model_copy(update={"partition": 7, "files": files}))
    assert json.loads(readout(grown, "--json"))["metrics"] != before["metrics"]
    assert json.loads(readout(grown, "--json", "--from", str(state))) == before
    state.write_text(json.dumps(_state_of_format_1(before)))
    assert json.loads(readout(grown, "--json", "--from", str(state)))["metrics"] == before["metrics"]


def _state_of_format_1(found: dict[str, Any]) -> dict[str, Any]:
    """Return the file that --save wrote in version 0.0.2: the checkpoints whose facts counted."""
    kept = {name: found[name] for name in ("flag_key", "epoch", "contract_version", "as_of")}
    return {**kept, "checkpoints": {"0": 1}, "refused": {}, "records": 6_000, "unaccounted": 0}


def _as_partition(file: Path, target: Path, partition: int) -> None:
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.parquet as pq  # noqa: PLC0415

    facts = pq.ParquetFile(file).read()
    column = facts.column_names.index("partition")
    numbers = pa.array([partition] * len(facts), pa.int32())
    pq.write_table(facts.set_column(column, facts.schema.field("partition"), numbers), target)


@pytest.mark.nightly
def test_the_terminal_shows_the_proposal_first(lake: Path) -> None:
    assert "Expand candidate" in readout(lake).splitlines()[3]


def on_terminal(found: Any, width: int) -> str:
    console = Console(width=width)
    with console.capture() as shown:
        console.print(render_readout(convert(found, FullReadout), width))
    return shown.get()


@pytest.mark.nightly
def test_a_narrow_terminal_shows_every_number(lake: Path) -> None:
    found = json.loads(readout(lake, "--json"))
    wide, narrow = (Counter(re.findall(r"[+−]?\d[\d.,]*", on_terminal(found, width))) for width in (120, 80))
    assert wide == narrow


@pytest.mark.nightly
def test_control_characters_in_segment_names_do_not_reach_the_terminal(lake: Path) -> None:
    found = json.loads(readout(lake, "--json"))
    found["segments"][0] |= {"value": "[/b]\x1b[2J", "verdict": "worse"}
    assert r"plan [/b]\x1b[2J" in on_terminal(found, 120)


@pytest.mark.nightly
def test_the_current_state_is_named(lake: Path) -> None:
    assert "canary → ab (now)" in readout(lake)


@pytest.mark.nightly
def test_a_test_of_one_day_shows_one_date_instead_of_a_range(lake: Path) -> None:
    found = json.loads(readout(lake, "--json"))
    day = {"from": "2026-12-23T09:00:00Z", "until": "2026-12-23T21:00:00Z", "units": {"control": 7}}
    assert words.extent(convert(found | day, FullReadout)) == "7 conversations, on 23 December"


@pytest.mark.nightly
def test_a_rollback_signal_of_the_last_day_comes_first(lake: Path, tmp_path: Path) -> None:
    harmed, now = tmp_path / "lake", time.time_ns() // 1_000
    shutil.copytree(lake, harmed)
    signal = SIGNAL.model_copy(update={"flag_key": "answers", "time": now})
    SignalStore(open_storage(str(harmed))).add(signal)
    first, what, *_, proposal, why = readout(harmed, "--html", str(tmp_path / "page.html")).splitlines()[:9]
    assert (first.partition(",")[0], what) == ("Rollback signal", signal.summary)
    assert (proposal, why.partition(".")[0]) == (
        "Pause the rollout of candidate",
        "A rollback rule has fired for candidate",
    )
    assert signal.summary in (tmp_path / "page.html").read_text().partition('<section id="metrics">')[0]


@pytest.mark.nightly
@pytest.mark.parametrize("option", ["--html", "--save"])
def test_an_unwritable_file_is_reported_in_one_line(lake: Path, tmp_path: Path, option: str) -> None:
    ended = run({"EVIDENCE_LAKE": str(lake)}, "readout", "answers", option, str(tmp_path))
    assert (ended.returncode, ended.stderr) == (
        2,
        f"evidence: cannot write {tmp_path}: Is a directory; name another file\n",
    )


@pytest.mark.nightly
def test_an_unknown_flag_is_reported_in_one_line(lake: Path) -> None:
    ended = run({"EVIDENCE_LAKE": str(lake)}, "readout", "typo")
    assert (ended.returncode, ended.stdout) == (1, "")
    assert ended.stderr == "evidence: the lake has no flag typo; it has: answers\n"


def test_a_missing_bucket_is_reported_as_a_missing_lake(bucket_lake: str) -> None:
    ended = run({"EVIDENCE_LAKE": "s3://nowhere/lake"}, "readout", "answers")
    assert ended.stderr.startswith("evidence: no lake here")


@pytest.fixture(scope="module")
def address(lake: Path) -> Iterator[str]:
    """Serve the lake's pages."""
    with served(lake) as listening:
        computed(f"{listening}answers")
        yield listening


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("path", "body", "code"),
    [
        pytest.param("typo", None, 404, id="no such flag"),
        pytest.param("?unit=typo", None, 404, id="no such unit"),
        pytest.param("", b"x", 405, id="not read-only"),
    ],
)
def test_the_server_refuses_requests_for_anything_but_its_pages(
    address: str, path: str, body: bytes | None, code: int
) -> None:
    with pytest.raises(urllib.error.HTTPError) as refused:
        urllib.request.urlopen(address + path, data=body, timeout=60)  # noqa: S310 - our own server
    refused.value.close()
    assert refused.value.code == code


@pytest.mark.nightly
@pytest.mark.parametrize("option", ["--port", "--host"])
def test_an_unusable_server_address_is_reported_in_one_line(address: str, lake: Path, option: str) -> None:
    used = {"--port": address.strip("/").rpartition(":")[2], "--host": "no.such.host.invalid"}[option]
    ended = run({"EVIDENCE_LAKE": str(lake)}, "serve", option, used)
    assert (ended.returncode, ended.stderr.count("\n")) == (2, 1)
    assert ended.stderr.startswith("evidence: cannot listen on ")


@pytest.mark.nightly
@pytest.mark.parametrize("width", [390, 1200])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_readout_opens_by_keyboard_on_any_screen(browser: Any, address: str, scheme: str, width: int) -> None:
    """The page must fit on a phone, follow the colour scheme, and log nothing to the console."""
    page = browser.new_page(color_scheme=scheme, viewport={"width": width, "height": 800})
    messages = []
    page.on("console", messages.append)
    page.goto(address)
    for _ in range(page.locator("nav a").count() + 1):
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.wait_for_url(f"{address}answers")
    assert page.inner_text("h1") == "Expand candidate"
    assert page.evaluate("document.documentElement.scrollWidth") <= width, "nothing is cut off"
    assert page.locator("svg[role=img]").count() >= 2
    dark = page.evaluate("getComputedStyle(document.body).backgroundColor") == "rgb(20, 23, 26)"
    assert dark == (scheme == "dark")
    assert [message.text for message in messages if "favicon" not in message.text] == []
    page.close()
