"""`evidence forget` erases an ID from the files that no manifest names, or else names these files."""

import json

import pytest

from sinks.folders import Folder
from sinks.maintenance.mentions import MentionEraser
from sinks.maintenance.side_files import erase_in_histories, unreachable_files
from sinks.storage.bundles import update_bundle
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.searching import files_with

ANN = MentionEraser(["ann@example.com"], lambda _: "forgotten-1", ())
BOB = MentionEraser(["bob@example.com"], lambda _: "forgotten-2", ())


def folders(*unit_ids):
    return [folder for folder in Folder if folder.unit_ids in unit_ids]


@pytest.mark.parametrize("folder", folders("fixed", "mirrored", "erased"))
def test_a_file_that_keeps_a_forgotten_id_is_reported(folder):
    storage = MemoryStorage()
    storage.create_once(f"{folder}/a.json", b'{"included": [["email", "ann@example.com"]]}')

    assert erase_in_histories(storage, ANN, dry_run=False) == 0
    [warning] = unreachable_files(storage, ANN)
    assert f"{folder}/a.json contains ann@example.com" in warning
    assert not [*unreachable_files(storage, BOB)]


@pytest.mark.parametrize("folder", folders("erased"))
@pytest.mark.parametrize("text", ["Served control to {}", '{{"detail": "Served control to {}"}}'])
def test_an_id_in_free_text_is_replaced_but_not_by_a_dry_run(folder, text):
    storage = MemoryStorage()
    storage.create_once(f"{folder}/a", text.format("ann@example.com").encode())

    assert erase_in_histories(storage, ANN, dry_run=True) == 1
    assert not [*unreachable_files(storage, ANN)]
    assert erase_in_histories(storage, ANN, dry_run=False) == 1
    assert storage.read(f"{folder}/a").decode() == text.format("forgotten-1")


@pytest.mark.parametrize("dry_run", [True, False])
def test_stored_readouts_are_deleted_whatever_they_contain(dry_run):
    storage = MemoryStorage()
    storage.create_once("readouts/a", b"a trace")
    erase_in_histories(storage, ANN, dry_run=dry_run)
    assert storage.exists("readouts/a") == dry_run


def test_a_number_in_a_history_is_not_taken_for_an_id():
    storage = MemoryStorage()
    storage.create_once("signals/a.json", json.dumps({"first": 123456}).encode())
    assert not [*unreachable_files(storage, MentionEraser(["123456"], str.upper, ()))]


def test_a_bundle_with_a_forgotten_id_is_deleted():
    storage = MemoryStorage()
    storage.create_once("steps/a.json", b'{"why": "ann@example.com has asked for it"}')
    update_bundle(storage, Folder.STEPS)
    storage.delete("steps/a.json")

    erase_in_histories(storage, BOB, dry_run=False)
    assert files_with(storage, "ann@") == ["bundles/steps.msgpack.zlib"]
    erase_in_histories(storage, ANN, dry_run=False)
    assert files_with(storage, "ann@") == []
