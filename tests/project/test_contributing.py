"""All files and definitions that the pages for contributors name exist."""

import re
from importlib import import_module

import pytest

from tests.support import ROOT

GUIDES = sorted(f"docs/{page.name}" for page in ROOT.glob("docs/contributing-*.md"))
CONTRIBUTING = "\n".join((ROOT / page).read_text() for page in ("CONTRIBUTING.md", *GUIDES))
PAGES = {"contributing": CONTRIBUTING, "architecture": (ROOT / "docs/architecture.md").read_text()}
FILE = re.compile(
    r"`((?:[a-z_]+/)*[a-z_]+\.(?:py|sql|md|txt)|(?:cli|tests|sinks|pipeline|readout|contracts)/[a-z_/]*)`"
)
DEFINED = re.compile(r"`(\w+)` in `([\w/]+\.py)`")


def test_the_first_page_is_short_and_links_to_every_guide():
    page = (ROOT / "CONTRIBUTING.md").read_text()
    assert len(page.split()) < 600
    assert GUIDES
    assert [guide for guide in GUIDES if f"]({guide})" not in page] == []


@pytest.mark.parametrize("page", PAGES)
def test_every_file_named_in_the_docs_exists(page):
    named = FILE.findall(PAGES[page])
    assert len(named) > 10
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_every_definition_named_in_the_docs_exists():
    named = DEFINED.findall(CONTRIBUTING)
    assert len(named) >= 5
    for name, file in named:
        assert re.search(rf"^\s*(def |class )?{name}\b", (ROOT / file).read_text(), re.MULTILINE), name


def test_the_data_flow_diagram_names_existing_modules():
    picture = (ROOT / "docs/architecture.md").read_text().split("```")[1]
    for name in re.findall(r"(?:read|decode|write|join)/\w+", picture):
        assert (ROOT / "pipeline" / f"{name}.py").exists(), name


def test_every_guarantee_of_the_manual_has_tests():
    chapter = (ROOT / "docs/joining.md").read_text().split("\n## Guarantees\n")[1].split("\n## ")[0]
    guarantees = re.findall(r"^### (.+)", chapter, re.MULTILINE)
    with_tests = re.findall(r"^## (.+)\n\n\| scenario", (ROOT / "tests/README.md").read_text(), re.MULTILINE)
    assert guarantees
    assert set(guarantees) <= set(with_tests)


def test_ci_runs_every_test_that_shows_a_guarantee():
    """CI runs all tests without these marks: there, a missing tool fails a test instead of skipping it."""
    named = re.findall(r"\[`(\w+)`\]\((.+)\.py\)", (ROOT / "tests/README.md").read_text())
    assert len(named) > 20
    for name, file in named:
        module = import_module(f"tests.{file.replace('/', '.')}")
        marks = _mark_names(module) | _mark_names(getattr(module, name))
        assert not marks & {"skip", "skipif", "xfail"}, name


def _mark_names(module_or_test):
    marks = getattr(module_or_test, "pytestmark", [])
    return {mark.name for mark in (marks if isinstance(marks, list) else [marks])}


def test_tests_share_code_only_through_the_support_package():
    other_import = re.compile(r"^\s*(from|import) tests\b(?!\.support)", re.MULTILINE)
    files = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
    assert [file for file in files if other_import.search(file.read_text())] == []
