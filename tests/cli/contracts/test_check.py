"""`evidence contracts check`: files, output and exit codes."""

import json
import os
import sys
from datetime import date
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from cli.console import ExitCode
from cli.contracts import check_files, contracts_app
from pipeline.flag_files.directory import read_flag_texts
from tests.support.cli_results import Run, complaint
from tests.support.pipeline.records import EXAMPLE

DURING = date(2026, 6, 20)
LATE = EXAMPLE.replace("decisionDate: 2026-06-29", "decisionDate: 2026-06-19")
UNPLANNED = EXAMPLE.replace("  allocation: {control: 0.5, candidate: 0.5}\n", "")


@pytest.fixture
def flags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give an empty directory of flag files, below the working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EVIDENCE_FLAGS", "flags")
    monkeypatch.setenv("EVIDENCE_BOOTSTRAP_SERVERS", "127.0.0.1:1")
    (tmp_path / "flags").mkdir()
    return Path("flags")


@pytest.mark.parametrize(
    ("text", "options", "code"),
    [
        (EXAMPLE, ["--strict"], ExitCode.FINE),
        (EXAMPLE.replace("unanswered_requests:", "#"), ["--strict"], ExitCode.FINE),
        (LATE, [], ExitCode.WRONG),
        (UNPLANNED, [], ExitCode.FINE),
        (UNPLANNED, ["--strict"], ExitCode.WRONG),
        (EXAMPLE, ["--as-of", "2026-07-01"], ExitCode.WRONG),
        ("flag: [", [], ExitCode.WRONG),
    ],
)
def test_the_exit_code_shows_whether_something_is_wrong(
    flags: Path, contracts: Run, text: str, options: list[str], code: ExitCode
) -> None:
    (flags / "a.yaml").write_text(text)
    ended = contracts("check", "--as-of", "2026-06-20", *options)
    assert ended.code == code


def test_one_run_finds_all_errors_of_a_new_file(flags: Path, contracts: Run) -> None:
    text = """\
flag:
  key: answers
  type: json
  variations:
    control: {modelRoute: a, promptVersion: v1, retrievalProfile: r}
    candidate: {modelRoute: b, promptVersion: v1, retrivalProfile: r}
  assignment: {unit: user_id}
  rollback: {defaultVariation: contrl}
experiment:
  key: answers_1
  decisionDate: soon
  metrics:
    good: {event: done, field: ok, kind: proportion, aggregate: any, window: 30m, goal: increase}
    latency: {event: done, field: ms, kind: mean, aggregate: max, window: 30, goal: decrease}
  primaryMetric: good
  guardrailMetrics: [latency]
"""
    (flags / "new.yaml").write_text(text)
    ended = contracts("check", "--as-of", "2026-06-20")
    assert ended.code == ExitCode.WRONG
    *lines, summary = ended.out.splitlines()
    errors = [line.split(": ")[:3] for line in lines if " error[" in line]
    assert errors == [
        ["flags/new.yaml:6", "error[invalid]", "flag.variations.candidate.retrivalProfile"],
        ["flags/new.yaml:8", "error[invalid]", "flag.rollback.defaultVariation"],
        ["flags/new.yaml:9", "error[cleanup]", "experiment.cleanup"],
        ["flags/new.yaml:9", "error[owner]", "experiment.owner"],
        ["flags/new.yaml:9", "error[rollback-rules]", "experiment.rollbackWhen"],
        ["flags/new.yaml:11", "error[invalid]", "experiment.decisionDate"],
        ["flags/new.yaml:14", "error[invalid]", "experiment.metrics.latency.window"],
    ]
    assert summary == f"1 file, 7 errors, {len(lines) - 10} warnings"  # and three notes


def test_a_table_that_cannot_be_read_from_here_is_a_warning(flags: Path, contracts: Run) -> None:
    event = "event: support_conversation_outcome, field: estimatedCost"
    (flags / "a.yaml").write_text(EXAMPLE.replace(event, "table: c.csv, columns: {unit: id, time: at, value: cost}"))
    ended = contracts("check", "--as-of", "2026-06-20")
    assert ended.code == ExitCode.FINE
    assert "metrics.cost.table: cannot be read from here: there is no file" in ended.out


