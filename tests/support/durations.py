"""A pytest plugin that records the CPU time of each test, if pytest is given `--durations`.

On busy cores, wall time mostly shows what else was running. A test's CPU time includes its fixtures and child
processes. A broker that tests share counts for the test after which it ends.
"""

import os
from collections import Counter
from collections.abc import Iterator
from typing import Final

import pytest

from tests.support import ROOT, forked_commands

RECORD: Final = ROOT / "build" / "cpu-seconds.tsv"
"""Gets a line for each test as soon as it ends: its CPU time, its wall time, and its ID."""


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("durations") is not None:
        is_xdist_worker = hasattr(config, "workerinput")
        config.pluginmanager.register(_Meter())
        if not is_xdist_worker:
            config.pluginmanager.register(_Record())


class _Meter:
    """Adds the CPU time since the previous report to each report. Reports pass from xdist's workers with it."""

    def pytest_collection_finish(self) -> None:
        self._counted = _cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Iterator[None]:
        report = yield
        now = _cpu_seconds()
        report.cpu = now - self._counted
        self._counted = now
        return report


class _Record:
    """Writes `RECORD`, and lists the dearest tests and files at the end."""

    def __init__(self) -> None:
        self._cpu = Counter[str]()
        self._wall = Counter[str]()
        RECORD.parent.mkdir(exist_ok=True)
        RECORD.write_text("")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        self._cpu[test] += getattr(report, "cpu", 0)  # a crashed worker reports none
        self._wall[test] += report.duration
        if report.when == "teardown":
            with RECORD.open("a") as record:
                record.write(f"{self._cpu[test]:.2f}\t{self._wall[test]:.2f}\t{test}\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        files = Counter[str]()
        for test, seconds in self._cpu.items():
            files[test.partition("::")[0]] += seconds

        for kind, costs in (("tests", self._cpu), ("files", files)):
            terminalreporter.section(f"{kind} with the most CPU time, of {costs.total():.0f}s")
            for name, seconds in costs.most_common(config.getoption("durations") or None):
                terminalreporter.line(f"{seconds:6.1f}s {name}")


def _cpu_seconds() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system + forked_commands.cpu_seconds()
