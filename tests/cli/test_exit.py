"""Commands end quietly, with all their output written."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import EVIDENCE, run
from tests.support.readout.lakes import experiment, written


def print_version(stdout: int) -> subprocess.CompletedProcess[str]:
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    command = [*EVIDENCE, "--version"]
    return subprocess.run(command, env=buffered, stdout=stdout, stderr=subprocess.PIPE, text=True, check=False)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_output_that_cannot_be_written_is_an_error() -> None:
    with Path("/dev/full").open("wb") as full:
        ended = print_version(full.fileno())
    assert "No space left on device" in ended.stderr
    assert ended.returncode != 0


def test_a_closed_pipe_is_not_an_error() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    ended = print_version(writing)
    os.close(writing)
    assert (ended.stderr, ended.returncode) == ("", 0)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("arguments", [("readout", "answers"), ("query", "FROM facts")])
def test_duckdb_reports_no_leaks_at_exit(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    ended = run({"EVIDENCE_LAKE": str(written(tmp_path, experiment(10)))}, *arguments)
    assert (ended.stderr, ended.returncode) == ("", 0)
