"""The format changes only with its version, and what is stored outside of tables stays readable."""

import json
from pathlib import Path

import pytest

from contracts.dead_letters import REASONS, DeadLetter
from readout.decide.readout import readout
from readout.observe.saved import read_saved, text_to_save
from readout.observed import ObservedRelease
from sinks.committing.manifest import SCHEMA_VERSION
from tests.support.lake.formats import formats
from tests.support.lake.released import STORED_LAKES


def test_a_released_format_changes_only_with_its_version() -> None:
    released = {each.pop("version"): each for each in map(_content, STORED_LAKES.glob("*/formats.json"))}
    missing = {*range(2, SCHEMA_VERSION)} - released.keys()
    assert not missing, f"no lake of version {missing} is stored: run `make release` in the last commit that wrote it"
    assert released.get(SCHEMA_VERSION, formats()) == formats(), "the format was released: raise SCHEMA_VERSION"


@pytest.mark.parametrize("file", sorted(STORED_LAKES.glob("*/letters.json")), ids=lambda file: file.parent.name)
def test_dead_letters_of_releases_are_read(file: Path) -> None:
    for letter in _content(file):
        headers = [(name, value.encode()) for name, value in letter["headers"]]
        read = DeadLetter.from_record(letter["key"].encode(), letter["value"].encode(), headers)
        assert read is not None
        assert read.reason in REASONS


@pytest.mark.parametrize("file", sorted(STORED_LAKES.glob("*/readout.json")), ids=lambda file: file.parent.name)
def test_saved_readouts_of_releases_are_read(file: Path) -> None:
    found = read_saved(file, "route")
    assert readout(found).metrics if isinstance(found, ObservedRelease) else found.checkpoints


def _content(file: Path):
    return json.loads(file.read_text())


def _field_paths(value, path=()):
    if not isinstance(value, dict | list):
        return {path}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return {found for key, item in items for found in _field_paths(item, (*path, key))}


def test_a_saved_readout_keeps_its_field_names() -> None:
    file = STORED_LAKES / "0.5.0" / "readout.json"
    saved_again = text_to_save(read_saved(file, "route"))
    gone = _field_paths(json.loads(file.read_text())) - _field_paths(json.loads(saved_again))
    assert {path[-1] for path in gone} - {"has_equal_budget"} == {"declared", "per_unit"}  # now `second_readings`
