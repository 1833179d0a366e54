"""Runs the `evidence` command as a child process, configured by environment variables as in production."""

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Final

import pytest
from pydantic import SecretStr

from cli.main import main
from contracts.durations import parse_duration
from runtime.settings import PREFIX, Settings
from tests.support import ROOT
from tests.support.forked_commands import can_fork, run_forked
from tests.support.lake.declared_folders import watching_lake
from tests.support.setting_rows import describe_settings

EVIDENCE: Final = (sys.executable, "-c", "from cli.main import command; command()")
PYTHONPATH: Final = str(ROOT)
TIMEOUT_S: Final = 120.0
STOP_S: Final = 60.0


def environment(settings: Settings) -> dict[str, str]:
    """Return `settings` as environment variables."""
    values = {f"{PREFIX}{name.upper()}": getattr(settings, name) for name in Settings.model_fields}
    return {name: _text(name, value) for name, value in values.items() if value is not None}


def run(
    variables: Mapping[str, str], *arguments: str, timeout_s: float = TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    """Run a command and wait until it ends. It is forked where that is safe."""
    with watching_lake(variables):
        if can_fork(arguments, variables):
            return run_forked(arguments, inherited() | dict(variables), timeout_s)
        return subprocess.run(
            [*EVIDENCE, *arguments],
            env=inherited() | dict(variables),
            capture_output=True,
            text=True,
            check=False,
            timeout=timeout_s,
        )


def run_here(variables: Mapping[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    """Like `run`, but in this process, which saves the seconds of its imports. Not for workers and servers."""
    out, err = StringIO(), StringIO()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(out), redirect_stderr(err):
        for name, value in variables.items():
            patch.setenv(name, value)
        patch.setattr(sys, "argv", ["evidence", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
    return subprocess.CompletedProcess(arguments, int(ended.value.code or 0), out.getvalue(), err.getvalue())


@contextmanager
def running(variables: Mapping[str, str], *arguments: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in the background, with its output in `log`; kill it at the end of the block."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            [*EVIDENCE, *arguments], env=inherited() | dict(variables), stdout=output, stderr=subprocess.STDOUT
        )
    try:
        with watching_lake(variables):
            yield process
    finally:
        process.kill()
        process.wait(STOP_S)


def inherited() -> dict[str, str]:
    """Return this process's environment without EVIDENCE_* and COLUMNS, and with `PYTHONPATH`."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith((PREFIX, "COLUMNS"))}
    return kept | {"PYTHONPATH": PYTHONPATH}


def _text(name: str, value: object) -> str:
    if isinstance(value, SecretStr):
        return value.get_secret_value()
    return f"{value}us" if name in DURATIONS else str(value)


def _is_duration(text: str) -> bool:
    try:
        parse_duration(text)
    except ValueError:
        return False
    return True


DURATIONS: Final = {
    *("EVIDENCE_KEEP_EVENTS", "EVIDENCE_KEEP_FACTS"),  # off by default
    *(row.name for row in describe_settings() if _is_duration(row.default)),
}
