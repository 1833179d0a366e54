"""The child processes of a command fill its store, and the command empties it."""

import os
import tempfile
import threading
from functools import partial

import pytest
from msgspec import to_builtins

from export.export import TableExport
from export.process import ExportProcess
from operations.readout_jobs.compute import compute_readout, compute_to_store
from operations.readout_jobs.inputs import ReadoutInputsReader
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from operations.serve.content import render_readout
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.maintenance.forgetting import UnitRemover
from tests.support.readout.ramp import nearly
from tests.support.readout.releases import Play, at
from tests.support.waiting import until
from unit_metrics.tasks.store_directory import STORE, STORE_VARIABLE

pytestmark = pytest.mark.slow


@pytest.fixture
def play(tmp_path, monkeypatch):
    monkeypatch.setattr("unit_metrics.tasks.store_directory.CHECK_INTERVAL_S", 0)
    STORE.clear()
    play = Play(tmp_path / "lake")
    play.traffic(0, 0.5, 200)
    play.work()
    return play


def stored_files():
    return sorted(STORE.create().glob("*/*/*"))


def forget(play):
    UnitRemover(play.storage, ["u7"], clock=play.lab.clock, new_id=play.lab.new_id).forget(0)


def run_in_new_child(function, disk_limit=None):
    processes = ReadoutProcesses(1, disk_limit)
    try:
        return processes.run("route", function)
    finally:
        processes.stop()


@pytest.mark.nightly
def test_the_responder_and_the_server_use_the_same_files_in_each_new_child(play):
    settings = Settings(lake=str(play.root))
    result, _ = run_in_new_child(partial(compute_to_store, settings, "route", at(1)))
    files = stored_files()
    assert to_builtins(result) == nearly(to_builtins(compute_readout(settings, "route", at(1))))

    for path in files[1:]:
        path.unlink()
    run_in_new_child(partial(render_readout, settings, "route", None))
    assert stored_files() == files != []

    forget(play)
    ReadoutInputsReader(settings.lake).read([], Clock().now())
    assert not stored_files()


def test_a_running_export_fills_the_store_and_drops_a_forgotten_unit(play, tmp_path):
    def has_unit():
        return any(b"u177" in path.read_bytes() for path in stored_files())

    settings = Settings(lake=str(play.root))
    export = TableExport(settings, str(tmp_path / "tables"), "parquet", Clock())
    process = ExportProcess(settings, export, every=200_000)
    stop = threading.Event()
    thread = threading.Thread(target=process.run, args=(stop,))
    thread.start()
    try:
        until(lambda: any((tmp_path / "tables/results").glob("*.parquet")), 120, "the results")
    finally:
        stop.set()
        thread.join()
    assert process.await_lanes(60)
    assert has_unit()

    UnitRemover(play.storage, ["u177"], clock=play.lab.clock, new_id=play.lab.new_id).forget(0)
    process._poll()  # noqa: SLF001 - no readout runs
    assert not has_unit()


def write_until_the_store_is_gone(size):
    with tempfile.TemporaryFile() as file:
        file.truncate(size)
        until(lambda: not os.path.exists(os.environ[STORE_VARIABLE]), 60, "an empty store")  # noqa: PTH110


@pytest.mark.nightly
def test_the_store_is_emptied_when_a_readout_needs_its_space(play):
    run_in_new_child(partial(compute_to_store, Settings(lake=str(play.root)), "route", at(1)), disk_limit=5_000_000)
    assert stored_files()
    run_in_new_child(partial(write_until_the_store_is_gone, 4_990_000), disk_limit=5_000_000)
    assert not stored_files()
