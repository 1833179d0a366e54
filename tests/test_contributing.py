"""All files and definitions that the pages for contributors name exist."""

import re

import pytest

from tests.support import ROOT

PAGES = ("CONTRIBUTING.md", "docs/architecture.md")
FILE = re.compile(
    r"`((?:[a-z_]+/)*[a-z_]+\.(?:py|sql|md|txt)|(?:cli|tests|sinks|pipeline|readout|contracts)/[a-z_/]*)`"
)
DEFINED = re.compile(r"`(\w+)` in `([\w/]+\.py)`")


@pytest.mark.parametrize("page", PAGES)
def test_every_file_named_in_the_docs_exists(page):
    named = FILE.findall((ROOT / page).read_text())
    assert len(named) > 10
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_every_definition_named_in_the_docs_exists():
    named = DEFINED.findall((ROOT / "CONTRIBUTING.md").read_text())
    assert len(named) >= 5
    for name, file in named:
        assert re.search(rf"^\s*(def |class )?{name}\b", (ROOT / file).read_text(), re.MULTILINE), name


def test_the_data_flow_diagram_names_existing_modules():
    picture = (ROOT / "docs/architecture.md").read_text().split("```")[1]
    for name in re.findall(r"(?:read|decode|write|join)/\w+", picture):
        assert (ROOT / "pipeline" / f"{name}.py").exists(), name


def test_every_guarantee_names_existing_tests():
    named = re.findall(r"\[`(\w+)`\]\((.+)\)", (ROOT / "tests/README.md").read_text())
    assert len(named) > 20
    for name, file in named:
        assert re.search(rf"^(def |class )?{name}\b", (ROOT / "tests" / file).read_text(), re.MULTILINE), name


def test_tests_share_code_only_through_the_support_package():
    other_import = re.compile(r"^\s*(from|import) tests\b(?!\.support)", re.MULTILINE)
    files = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
    assert [file for file in files if other_import.search(file.read_text())] == []
