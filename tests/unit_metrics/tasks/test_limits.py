"""Tasks share the memory and the disk that their process may use."""

from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import numpy as np
import pytest

from contracts.errors import SettingsError
from unit_metrics.tasks.engine import count_threads
from unit_metrics.tasks.limits import DISK_LIMIT_VARIABLE, DiskBudget
from unit_metrics.tasks.scratch import ScratchBlocks

MB = 10**6


@pytest.fixture
def disk(monkeypatch):
    monkeypatch.setenv(DISK_LIMIT_VARIABLE, "20MB")
    return DiskBudget()


def granted(disk, wanted):
    with disk.reserve(wanted) as reservation:
        return reservation.size


@pytest.mark.parametrize(
    ("limit", "free", "expected"),
    [("", 50_000, 2_000), ("", 1_000, 500), ("3GB", 50_000, 1_500), ("3GB", 1_000, 500), ("9GB", 50_000, 4_000)],
)
def test_a_task_gets_up_to_half_of_the_limit_and_of_the_free_space(disk, monkeypatch, limit, free, expected):
    monkeypatch.setenv(DISK_LIMIT_VARIABLE, limit)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free * MB))
    assert granted(disk, 4_000 * MB) == expected * MB


def test_a_task_waits_only_if_it_does_not_fit_beside_the_others(disk):
    with ThreadPoolExecutor(1) as thread:
        with disk.reserve(6 * MB):
            assert thread.submit(granted, disk, 4 * MB).result(60) == 4 * MB
            larger = thread.submit(granted, disk, 5 * MB)
            assert wait([larger], 0.05).not_done
        assert larger.result(60) == 5 * MB


def test_kept_results_count_until_they_are_closed_or_dropped(disk, monkeypatch):
    monkeypatch.setattr("unit_metrics.tasks.scratch.DISK", disk)
    closed, dropped = (ScratchBlocks([np.zeros(4 * MB, np.uint8)]) for _ in range(2))
    assert granted(disk, 99 * MB) == 6 * MB
    closed.close()
    del dropped
    assert granted(disk, 99 * MB) == 10 * MB


@pytest.mark.parametrize(("written", "gives_up"), [(14, False), (15, True)])
def test_a_task_may_exceed_its_estimate_up_to_three_quarters_of_the_limit(disk, written, gives_up):
    with disk.reserve(MB) as reservation:
        reservation.written = written * MB
        assert disk.must_give_up(reservation) == gives_up


def test_a_limit_that_is_no_size_names_its_setting(disk, monkeypatch):
    monkeypatch.setenv(DISK_LIMIT_VARIABLE, "3Gi")
    with pytest.raises(SettingsError, match="EVIDENCE_READOUT_DISK_LIMIT: not a size; write"):
        granted(disk, 1)


@pytest.mark.parametrize(("megabytes", "threads"), [(100, 1), (999, 1), (1_000, 2)])
def test_the_memory_of_a_container_limits_the_threads(tmp_path, monkeypatch, megabytes, threads):
    (tmp_path / "memory.stat").write_text("active_file 0\ninactive_file 0\n")
    (tmp_path / "memory.current").write_text("0")
    (tmp_path / "memory.max").write_text(str(megabytes * MB))
    monkeypatch.setattr("unit_metrics.tasks.limits.CONTAINER", tmp_path)
    monkeypatch.setattr("os.process_cpu_count", lambda: 8)
    assert count_threads() == threads
