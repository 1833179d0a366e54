"""The version of a release, and the workflows that call our recipes."""

import json
import re
import runpy
import tomllib
from datetime import date
from pathlib import Path

import pytest

from tests.support import ROOT

set_version = runpy.run_path(str(ROOT / ".ci/set_version.py"))["set_version"]

MANIFESTS = ("pyproject.toml", "client/pyproject.toml", "client-ts/package.json", "client-ts/package-lock.json")
TODAY = date(2030, 1, 2)


def versions(folder):
    """Return all versions that our packages state."""
    pipeline, client, package, lock = ((folder / name).read_text() for name in MANIFESTS)
    tables = [tomllib.loads(pipeline)["project"], tomllib.loads(client)["project"], json.loads(package)]
    return {table["version"] for table in (*tables, json.loads(lock), json.loads(lock)["packages"][""])}


def contents(folder):
    return {file: file.read_text() for file in folder.rglob("*.*")}


@pytest.fixture
def old(tmp_path, monkeypatch):
    """Change to a folder with our manifests and the notes of unreleased changes, and give its version."""
    [version] = versions(ROOT)
    files = {name: (ROOT / name).read_text() for name in MANIFESTS}
    files["CHANGELOG.md"] = f"\n## Unreleased\n[steps](docs/upgrading.md#from-{version.replace('.', '')})\n"
    files["docs/upgrading.md"] = f"\n## From {version}\n| after {version} | 7 |\n"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    return version


def test_all_packages_have_the_newest_version_of_the_changelog():
    headings = re.findall(r"^## (?!Unreleased)(.+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert [heading for heading in headings if not re.fullmatch(r"[\d.]+ - \d{4}-\d\d-\d\d", heading)] == []
    assert versions(ROOT) == {headings[0].split()[0]}


def test_a_release_sets_the_version_and_dates_the_changelog(old, tmp_path):
    set_version("90.0.1", TODAY)

    assert versions(tmp_path) == {"90.0.1"}
    anchor = f"from-{old.replace('.', '')}-to-9001"
    assert Path("CHANGELOG.md").read_text() == f"\n## 90.0.1 - 2030-01-02\n[steps](docs/upgrading.md#{anchor})\n"
    assert Path("docs/upgrading.md").read_text() == f"\n## From {old} to 90.0.1\n| 90.0.1 | 7 |\n"
    assert Path("client-ts/package-lock.json").read_text().count('"90.0.1"') == 2


@pytest.mark.usefixtures("old")
def test_a_release_can_be_repeated_but_the_next_needs_changes(tmp_path):
    set_version("90.0.1", TODAY)
    released = contents(tmp_path)

    set_version("90.0.1", date(2030, 1, 3))
    with pytest.raises(SystemExit, match="no section '## Unreleased'"):
        set_version("90.0.2", TODAY)
    assert contents(tmp_path) == released


@pytest.mark.parametrize("version", ["", "v90.0.0", "90.0", "90.01.0", "0.0.9", "{old}"])
def test_a_wrong_version_changes_nothing(old, tmp_path, version):
    before = contents(tmp_path)
    with pytest.raises(SystemExit, match="is not a version after"):
        set_version(version.format(old=old), TODAY)
    assert contents(tmp_path) == before


def test_workflows_call_existing_recipes():
    workflows = "".join(file.read_text() for file in ROOT.glob(".github/workflows/*.yml"))
    called = set(re.findall(r"run: make ([\w-]+)", workflows))
    assert len(called) > 3
    assert called <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
