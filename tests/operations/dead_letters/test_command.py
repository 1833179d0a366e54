"""Errors of `evidence dlq` are one line."""

import sys
from pathlib import Path

import pytest

from cli.console import ExitCode
from cli.main import main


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
