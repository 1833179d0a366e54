"""A path that cannot be examined is an error, and one that leads nowhere is absent."""

import errno
import os
import re
from pathlib import Path

import pytest

from contracts.errors import UnreadableTable
from sinks.storage.paths import exists, is_dir, is_file
from unit_metrics.files.listing import find_files


@pytest.mark.parametrize("name", ["", "file", "missing", "file/below", "loop", "dangling", "\0"])
def test_a_path_that_can_be_examined_gets_the_answers_of_pathlib(tmp_path, name):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "dangling").symlink_to("missing")
    path = tmp_path / name
    assert (exists(path), is_file(path), is_dir(path)) == (path.exists(), path.is_file(), path.is_dir())


def test_a_pattern_does_not_skip_a_file_without_permission(tmp_path, monkeypatch):
    for name in "ab":
        (tmp_path / f"{name}.csv").write_text("unit\n1\n")
    assert len(find_files(f"{tmp_path}/*.csv")) == 2
    stat = os.stat

    def deny(path, **options):  # the superuser has every permission
        if Path(path).name == "b.csv":
            raise PermissionError(errno.EACCES, "Permission denied")
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", deny)
    with pytest.raises(UnreadableTable, match="cannot be read: Permission denied"):
        find_files(f"{tmp_path}/*.csv")


@pytest.mark.parametrize(
    ("pattern", "locked", "is_searched"),
    [
        ("**/*.csv", "b", True),
        ("**/*.csv", "b/day", True),
        ("**", "b", True),
        ("*/day/*.csv", "b/day", True),
        ("*/day/rows.csv", "b", True),
        ("a/**/*.csv", "b", False),
        ("*/day/*.csv", "b/other", False),
        ("**/*.csv", "_temporary", False),
    ],
)
def test_a_pattern_does_not_skip_a_folder_without_permission(tmp_path, monkeypatch, pattern, locked, is_searched):
    for folder in ("a/day", "b/day", "b/other", "_temporary"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "rows.csv").write_text("unit\n1\n")

    def deny(function, denied):  # the superuser has every permission
        def call(path, **options):
            if re.fullmatch(f"{re.escape(str(tmp_path / locked))}{denied}", str(path)):
                raise PermissionError(errno.EACCES, "Permission denied", path)
            return function(path, **options)

        return call

    monkeypatch.setattr(os, "scandir", deny(os.scandir, "(/.*)?"))
    monkeypatch.setattr(os, "stat", deny(os.stat, "/.+"))
    if is_searched:
        with pytest.raises(UnreadableTable, match=f"{locked} cannot be read: Permission denied"):
            find_files(f"{tmp_path}/{pattern}")
    else:
        assert find_files(f"{tmp_path}/{pattern}")
