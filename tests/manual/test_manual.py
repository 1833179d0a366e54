"""The manual has a learning path on one flag, current commands, pictures, and the pages that releases link to."""

import re
import tomllib
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest
import yaml

from contracts.durations import parse_duration
from contracts.flags import load_contract
from readout.show.release_words import TITLES
from readout.show.web.manual import manual_page, manual_pages
from runtime.settings import Settings
from tests.support.commands_page import commands_page
from tests.support.pages import ROOT, Terminal, anchors, blocks, docs, exchanges, rehearse
from tests.support.readout.answer_lake import flag_file, write_lake

PATHS: Final = [re.findall(r"\(([\w-]+)\.md\)", steps) for steps in re.findall(r"(?:\n\d\. .+)+", docs("README"))]
MARKDOWN: Final = {name: file.read_text() for name, file in manual_pages().items()}
PICTURE: Final = re.compile(r'[("/]([\w-]+\.(?:svg|png))[)"]')


def released(name: str) -> list[str]:
    """Return the entries of a list in tests/public_interface."""
    return (ROOT / "tests" / "public_interface" / name).read_text().partition("\n\n")[2].split()


def test_each_page_of_a_path_leads_to_the_next() -> None:
    assert [path[0] for path in PATHS] == ["concepts", "operating"]
    for path in PATHS:
        for page, following in pairwise(path):
            assert re.search(rf"\nNext: \[.+\]\({following}\.md\)\.\n$", docs(page)), page


@pytest.mark.slow
def test_the_pages_show_the_file_of_evidence_init_and_its_plan(tmp_path: Path) -> None:
    session = [*exchanges("", docs("flag-files")), *exchanges("Before there is traffic", docs("planning"))]
    rehearse(Terminal(tmp_path), session)


@pytest.mark.slow
def test_the_page_on_the_readout_shows_the_readout_of_that_flag(tmp_path: Path) -> None:
    write_lake(tmp_path / "lake")
    rehearse(Terminal(tmp_path), exchanges("", docs("readout")))


def test_the_pages_on_plans_and_rules_quote_that_flag_file() -> None:
    experiment = yaml.safe_load(flag_file())["experiment"]
    plan, _ = (yaml.safe_load(block.text)["experiment"] for block in blocks("", "yaml", docs("release-plans")))
    [rules] = (yaml.safe_load(block.text) for block in blocks("", "yaml", docs("signals")))
    assert plan | rules == {name: experiment[name] for name in ("release", "allocation", "rollbackWhen")}


def test_the_suggested_edits_of_that_flag_file_are_valid() -> None:
    content = yaml.safe_load(flag_file())
    [prompts] = blocks("Variations", "yaml", docs("flag-files"))
    [automatic] = blocks("A release that runs itself", "yaml", docs("release-plans"))

    content["flag"] |= yaml.safe_load(prompts.text)
    content["experiment"] |= yaml.safe_load(automatic.text)["experiment"]
    load_contract(yaml.safe_dump(content), "answer.yaml")


def test_the_further_rules_can_be_pasted_into_that_flag_file() -> None:
    """Edits the text as a reader does, because a parsed file would hide a duplicate key."""
    added = re.findall(r"\| `(\w+: \{.+\})` \|", docs("signals"))
    [(old_line, new_line)] = re.findall(r"replace the line `(.+)` with\s`(.+)`", docs("signals"))
    assert len(added) == 2
    assert old_line in flag_file()

    text = flag_file().replace(old_line, new_line)
    text = text.replace("  rollbackWhen:\n", "  rollbackWhen:\n" + "".join(f"    {line}\n" for line in added))
    load_contract(text, "answer.yaml", is_new=True)
    assert all(line in text for line in added)


def test_the_page_on_plans_has_the_title_of_each_step() -> None:
    assert dict(re.findall(r"^\| `(\w+)` \| (.+?) \|", docs("release-plans"), re.MULTILINE)) == TITLES


