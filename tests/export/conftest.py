"""Chooses the layout of the exported days."""

import pytest

from export.hours import file_plan


@pytest.fixture
def large_day():
    """Give the records from which a day has a file per hour. Such files show most exactly what a round rewrites."""
    return 0


@pytest.fixture(autouse=True)
def _limit_whole_days(large_day, monkeypatch):
    monkeypatch.setattr(file_plan, "LARGE_DAY", large_day)
