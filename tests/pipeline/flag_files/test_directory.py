"""The directory of flag files: read at start, and again when a file changes."""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from contracts.errors import ContractError, SettingsError
from pipeline.flag_files.directory import FlagOrigins, read_flag_files
from tests.support.pipeline.lab import FLAG

OTHER: Final = FLAG.replace("key: route\n", "key: other\n").replace("key: route_test", "key: other_test")


@pytest.fixture
def flags(tmp_path: Path) -> Path:
    (tmp_path / "route.yaml").write_text(FLAG)
    return tmp_path


def test_all_yaml_files_are_read(flags: Path) -> None:
    (flags / "other.yml").write_text(OTHER)
    (flags / "notes.txt").write_text("not a flag")
    (flags / ".route.yaml.swp").write_text("an editor's")
    assert read_flag_files(flags).contracts.flags.keys() == {"route", "other"}


@pytest.mark.parametrize("make", [True, False], ids=["empty", "missing"])
def test_a_directory_without_flags_is_an_error_that_names_the_setting(tmp_path: Path, *, make: bool) -> None:
    directory = tmp_path / "flags"
    if make:
        directory.mkdir()
    with pytest.raises(SettingsError, match=f"EVIDENCE_FLAGS={directory}: .*(add one|create it)"):
        read_flag_files(directory)


@pytest.mark.timeout(10)
@pytest.mark.parametrize(
    ("make", "expected"),
    [
        pytest.param(
            lambda path: path.write_text(FLAG.replace("key: route\n", "key: [1]\n")), ":2: flag.key", id="typo"
        ),
        pytest.param(lambda path: path.write_bytes(b"flag: \xff"), "save it as UTF-8", id="not UTF-8"),
        pytest.param(os.mkfifo, "is not a regular file", id="a pipe without a writer"),
        pytest.param(lambda path: path.symlink_to("/dev/zero"), "is not a regular file", id="an endless device"),
        pytest.param(lambda path: path.symlink_to("gone"), "cannot be read (No such file or", id="a dangling link"),
        pytest.param(lambda path: path.mkdir(), "is not a regular file", id="a directory"),
        pytest.param(lambda path: path.write_bytes(b" " * 300_000), "has more than 256 KiB", id="a huge file"),
    ],
)
def test_an_invalid_file_is_reported_and_other_files_are_used(
    flags: Path, caplog: pytest.LogCaptureFixture, make: Callable[[Path], object], expected: str
) -> None:
    make(flags / "a.yaml")
    files = read_flag_files(flags)
    [error] = files.errors
    assert str(error).startswith(f"{flags / 'a.yaml'}:")
    assert expected in str(error)
    assert [contract.flag_key for contract in files.usable_contracts()] == ["route"]
    assert caplog.messages == [f"{error}; this file is left out"]
    (flags / "route.yaml").unlink()
    with pytest.raises(ContractError, match=re.escape(expected)):
        read_flag_files(flags).usable_contracts()


@pytest.mark.parametrize(
    ("key", "sources", "used"),
    [
        pytest.param("key: route\n", {}, "copy.yaml", id="one flag: the first by name"),
        pytest.param(
            "key: route\n", {"route": ("route.yaml", "route_test")}, "route.yaml", id="one flag: the one in use"
        ),
        pytest.param(
            "key: route_test",
            {"copy": ("copy.yaml", "earlier"), "route": ("route.yaml", "route_test")},
            "route.yaml",
            id="one experiment: the one in use",
        ),
    ],
)
def test_only_one_of_two_files_with_the_same_key_is_used(
    flags: Path, key: str, sources: FlagOrigins, used: str
) -> None:
    text = FLAG.replace("key: route", "key: copy").replace("key: copy_test" if "_" in key else "key: copy\n", key)
    (flags / "copy.yaml").write_text(text)
    files = read_flag_files(flags, sources)
    assert [Path(contract.file).name for contract in files.contracts] == [used]
    [error] = files.errors
    assert error.problem.endswith(f"is also the key in {flags / used}; remove one of the files")


def test_a_changed_file_gives_a_new_version(flags: Path) -> None:
    before = read_flag_files(flags)
    (flags / "route.yaml").touch()
    assert read_flag_files(flags) == before, "the same text"
    (flags / "route.yaml").write_text(FLAG.replace("24h", "12h"))
    assert read_flag_files(flags).contracts != before.contracts


def test_a_wrong_file_is_parsed_again_only_once_it_changes(flags: Path) -> None:
    """Workers look every few seconds, and a long file takes seconds to parse."""
    (flags / "wrong.yaml").write_text("flag: 1")
    [error] = read_flag_files(flags).errors
    [again] = read_flag_files(flags).errors
    assert again is error
    (flags / "wrong.yaml").write_text("flag: 2\nflag: 2")
    [other] = read_flag_files(flags).errors
    assert str(other) != str(error)