def test_the_flag_file_of_a_short_trial_is_valid_and_takes_minutes() -> None:
    [file] = blocks("", "yaml", docs("tutorial"))
    contract = load_contract(file.text, "answer.yaml", is_new=True)

    plan = contract.plan
    assert plan.canary_time + plan.test + plan.finish_after <= parse_duration("15m")
    assert {*plan.automatic} == {*plan.stages, "finish"}
    assert [*contract.variations] == [*yaml.safe_load(flag_file())["flag"]["variations"]]


@pytest.mark.slow
def test_the_edits_for_a_short_trial_leave_the_file_of_init_valid(tmp_path) -> None:
    edits = dict(re.findall(r"`(\w+): (\w+%?)`", docs("tutorial").partition("| what takes time")[2]))
    file = yaml.safe_load(flag_file())
    del file["experiment"]["factWindow"]
    window = edits.pop("window")
    for metric in file["experiment"]["metrics"].values():
        metric["window"] = window
        metric.pop("minimumWindow", None)
    file["experiment"]["metrics"]["solved"]["margin"] = 0.2
    file["experiment"]["release"] |= edits
    (tmp_path / "answer.yaml").write_text(yaml.safe_dump(file))

    assert "0 errors" in Terminal(tmp_path).type("evidence contracts check answer.yaml")


def test_the_intervals_of_a_short_trial_are_settings_with_these_defaults() -> None:
    rows = re.findall(r"\| `EVIDENCE_(\w+)` \| `(\w+)` \| `(\w+)` \|", docs("tutorial"))
    assert len(rows) == 4
    for name, default, _ in rows:
        assert f"| `EVIDENCE_{name}` | `{default}` |" in docs("settings")
    Settings.model_validate({name.lower(): value for name, _, value in rows})


def test_the_states_of_a_release_by_hand_are_valid() -> None:
    content = yaml.safe_load(flag_file())
    [by_hand] = blocks("", "yaml", docs("releasing"))

    del content["experiment"]["release"]
    content["experiment"] |= yaml.safe_load(by_hand.text)["experiment"]
    load_contract(yaml.safe_dump(content), "answer.yaml")


def test_the_page_on_the_gate_quotes_its_example() -> None:
    example = ROOT / "examples" / "gate"
    results, margins, _ = blocks("Run the gate", page=docs("offline-gate"))

    assert (example / "results.csv").read_text().startswith(results.text)
    assert margins.text.removeprefix("experiment:\n") in (example / "answer_model.yaml").read_text()


@pytest.mark.slow
def test_the_page_of_commands_is_current() -> None:
    assert docs("commands") == commands_page(), "run: make docs"


def test_every_picture_is_shown() -> None:
    files = {file.name for file in (ROOT / "docs").iterdir() if file.suffix != ".md"}
    assert {*PICTURE.findall("".join(MARKDOWN.values()))} == files


@pytest.mark.parametrize("page", [page for page in sorted(MARKDOWN) if PICTURE.search(MARKDOWN[page])])
def test_served_pages_contain_their_pictures(page: str) -> None:
    _, _, article = manual_page(page).partition("<article")
    embedded = re.findall(r'(?:src|srcset)="data:image/(?:png|svg\+xml);base64,', article)
    assert len(embedded) == len(PICTURE.findall(MARKDOWN[page]))


def test_served_pages_link_to_the_clients_and_benchmarks_but_not_to_source_files() -> None:
    for page in ("client", "client-ts", "speed", "error-rates", "changelog"):
        assert f'href="{page}.md"' in manual_page("README")
    assert 'href="python-client.md#hosts"' in manual_page("client")
    assert "examples/publish.py" in docs("publishing")
    assert 'href="../examples' not in manual_page("publishing")


def test_the_navigation_of_the_site_has_every_page() -> None:
    navigation = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]["nav"]
    listed = {ROOT / path for path in re.findall(r"[\w/-]+\.md", str(navigation))}
    assert {*manual_pages().values()} <= listed


def test_the_links_of_the_last_release_work_on_github_and_in_served_pages() -> None:
    links = released("links.txt")
    assert len(links) > 40
    for link in links:
        page, _, anchor = link.partition("#")
        served = manual_page(page.removesuffix(".md"))
        if anchor:
            assert anchor in anchors(ROOT / "docs" / page), link
            assert f'id="{anchor}"' in served, link
