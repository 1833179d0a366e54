"""The command line: exit codes, errors in one line, results on stdout."""

import json
import re
import sys
from importlib.metadata import metadata, version
from pathlib import Path
from typing import Final

import pytest

from cli.console import ExitCode
from cli.main import COMMANDS, load_command, main
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support import ROOT
from tests.support.cli_results import Ended, Run, complaint
from tests.support.pipeline.lab import FLAG


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give a directory with a flag file and settings that point to it, and to no broker."""
    (tmp_path / "flags").mkdir()
    (tmp_path / "flags" / "route.yaml").write_text(FLAG)
    monkeypatch.setenv("EVIDENCE_FLAGS", str(tmp_path / "flags"))
    monkeypatch.setenv("EVIDENCE_LAKE", str(tmp_path / "lake"))
    monkeypatch.setenv("EVIDENCE_BOOTSTRAP_SERVERS", "127.0.0.1:1")
    return tmp_path


@pytest.fixture
def lake(home: Path) -> None:
    """Give an empty lake."""
    open_lake(LocalStorage(home / "lake"), lambda: "lake")


@pytest.fixture
def evidence(home: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Give a function that runs a command in this process."""

    def run(*arguments: str) -> Ended:
        monkeypatch.setattr(sys, "argv", ["evidence", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
        return Ended(int(ended.value.code or 0), *capsys.readouterr())

    return run


@pytest.mark.parametrize("command", ["worker", "status", "query SELECT", "topics create", "topics check"])
def test_an_unknown_setting_is_a_usage_error(evidence: Run, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setenv("EVIDENCE_GRUOP", "a")
    ended = evidence(*command.split())
    assert ended.code == ExitCode.USAGE
    assert complaint(ended) == "evidence: EVIDENCE_GRUOP is not a setting; did you mean EVIDENCE_GROUP?"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code", "expected"),
    [
        ("nonsense", ExitCode.USAGE, "No such command 'nonsense'; see: evidence --help"),
        ("worker --fast", ExitCode.USAGE, "No such option: --fast; see: evidence worker --help"),
        ("query", ExitCode.USAGE, "Missing argument 'SQL'; see: evidence query --help"),
        ("dlq ls --since", ExitCode.USAGE, "Option '--since' requires an argument; see: evidence --help"),
        ("serve --port 65536", ExitCode.USAGE, "65535"),
        ("status --watch", ExitCode.USAGE, "--watch needs a terminal"),
        ("worker --close-windows", ExitCode.USAGE, "--close-windows needs --stop-at-end"),
        *(
            (f"verify --from {start}", ExitCode.USAGE, f"--from {start}: give topic:partition:offset")
            for start in ("exposures", "exposures:0", "exposures:0:x", "elsewhere:0:1")
        ),
        ("status", ExitCode.WRONG, "no lake here"),
        ("query FROM", ExitCode.WRONG, "EVIDENCE_LAKE"),
        ("topics check", ExitCode.UNREACHABLE, "correct EVIDENCE_BOOTSTRAP_SERVERS"),
        ("traffic", ExitCode.UNREACHABLE, "correct EVIDENCE_BOOTSTRAP_SERVERS"),
    ],
)
def test_an_error_is_one_line_that_says_what_to_do(evidence: Run, command: str, code: ExitCode, expected: str) -> None:
    ended = evidence(*command.split())
    assert (ended.code, expected in complaint(ended)) == (code, True)


def test_a_broken_flag_file_is_named_by_line(evidence: Run, home: Path) -> None:
    (home / "flags" / "route.yaml").write_text(FLAG.replace("24h", "soon"))
    ended = evidence("topics", "check")
    assert ended.code == ExitCode.USAGE
    assert "route.yaml:12: experiment.metrics.resolved.window" in complaint(ended)


@pytest.mark.usefixtures("lake")
def test_the_status_needs_no_broker(evidence: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The state of the lake is shown; the exit code reports that no broker answers."""
    monkeypatch.setattr("operations.status.TIMEOUT_S", 0.2)
    ended = evidence("status", "--json")
    output = json.loads(ended.out)
    assert ended.code == ExitCode.UNREACHABLE
    assert (output["lake_id"], output["partitions"], output["reachable"]) == ("lake", [], False)
    assert output["problems"][0]["text"].startswith("No Kafka broker answers at 127.0.0.1:1")


@pytest.mark.embedded
def test_traffic_for_a_test_that_is_over_comes_with_a_warning(
    evidence: Run, home: Path, monkeypatch: pytest.MonkeyPatch, embedded: str
) -> None:
    states = "{state: ab, from: 2026-01-01T00:00:00Z}, {state: cleanup, from: 2026-02-01T00:00:00Z}"
    (home / "flags" / "route.yaml").write_text(f"{FLAG}  states: [{states}]\n")
    monkeypatch.setenv("EVIDENCE_BOOTSTRAP_SERVERS", embedded)
    monkeypatch.setenv("EVIDENCE_EXPOSURES_TOPIC", "missing")
    ended = evidence("traffic")
    warning, error = ended.err.splitlines()
    assert ended.code == ExitCode.WRONG
    assert "route.yaml: its A/B test does not run today" in warning
    assert "the topic missing does not exist" in error


def test_the_version_option_prints_the_package_version(evidence: Run) -> None:
    assert evidence("--version") == (ExitCode.FINE, f"evidence {version('evidence-pipeline')}\n", "")


def test_the_help_the_package_and_the_readme_have_one_tagline(evidence: Run) -> None:
    tagline = metadata("evidence-pipeline")["Summary"]
    assert tagline in " ".join(evidence("--help").out.split())
    assert f"**{tagline}**" in (ROOT / "README.md").read_text()


def test_help_names_every_command(evidence: Run) -> None:
    ended = evidence("--help")
    assert ended.code == ExitCode.FINE
    assert all(f" {command} " in ended.out for command in COMMANDS)
    assert "<bool>" not in ended.out


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(evidence: Run, command: str) -> None:
    ended = evidence(command, "--help")
    assert (ended.code, f"Usage: evidence {command} " in ended.out) == (ExitCode.FINE, True)

    subcommands = getattr(load_command(command), "commands", ())
    for text in [ended.out, *(evidence(command, word, "--help").out for word in subcommands)]:
        assert re.findall(r"<\w+|\{\w+|x[<>]=|\[\[|\.{4}", text) == []


def test_a_command_group_without_a_subcommand_shows_its_help(evidence: Run) -> None:
    ended = evidence("topics")
    assert (ended.code, "create" in ended.out) == (ExitCode.USAGE, True)


@pytest.mark.usefixtures("lake")
def test_an_empty_lake_can_be_queried(evidence: Run) -> None:
    ended = evidence("query", "--json", "SELECT count(*) AS facts FROM facts")
    assert (ended.code, json.loads(ended.out)) == (ExitCode.FINE, {"facts": 0})


@pytest.mark.usefixtures("lake")
def test_invalid_sql_is_reported_in_one_line(evidence: Run) -> None:
    ended = evidence("query", "SELEC 1")
    assert ended.code in {ExitCode.WRONG, ExitCode.USAGE}
    assert complaint(ended)


HOSTILE: Final = "chr(27) || '[31mred' || chr(8238)"


@pytest.mark.usefixtures("lake")
@pytest.mark.parametrize(
    ("columns", "code"),
    [
        pytest.param(f"{HOSTILE} AS hostile", ExitCode.FINE, id="table"),
        pytest.param(f"repeat('x', 300) AS a, repeat('y', 300) AS b, {HOSTILE} AS hostile", ExitCode.FINE, id="lines"),
        pytest.param(f"CAST({HOSTILE} AS INTEGER)", ExitCode.WRONG, id="error"),  # DuckDB quotes the value
    ],
)
def test_control_characters_in_output_are_escaped(evidence: Run, columns: str, code: ExitCode) -> None:
    ended = evidence("query", f"SELECT {columns}")
    assert ended.code == code
    assert r"\x1b[31mred\u202e" in ended.out + ended.err
    assert not {"\x1b", "\u202e"} & {*ended.out, *ended.err}
