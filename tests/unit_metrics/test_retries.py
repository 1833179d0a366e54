"""A read continues through the compactions of many partitions, and ends if something else is wrong."""

from itertools import count, repeat

import pytest

from contracts.errors import FilesReplaced
from unit_metrics.lake.retries import PATIENCE_S, TRIES, retry_on_compaction


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr("unit_metrics.lake.retries.PAUSE_S", 0)


def failing_for(files):
    """Return a read function that fails once for each of the given files, and then succeeds."""

    def read():
        for file in files:
            raise FilesReplaced(f"{file} was replaced")
        return "rows"

    return read


def test_a_read_keeps_retrying_while_each_partition_is_compacted():
    assert retry_on_compaction(failing_for(iter(range(48)))) == "rows"


def test_a_file_that_is_missing_each_time_is_an_error():
    assert retry_on_compaction(failing_for(repeat("typo", TRIES - 1))) == "rows"
    with pytest.raises(FilesReplaced, match="typo"):
        retry_on_compaction(failing_for(repeat("typo", TRIES)))


def test_a_read_gives_up_if_compactions_never_stop():
    with pytest.raises(FilesReplaced):
        retry_on_compaction(failing_for(count()), clock=count(1, PATIENCE_S / 10).__next__)
