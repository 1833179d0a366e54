"""A path that cannot be examined is an error, and one that leads nowhere is absent."""

import errno
import os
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
