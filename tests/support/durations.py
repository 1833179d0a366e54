"""A pytest plugin that adds the slowest files to the report of `--durations`."""

from collections import Counter

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    count = config.getoption("durations")
    if count is None:
        return

    seconds = Counter[str]()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration

    terminalreporter.section(f"slowest files, of {seconds.total():.0f}s in all processes")
    for file, duration in seconds.most_common(count or None):
        terminalreporter.line(f"{duration:6.1f}s {file}")
