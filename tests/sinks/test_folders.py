"""The manual's lists of the lake's folders agree with their declaration."""

import re
from typing import get_args

import pytest

from sinks import exports
from sinks.folders import Folder
from tests.support import ROOT
from tests.support.lake.declared_folders import undeclared_writes, watching_lake
from tests.support.lake.folder_rules import FOLDER_RULES, Writer
from tests.support.lake.memory_storage import MemoryStorage

UNIT_IDS = {
    "never": "",
    "in_rows": "deleted",
    "erased": "replaced",
    "fixed": "reported",
    "mirrored": "reported",
    "cached": "deleted",
    "derived": "deleted",
    "in_journal": "deleted",
}
RECOVERIES = {"topics": "rebuilt", "automatic": "rewritten", "repeated": "repeated", "copied": "copied"}

IN_VERSION_0_6 = """
    archives comparisons contracts exports forgetting forgotten gates generations imports manifests plans relay
    release-index releases replays responders responses rollbacks rule-progress segments signals staging steps tables
"""
"""The upgrade notes name each folder that a later version has added."""


def page(name):
    return (ROOT / "docs" / f"{name}.md").read_text()


def section(name, heading):
    return page(name).split(f"\n## {heading}\n")[1].split("\n## ")[0]


def folders_in(text):
    return sorted(re.findall(r"`([a-z-]+)/`", text))


def row_of(folder):
    recovery = FOLDER_RULES[folder].recovery
    return f"| `{folder}/` | {folder.content} | {UNIT_IDS[folder.unit_ids]} | {RECOVERIES[recovery]} |"


def test_the_architecture_has_a_row_for_each_folder():
    expected = [row_of(folder) for folder in Folder]
    assert re.findall(r"^\| `.+", section("architecture", "Layout of a lake"), re.MULTILINE) == expected


def test_a_restore_copies_each_folder_that_nothing_can_compute_again():
    [copied] = re.findall(r'^parts="(.+)"$', section("backups", "Restore"), re.MULTILINE)
    assert sorted(copied.split()) == sorted(folder for folder in Folder if FOLDER_RULES[folder].recovery == "copied")


def test_the_permissions_list_the_folders_of_each_writer():
    rows = re.findall(r"^\| `evidence (\w+).*?\|(.+)", section("buckets", "Permissions"), re.MULTILINE)
    assert {command: folders_in(folders) for command, folders in rows} == {
        writer: sorted(folder for folder in Folder if writer in FOLDER_RULES[folder].writers)
        for writer in get_args(Writer)
    }


def test_the_upgrade_notes_name_each_new_folder():
    steps = page("upgrading") + (ROOT / "CHANGELOG.md").read_text()
    notes = re.findall(r"^- If you grant access to the lake by prefix.*(?:\n  .+)*", steps, re.MULTILINE)
    assert {*Folder} - {*IN_VERSION_0_6.split()} - {*folders_in(" ".join(notes))} == set()


def test_the_page_on_forgetting_names_the_folders_that_may_keep_an_id():
    rows = re.findall(r"^\| (`.+?) \|", section("forgetting", "Forget a person"), re.MULTILINE)
    kept = [folder for folder in Folder if folder.unit_ids in {"fixed", "mirrored"}]
    assert folders_in(" ".join(rows)) == sorted(kept)


def test_a_write_to_an_undeclared_folder_is_noticed(monkeypatch):
    monkeypatch.setattr(exports, "Folder", type("Folder", (), {"EXPORTS": "notes"}))
    exports.record_export(MemoryStorage(), exports.TablesExport("s3://tables", "delta", 0))
    assert undeclared_writes.pop().startswith("sinks.exports has written notes/")


@pytest.mark.parametrize(("name", "fault_count"), [("notes", 1), ("steps", 0)])
def test_an_undeclared_folder_that_a_child_process_leaves_is_noticed(tmp_path, name, fault_count):
    with watching_lake({"EVIDENCE_LAKE": str(tmp_path)}):
        (tmp_path / "lake.json").touch()
        (tmp_path / name).mkdir()
    assert len(undeclared_writes) == fault_count
    undeclared_writes.clear()
