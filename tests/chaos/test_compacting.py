"""Compactions that are killed or suspended at their steps, without Kafka."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import duckdb
import pytest

from operations.audit.audit import audit
from sinks.storage import LocalStorage
from tests.support import ROOT
from tests.support.chaos.forms import long_form
from tests.support.chaos.points import COMPACTING, Plan
from tests.support.commands import PYTHONPATH
from tests.support.lake.auditing import topics_of
from tests.support.lake.compacting import compact_lake, copy_lake, lab_with_small_files
from tests.support.waiting import until
from unit_metrics.views import connect

pytestmark = pytest.mark.slow

END_S = 60.0


@contextmanager
def compaction(lake: Path, plan: Plan) -> Iterator[subprocess.Popen[bytes]]:
    """Compact a lake with small files in a process with a fault; kill it at the end of the block."""
    copy_lake(lab_with_small_files().storage, LocalStorage(lake))
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.support.chaos.compaction", str(lake)],
        env=os.environ | plan.variables() | {"PYTHONPATH": PYTHONPATH},
        cwd=ROOT,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def all_rows(lake: Path) -> list[str]:
    """Return the rows of all tables, as a query finds them."""
    with connect(lake) as connection:
        tables = ("facts", "events", "unjoined", "refused")
        return [repr(row) for table in tables for row in sorted(connection.table(table).fetchall(), key=repr)]


def assert_not_wrong(lake: Path, before: list[str]) -> None:
    """Assert that a query finds the same rows as before, or fails because files are being replaced."""
    with suppress(duckdb.InvalidInputException):
        assert all_rows(lake) == before


def assert_next_compaction_finishes(lake: Path, before: list[str]) -> None:
    """Assert that the next compaction does the rest, and that the audit finds nothing wrong."""
    compact_lake(LocalStorage(lake))
    assert all_rows(lake) == before
    assert len([*(lake / "tables" / "facts" / "dt=2026-06-07").iterdir()]) == 1
    found = audit(LocalStorage(lake), topics_of(lab_with_small_files()))
    assert found.clean, [*found.lines()]


@pytest.fixture
def before(tmp_path: Path) -> list[str]:
    copy_lake(lab_with_small_files().storage, LocalStorage(tmp_path / "untouched"))
    return all_rows(tmp_path / "untouched")


@long_form  # tests/sinks/test_compaction.py has a crash at any call, in memory
def test_compaction_survives_a_kill_at_every_step(tmp_path: Path, before: list[str]) -> None:
    for number, point in enumerate(COMPACTING):
        lake = tmp_path / str(number)
        with compaction(lake, Plan(point)) as process:
            assert process.wait(END_S) == -signal.SIGKILL, point
        assert_not_wrong(lake, before)
        assert_next_compaction_finishes(lake, before)


@pytest.mark.nightly
def test_a_suspended_compaction_changes_nothing_when_it_resumes(tmp_path: Path, before: list[str]) -> None:
    lake = tmp_path / "lake"
    with compaction(lake, Plan("before compact publish/delete 1", signal=signal.SIGSTOP)) as process:
        until(lambda: stopped(process), END_S, "it hangs")
        assert_not_wrong(lake, before)
        assert_next_compaction_finishes(lake, before)
        there = sorted((lake / "tables").rglob("*"))
        process.send_signal(signal.SIGCONT)
        assert process.wait(END_S) == 0
        assert sorted((lake / "tables").rglob("*")) == there
    assert all_rows(lake) == before


def stopped(process: subprocess.Popen[bytes]) -> bool:
    """Return whether the process was suspended since the last call."""
    _, status = os.waitpid(process.pid, os.WNOHANG | os.WUNTRACED)
    return os.WIFSTOPPED(status)
