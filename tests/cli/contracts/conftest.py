"""Runs `evidence contracts`."""

import sys

import pytest

from cli.main import main
from tests.support.cli_results import Ended, Run


@pytest.fixture
def contracts(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Give a function that runs a command of `evidence contracts` in this process."""

    def run(*arguments: str) -> Ended:
        monkeypatch.setattr(sys, "argv", ["evidence", "contracts", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
        return Ended(int(ended.value.code or 0), *capsys.readouterr())

    return run
