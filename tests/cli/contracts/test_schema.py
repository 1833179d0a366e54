"""`evidence contracts schema`: JSON Schemas for producers, tests and editors."""

import json
from pathlib import Path

import jsonschema
import pytest

from cli.console import ExitCode
from tests.support.cli_results import Run, complaint
from tests.support.pipeline.records import EXAMPLE, VALID


@pytest.fixture(autouse=True)
def flags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give the directory of flag files, with one in it."""
    monkeypatch.setenv("EVIDENCE_FLAGS", str(tmp_path))
    (tmp_path / "route.yaml").write_text(EXAMPLE, encoding="utf-8")
    return tmp_path


def validator(contracts: Run, *arguments: str) -> jsonschema.Draft202012Validator:
    ended = contracts("schema", *arguments)
    assert ended.code == ExitCode.FINE
    return jsonschema.Draft202012Validator(json.loads(ended.out))


def test_event_schemas_accept_only_the_flags_of_the_directory(contracts: Run) -> None:
    exposure = validator(contracts, "exposure")
    assert exposure.is_valid(VALID["exposure"])
    assert not exposure.is_valid({**VALID["exposure"], "flagKey": "another"})


def test_schemas_for_any_flag_need_no_flag_file(flags: Path, contracts: Run) -> None:
    (flags / "route.yaml").unlink()
    exposure = validator(contracts, "exposure", "--any-flag")
    assert exposure.is_valid({**VALID["exposure"], "flagKey": "another"})


def test_the_schema_of_flag_files_needs_no_flag_file(flags: Path, contracts: Run) -> None:
    (flags / "route.yaml").unlink()
    assert validator(contracts, "flag-file").is_valid({"flag": {"key": "f", "type": "json", "variations": {"a": {}}}})


def test_a_broken_flag_file_is_reported_in_one_line(flags: Path, contracts: Run) -> None:
    (flags / "route.yaml").write_text("")
    ended = contracts("schema", "outcome")
    assert ended.code == ExitCode.USAGE
    assert "route.yaml:1: file: is empty" in complaint(ended)
