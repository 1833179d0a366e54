"""A readout that dies or outgrows its limits fails alone, and the next one works. Children import this module."""

import os
import resource
import signal
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from contracts.errors import ContractError, EvidenceError, ReadoutAborted
from operations.readout_jobs.isolation.processes import MAX_IDLE_MEMORY, MEMORY_RESERVE, ReadoutProcesses
from tests.support import ROOT
from tests.support.waiting import until
from unit_metrics.tasks.limits import DISK, memory_left_in
from unit_metrics.tasks.supervision import disk_of_others, report_progress

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

KEPT = []


@pytest.fixture
def processes(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    processes = ReadoutProcesses(1, disk_limit=5_000_000, has_low_priority=True, container=tmp_path)
    yield processes
    processes.stop()


def limit_container(container, left, cached=0):
    (container / "memory.stat").write_text(f"active_file {cached}\ninactive_file {cached}\n")
    (container / "memory.current").write_text(str(10**9 - left))
    (container / "memory.max").write_text(str(10**9))


def hang():
    threading.Event().wait()


def keep_memory(size):
    KEPT.append(b"x" * size)
    return os.getpid()


def starve():
    resource.setrlimit(resource.RLIMIT_AS, (4 * 10**9, 4 * 10**9))
    keep_memory(5 * 10**9)


def write_file(opener, size, seconds):
    with opener() as file:
        file.write(bytes(size))
        file.flush()
        threading.Event().wait(seconds)


def reject_file():
    raise ContractError("a.yaml", 3, "flag", "is missing")


@pytest.mark.nightly
def test_one_child_with_a_low_priority_answers_all_calls_and_is_the_first_choice_of_the_kernel(processes):
    child = processes.run("a", os.getpid)
    with pytest.raises(ContractError, match=r"^a\.yaml:3: flag: is missing$"):
        processes.run("a", reject_file)
    with pytest.raises(EvidenceError, match=r"internal error occurred \(ValueError\)"):
        processes.run("a", partial(int, "x"))
    assert processes.run("b", os.getpid) == child != os.getpid()
    assert Path(f"/proc/{child}/oom_score_adj").read_text() == "1000\n"
    assert os.getpriority(os.PRIO_PROCESS, child) >= 10


@pytest.mark.nightly
def test_a_killed_readout_is_logged_once_and_its_cpu_time_counts(processes, caplog):
    for _ in range(2):
        with pytest.raises(ReadoutAborted, match="was killed, probably for lack of memory"):
            processes.run("a", partial(signal.raise_signal, signal.SIGKILL))
    assert len(caplog.messages) == 1
    assert processes.cpu_s > 0
    assert processes.run("a", partial(int, "7")) == 7


@pytest.mark.nightly
def test_a_child_that_dies_while_idle_fails_no_readout(processes):
    child = processes.run("a", os.getpid)
    os.kill(child, signal.SIGKILL)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    assert processes.run("a", os.getpid) != child


@pytest.mark.nightly
def test_a_failed_allocation_aborts_the_readout(processes):
    with pytest.raises(ReadoutAborted, match="ran out of memory"):
        processes.run("a", starve)


def test_a_readout_is_killed_before_its_container_is_full(processes, tmp_path):
    limit_container(tmp_path, left=MEMORY_RESERVE)
    child = processes.run("a", os.getpid)
    limit_container(tmp_path, left=MEMORY_RESERVE - 1)
    with pytest.raises(ReadoutAborted, match="raise the container's memory limit"):
        processes.run("a", hang)
    assert not Path(f"/proc/{child}").exists()


def test_cached_files_count_as_free_memory(tmp_path):
    limit_container(tmp_path, left=5, cached=100)
    assert memory_left_in(tmp_path) == 205
    (tmp_path / "memory.max").write_text("max")
    assert memory_left_in(tmp_path) == sys.maxsize


@pytest.mark.nightly
@pytest.mark.parametrize("opener", [tempfile.TemporaryFile, tempfile.NamedTemporaryFile])
def test_a_readout_is_killed_when_its_temporary_files_exceed_the_limit(processes, opener):
    directory = processes.run("a", tempfile.gettempdir)
    processes.run("a", partial(write_file, opener, 5_000_000, 0.3))
    with pytest.raises(ReadoutAborted, match="over 5 MB of temporary files"):
        processes.run("a", partial(write_file, opener, 5_000_001, 60))
    assert not Path(directory).exists()


def test_a_child_plans_its_tasks_with_the_limit_that_its_parent_enforces(processes):
    assert processes.run("a", partial(os.getenv, "EVIDENCE_READOUT_DISK_LIMIT")) == "5000000"


def write_files(count):
    for size in range(count):
        write_file(tempfile.TemporaryFile, size, 0.1)
    return count


@pytest.mark.nightly
def test_a_long_readout_is_killed_only_if_it_makes_no_progress(processes, monkeypatch):
    processes.run("a", partial(write_files, 0))
    monkeypatch.setattr("operations.readout_jobs.isolation.processes._MAX_STALL_S", 2)
    assert processes.run("a", partial(write_files, 25)) == 25
    with pytest.raises(ReadoutAborted, match="has made no progress"):
        processes.run("a", hang)


def finish_remote_tasks(count):
    for _ in range(count):
        threading.Event().wait(0.1)
        report_progress()
    return count


@pytest.mark.nightly
def test_tasks_that_finish_on_a_cluster_count_as_progress(processes, monkeypatch):
    processes.run("a", partial(finish_remote_tasks, 0))
    monkeypatch.setattr("operations.readout_jobs.isolation.processes._MAX_STALL_S", 2)
    assert processes.run("a", partial(finish_remote_tasks, 25)) == 25


def reserve_beside(size):
    until(lambda: disk_of_others() == size)
    with DISK.reserve(10**9) as reservation:
        return reservation.size


def outgrow_the_rest(size):
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(bytes(size))
        until(lambda: not disk_of_others())


@pytest.mark.nightly
def test_readouts_that_run_together_share_the_disk_limit(processes):
    others = ReadoutProcesses(1, disk_limit=5_000_000)
    with ThreadPoolExecutor(1) as thread:
        try:
            large = thread.submit(others.run, "large", partial(write_file, tempfile.TemporaryFile, 4_000_000, 600))
            assert processes.run("small", partial(reserve_beside, 4_000_020)) == 499_990  # with the parent's message
            processes.run("small", partial(outgrow_the_rest, 1_000_000))
            assert "over 5 MB of temporary files" in str(large.exception(60))
        finally:
            others.stop()


@pytest.mark.nightly
def test_a_child_that_keeps_much_memory_is_replaced(processes):
    child = processes.run("a", partial(keep_memory, MAX_IDLE_MEMORY // 2))
    assert processes.run("a", partial(keep_memory, MAX_IDLE_MEMORY // 2)) == child
    assert processes.run("a", os.getpid) != child


def test_stopping_ends_a_running_readout_silently(processes, caplog):
    processes.run("a", os.getpid)
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(processes.run, "a", hang)
        processes.stop()
        assert isinstance(running.exception(60), ReadoutAborted)
    assert not caplog.messages


@pytest.mark.nightly
def test_a_busy_child_does_not_outlive_a_killed_parent():
    code = (
        "import os, signal, threading; from operations.readout_jobs.isolation.processes import ReadoutProcesses as P"
        "; p = P(1, None)"
        "; print(p.run('a', os.getpid), flush=True); threading.Timer(0.3, signal.raise_signal, [9]).start()"
        "; p.run('a', signal.pause)"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, cwd=ROOT, timeout=60, check=False)
    assert ended.returncode == -signal.SIGKILL
    until(lambda: not [*Path(f"/proc/{int(ended.stdout)}/fd").glob("*")], 30, "the end of the child")


def fill_container_when_told(container):
    (container / "started").touch()
    until((container / "go").exists)
    limit_container(container, MEMORY_RESERVE - 1)
    threading.Event().wait(60)


def test_a_larger_idle_child_does_not_keep_a_readout_from_being_aborted(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    processes = ReadoutProcesses(2, disk_limit=None, container=tmp_path)
    with ThreadPoolExecutor() as pool:
        try:
            busy = pool.submit(processes.run, "small", partial(fill_container_when_told, tmp_path))
            until((tmp_path / "started").exists)
            processes.run("large", partial(keep_memory, 50_000_000))
            (tmp_path / "go").touch()
            with pytest.raises(ReadoutAborted, match="more memory than the container has"):
                busy.result()
        finally:
            processes.stop()
