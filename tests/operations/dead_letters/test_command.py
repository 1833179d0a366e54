"""Errors of `evidence dlq` are one line, and it shows no forgotten record."""

import sys
from pathlib import Path

import pytest

from cli.console import ExitCode
from cli.main import main
from operations.forget.request import ErasureRequest
from tests.support.commands import run_here
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.dead_letters.letters import letter, topics_with
from tests.support.pipeline.lab import outcome


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        pytest.param(["ls", "--since", "soon"], "'soon' is not a time", id="time"),
        pytest.param(["ls", "--reason", "lat"], "'lat' is not a reason", id="reason"),
        pytest.param(["show", "outcomes"], "'outcomes' is not the position of a record", id="place"),
        pytest.param(["replay"], "EVIDENCE_FLAGS", id="no flag files"),
    ],
)
def test_a_wrong_argument_is_an_error_in_one_line(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    expected: str,
) -> None:
    monkeypatch.setenv("EVIDENCE_FLAGS", str(tmp_path / "flags"))
    monkeypatch.setattr(sys, "argv", ["evidence", "dlq", *arguments])
    with pytest.raises(SystemExit) as ended:
        main()
    output = capsys.readouterr()
    assert (ended.value.code, output.out) == (ExitCode.USAGE, "")
    [line] = output.err.splitlines()
    assert expected in line


def test_the_record_of_a_forgotten_unit_is_neither_listed_nor_shown(tmp_path, monkeypatch):
    lab = lab_on_disk(tmp_path / "lake")
    values = [outcome(unit, 1, flagKey="other") for unit in ("ada", "bob")]
    lab.publish("outcomes", *values)
    lab.checkpoint(lab.reader(), close=False)
    ErasureRequest(str(tmp_path / "lake"), ["ada"], clock=lab.clock, new_id=lab.new_id).run(lambda: "")
    letters = [letter(value, offset) for offset, value in enumerate(values)]
    monkeypatch.setattr("cli.dlq.cli.KafkaReader", lambda _: topics_with(letters))

    def dlq(*arguments):
        ended = run_here({"EVIDENCE_LAKE": str(tmp_path / "lake")}, "dlq", *arguments)
        return ended.stdout + ended.stderr

    assert (
        dlq("show", "outcomes/0/0")
        == "evidence: the record outcomes/0/0 names a forgotten unit, so it is not shown; it needs no replay\n"
    )
    assert '"unitId": "bob"' in " ".join(dlq("show", "outcomes/0/1").split())
    assert '"letters": 1,' in dlq("ls", "--json")
