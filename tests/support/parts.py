"""Divides the tests into the parts of `.ci/run`, by the tools that they need, and into selections, by when they run.

The hosted workflows run each part as a job that installs only its own tools. `part_of` returns one part for any test,
and `selection_of` one selection, so no test is lost or runs twice.
"""

import re
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import Final

import pytest


class Part(StrEnum):
    """A part of `.ci/run`. Each slow part has the tools of the slow parts before it."""

    QUICK = "quick"
    """The tests of `make test`."""
    COMPUTE = "compute"
    """Slow tests that need only Python."""
    BROKERS = "brokers"
    """Tests that need the embedded broker or Apache Kafka."""
    PROGRAMS = "programs"
    """Tests that need Chromium, Go, MinIO, Node.js or Prometheus, and perhaps a broker."""


class Selection(StrEnum):
    """When CI runs a test."""

    COMMIT = "commit"
    """For each commit, in `.ci/run`."""
    NIGHTLY = "nightly"
    """Only in `.ci/run all`: each night, and for a release."""


COLLECTED: Final = pytest.StashKey[list[pytest.Item]]()
"""The key of all collected tests in pytest's `config.stash`, including the tests that `-m` deselects."""

_BROKER_MARKS: Final = frozenset({"embedded", "kafka"})
_PROGRAM_FIXTURES: Final = frozenset({"browser", "node"})

_SLOW_FILE: Final = re.compile(r"^pytestmark = \[?pytest\.mark\.slow\b", re.MULTILINE)
"""Matches the line that marks all tests of a file as slow."""

_FINDS_KAFKA: Final = re.compile(r"\bkafka_jars\b")
_FINDS_PROGRAM: Final = re.compile(
    r'shutil\.which\(|getfixturevalue\("(browser|node)"\)|\bminio_server\b|tests\.support\.deployment\.prometheus'
)
"""These match a file that finds a tool without declaring a fixture. Any slow test in that file may need the tool."""


def part_of(item: pytest.Item) -> Part:
    """Return the first part that has all the tools of a test."""
    fixtures = getattr(item, "fixturenames", ())
    if _PROGRAM_FIXTURES.intersection(fixtures):
        return Part.PROGRAMS

    needs_broker = uses_broker(item) or "start_apache" in fixtures
    is_marked_slow = any(mark.name == "slow" for mark in item.iter_markers()) or is_slow_file(item.path)
    if not (needs_broker or is_marked_slow):
        return Part.QUICK

    if _contains(item.path, _FINDS_PROGRAM):
        return Part.PROGRAMS
    if needs_broker or _contains(item.path, _FINDS_KAFKA):
        return Part.BROKERS
    return Part.COMPUTE


def selection_of(item: pytest.Item) -> Selection:
    """Return `NIGHTLY` for a slow test that has the mark `nightly`, or whose file has it.

    The cases whose IDs are in the mark's `except_for` run for each commit, as do all quick tests.
    """
    mark = next((mark for mark in item.iter_markers() if mark.name == "nightly"), None)
    if mark is None or part_of(item) is Part.QUICK or case_id(item) in mark.kwargs.get("except_for", ()):
        return Selection.COMMIT
    return Selection.NIGHTLY


def case_id(item: pytest.Item) -> str:
    """Return the ID of a case of a parametrized test: `flagd` for `test_rollback[flagd]`."""
    return item.name.partition("[")[2].removesuffix("]")


def uses_broker(item: pytest.Item) -> bool:
    return any(mark.name in _BROKER_MARKS for mark in item.iter_markers())


def is_slow_file(file: Path) -> bool:
    """Return whether a file marks all its tests as slow, without importing it."""
    return _contains(file, _SLOW_FILE)


@cache
def _contains(file: Path, pattern: re.Pattern[str]) -> bool:
    return pattern.search(file.read_text("utf-8")) is not None
