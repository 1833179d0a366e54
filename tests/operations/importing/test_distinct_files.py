"""Which files an import reads."""

from operations.importing.earlier_imports import distinct_files, file_digests


def test_a_file_that_is_named_in_two_ways_is_read_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.csv", "b.csv"):
        (tmp_path / name).write_text("user\nada\n")
    files = distinct_files(["a.csv", str(tmp_path / "a.csv"), "b.csv"])
    assert len(files) == len(file_digests(files)) == 2
