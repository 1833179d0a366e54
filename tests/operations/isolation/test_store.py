"""The child processes of a command fill its store, and the command empties it."""

import os
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from msgspec import to_builtins

from export.export import TableExport
from export.process import ExportProcess
from operations.readout_jobs.compute import compute_readout, compute_to_store
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from operations.serve.content import render_readout
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.maintenance.forgetting import UnitRemover
from sinks.storage.temporary import process_directory
from tests.support.readout.ramp import nearly
from tests.support.readout.releases import Play, at
from tests.support.waiting import until
from unit_metrics.cache.store_directory import STORE_VARIABLE, StoreDirectory, list_files, size_of

pytestmark = pytest.mark.slow


@pytest.fixture
def play(tmp_path):
    play = Play(tmp_path / "lake")
    play.traffic(0, 0.5, 200)
    play.work()
    return play


def stored_files(store):
    return sorted(file.path for file in list_files(store.open()))


def has_text(directory, text):
    def read(path):
        try:
            return path.read_bytes()
        except FileNotFoundError:
            return b""

    return any(text in read(file.path) for file in list_files(directory))


def run_in_new_child(function, store, disk_limit=None):
    processes = ReadoutProcesses(1, disk_limit, store)
    try:
        return processes.run("route", function)
    finally:
        processes.stop()


@pytest.mark.nightly
def test_the_responder_and_the_server_use_the_same_files_in_each_new_child(play):
    settings = Settings(lake=str(play.root))
    with closing(StoreDirectory(settings.lake, None)) as store:
        result, _ = run_in_new_child(partial(compute_to_store, settings, "route", at(1)), store)
        files = stored_files(store)
        assert to_builtins(result) == nearly(to_builtins(compute_readout(settings, "route", at(1))))

        for path in files[1:]:
            path.unlink()
        run_in_new_child(partial(render_readout, settings, "route", None), store)
        assert stored_files(store) == files != []
    assert not any(path.exists() for path in files)


@pytest.mark.nightly
def test_a_forgotten_unit_leaves_the_store_of_an_export_that_reads_nothing(play, tmp_path, monkeypatch):
    monkeypatch.setattr("unit_metrics.cache.store_directory.CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr("export.process.POLL_INTERVAL", 3_600_000_000)
    settings = Settings(lake=str(play.root))
    export = TableExport(settings, str(tmp_path / "tables"), "parquet", Clock())
    process = ExportProcess(settings, export, every=3_600_000_000)
    stop = threading.Event()
    thread = threading.Thread(target=process.run, args=(stop,))
    thread.start()
    try:
        until(lambda: any((tmp_path / "tables/results").glob("*.parquet")), 120, "the results")
        [store] = [path for path in process_directory().glob("store-*") if has_text(path, b"u177")]

        UnitRemover(play.storage, ["u177"], clock=play.lab.clock, new_id=play.lab.new_id).forget(0)
        until(lambda: not has_text(store, b"u177"), 10, "a store without the unit")
    finally:
        stop.set()
        thread.join()
    assert process.await_lanes(60)


@pytest.mark.nightly
@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_a_killed_export_leaves_no_unit_on_the_disk(play, tmp_path, kill):
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    command = [sys.executable, "-m", "evidence_pipeline", "export", "tables", "--to", tmp_path / "out", "--every", "1h"]
    settings = {"EVIDENCE_LAKE": str(play.root), "EVIDENCE_WEB_PORT": "0", "TMPDIR": str(scratch)}
    with subprocess.Popen(command, env=os.environ | settings, start_new_session=True) as export:
        try:
            until(lambda: any((tmp_path / "out/results").glob("*.parquet")), 120, "the results")
            assert any(has_text(store, b"u177") for store in scratch.glob("*/store-*"))
        finally:
            kill(export.pid, signal.SIGKILL)
    until(lambda: not has_text(scratch, b"u177"), 10, "a disk without the unit")


def write_until_the_store_has_shrunk(size, limit):
    with tempfile.TemporaryFile() as file:
        file.truncate(size)
        until(lambda: size + size_of(Path(os.environ[STORE_VARIABLE])) <= limit, 60, "a smaller store")


@pytest.mark.nightly
def test_the_store_shrinks_as_far_as_a_readout_needs_its_space(play):
    limit = 5_000_000
    with closing(StoreDirectory(str(play.root), limit)) as store:
        run_in_new_child(partial(compute_to_store, Settings(lake=str(play.root)), "route", at(1)), store, limit)
        files = stored_files(store)
        needed = limit - size_of(store.open()) + 1_000
        run_in_new_child(partial(write_until_the_store_has_shrunk, needed, limit), store, limit)
        assert len(stored_files(store)) == len(files) - 1