def test_the_json_has_every_finding(flags: Path, contracts: Run) -> None:
    (flags / "a.yaml").write_text(LATE)
    ended = contracts("check", "--json", "--as-of", "2026-06-20")
    assert ended.code == ExitCode.WRONG
    assert json.loads(ended.out) == [
        {
            "rule": "decision-date",
            "severity": "error",
            "file": "flags/a.yaml",
            "line": 33,
            "field": "experiment.decisionDate",
            "message": "2026-06-19 has passed; decide and add the state cleanup, or set a new date",
        }
    ]


def test_the_shipped_examples_break_no_rule(checkout: Path) -> None:
    assert check_files(read_flag_texts([checkout / "examples"]), DURING)[0] == []


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["nowhere"], "nowhere: does not exist; create it, or name a flag file"),
        (["flags"], "flags: no flag file (*.yaml) found; add one"),
        (["--as-of", "tomorrow"], "--as-of tomorrow: is not a date; write it as 2026-06-07"),
    ],
)
def test_a_usage_error_is_reported_in_one_line(
    flags: Path,
    contracts: Run,
    arguments: list[str],
    expected: str,
) -> None:
    (flags / "a.yaml").write_text(EXAMPLE) if "--as-of" in arguments else None
    ended = contracts("check", *arguments)
    assert ended.code == ExitCode.USAGE
    assert expected in complaint(ended)


def test_a_broken_file_does_not_stop_the_check_of_other_files(flags: Path) -> None:
    (flags / "1.yaml").write_text("")
    (flags / "2.yaml").write_bytes(b"flag:\n  key: \xff\n")
    (flags / "3.yml").write_text("a" * 300_000)
    (flags / "4.yaml").symlink_to("nowhere")
    os.mkfifo(flags / "5.yaml")
    (flags / "6.yaml").write_text(EXAMPLE)
    (flags / "7.yaml").write_text(EXAMPLE)
    (flags / ".hidden.yaml").write_text("flag: [")
    (flags / "note.txt").write_text("flag: [")
    findings, contracts = check_files(read_flag_texts([flags]), DURING)
    assert [(each.file, each.line, each.rule) for each in findings] == [
        ("flags/1.yaml", 1, "invalid"),
        ("flags/2.yaml", 2, "invalid"),
        ("flags/3.yml", 0, "invalid"),
        ("flags/4.yaml", 0, "invalid"),
        ("flags/5.yaml", 0, "invalid"),
        ("flags/7.yaml", 3, "invalid"),
    ]
    assert findings[-1].message.endswith("is also the key in flags/6.yaml; remove one of the files")
    assert [contract.file for contract in contracts] == ["flags/6.yaml"]


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS refuses file names that are not UTF-8")
def test_file_names_are_escaped_for_the_terminal(flags: Path, contracts: Run) -> None:
    (flags / os.fsdecode(b"x\xff\n\x1b.yaml")).write_text("")
    ended = contracts("check")
    assert ended.code == ExitCode.WRONG
    assert ended.out.startswith(r"flags/x\udcff\n\x1b.yaml:1: error[invalid]: file: is empty")


@pytest.mark.nightly
@pytest.mark.slow
def test_files_are_checked_although_no_broker_answers(
    flags: Path, contracts: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    (flags / "a.yaml").write_text(LATE)
    monkeypatch.setattr("runtime.kafka.topics.TIMEOUT_S", 0.1)
    ended = contracts("check", "--kafka", "--as-of", "2026-06-20")
    assert ended.code == ExitCode.UNREACHABLE
    assert "error[decision-date]" in ended.out
    assert "no Kafka broker answers" in ended.err


def test_the_pre_commit_hook_checks_flag_files(checkout: Path) -> None:
    [hook] = yaml.safe_load((checkout / ".pre-commit-hooks.yaml").read_text())
    assert hook["entry"] == "evidence contracts check"


def test_source_files_are_checked_beside_flag_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tickets.yaml").write_text("topic: tickets\nevents:\n  - {kind: outcome, set: {event: closed}}\n")
    monkeypatch.setenv("EVIDENCE_SOURCES", str(tmp_path))
    monkeypatch.setenv("EVIDENCE_FLAGS", str(tmp_path / "none"))
    for paths in ([], [str(tmp_path)]):
        result = CliRunner().invoke(contracts_app, ["check", *paths])
        assert result.exit_code == 1
        assert "tickets.yaml:3: error[invalid]: events.0: has no unitId" in result.stdout
