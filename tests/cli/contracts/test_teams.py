"""Commands on a folder with the flag files of several teams."""

import pytest

from tests.support.commands import run_here


def run(*arguments):
    return run_here({}, *map(str, arguments))


@pytest.fixture
def file(tmp_path, monkeypatch):
    """Write a prompt flag with `evidence init`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EVIDENCE_FLAGS", "flags")
    run("init", "tone", "--compare", "prompts", "--control", "p1", "--candidate", "p2")
    return tmp_path / "flags" / "tone.yaml"


@pytest.mark.parametrize(
    ("route", "exit_code"),
    [("{promptVersion: p2}", 0), ("{promptVersion: p2}\n    emergency: {modelRoute: small}", 0), ("{}", 1)],
)
def test_a_prompt_flag_needs_no_model(file, route, exit_code):
    file.write_text(file.read_text().replace("{promptVersion: p2}", route))
    assert run("contracts", "check", "--strict").returncode == exit_code


@pytest.mark.parametrize("command", [("plan", "tone", "--baseline", "0.5+-0.2"), ("contracts", "schema", "outcome")])
def test_another_teams_broken_file_is_left_out(file, caplog, command):
    file.with_name("billing.yaml").write_text("flag: [")
    assert run(*command).returncode == 0
    assert "billing.yaml" in caplog.text


@pytest.mark.parametrize(("folder", "is_noted"), [("search", True), ("..data", False)])
def test_flag_files_in_subfolders_are_noted(file, folder, is_noted):
    (file.parent / folder).mkdir()
    (file.parent / folder / "rank.yaml").write_text(file.read_text())
    (file.parent / folder / "values.yaml").write_text("replicas: 2")
    assert run("contracts", "check").stdout.count("note[subfolder]") == is_noted


@pytest.mark.usefixtures("file")
@pytest.mark.parametrize(("retention", "exit_code"), [("2d", 1), ("3d", 0)])
def test_a_fact_window_must_fit_the_retention(monkeypatch, retention, exit_code):
    monkeypatch.setenv("EVIDENCE_KEEP_EVENTS", retention)
    assert run("contracts", "check").returncode == exit_code


@pytest.mark.parametrize(
    ("name", "edit", "exit_code"),
    [
        pytest.param("voice.yaml", ("tone\n", "voice\n"), 1, id="the experiment stays"),
        pytest.param("tone.yaml", ("tone", "voice"), 1, id="the file stays"),
        pytest.param("voice.yaml", ("tone", "voice"), 1, id="all names are replaced"),
        pytest.param("voice.yaml", ("", ""), 0, id="only the file is renamed"),
    ],
)
def test_a_renamed_flag_key_is_breaking(file, tmp_path, name, edit, exit_code):
    (tmp_path / name).write_text(file.read_text().replace(*edit))
    assert run("contracts", "diff", "flags", tmp_path, "--fail-on", "breaking").returncode == exit_code


def test_one_flag_can_be_deleted_while_another_is_added(file, tmp_path):
    (tmp_path / "voice.yaml").write_text(file.read_text().replace("tone", "voice").replace("p2", "p3"))
    assert run("contracts", "diff", "flags", tmp_path, "--fail-on", "breaking").returncode == 0
