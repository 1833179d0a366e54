"""The Dask engine on a real scheduler: where tasks run, what is released, and what each failure reports."""

import logging
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import dask
import distributed
import pytest

from contracts.errors import ClusterUnavailable, FilesReplaced, OutOfMemory, SettingsError, TemporaryFilesFailed
from tests.support.kafka.certificates import make_certificates
from tests.support.ports import free_port
from tests.support.readout.dask_cluster import dask_cluster
from tests.support.readout.dask_tasks import describe, fail, hold, process_id
from tests.support.waiting import until
from unit_metrics.tasks.dask.engine import DaskEngine
from unit_metrics.tasks.reader import PartTask
from unit_metrics.tasks.supervision import SUPERVISION_VARIABLE, Supervision

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Give a cluster with the workers a and b. Tests leave it that way."""
    with dask_cluster(tmp_path_factory.mktemp("dask")) as started:
        started.start_workers("a", "b")
        yield started


@pytest.fixture
def own_cluster(tmp_path):
    """Give a cluster without workers, in which a task may kill one worker."""
    with dask_cluster(tmp_path, DASK_DISTRIBUTED__SCHEDULER__ALLOWED_FAILURES="1") as started:
        yield started


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr("unit_metrics.tasks.dask.connection.CONNECT_TIMEOUT_S", 3)
    with dask.config.set({"distributed.comm.timeouts.connect": "3s"}):
        yield


def run(address, function, *inputs):
    with DaskEngine(address) as engine:
        return [*engine.run(function, inputs)]


@pytest.mark.nightly
def test_threads_share_a_cluster_and_get_their_results_in_order(cluster):
    with ThreadPoolExecutor(3) as pool:
        results = pool.map(lambda first: run(cluster.address, abs, *range(-first, 0)), (5, 6, 7))

    assert [*results] == [[*range(first, 0, -1)] for first in (5, 6, 7)]


def test_inputs_and_results_are_not_mistaken_for_dask_tasks(cluster):
    values = [(abs, -1), b"bytes", {"a": (1, [2])}]
    assert run(cluster.address, tuple, values) == [tuple(values)]


@pytest.mark.nightly
def test_kept_results_stay_on_their_worker_although_another_is_idle(cluster):
    with DaskEngine(cluster.address) as engine:
        kept = [*engine.keep(hold, [7])]
        assert [*engine.run(describe, kept * 8)] == [(7, True)] * 8


@pytest.mark.nightly
def test_the_tasks_of_a_partition_return_to_its_worker(cluster):
    def process_of(partition):
        part = SimpleNamespace(snapshot=SimpleNamespace(manifests=[SimpleNamespace(partition=partition)]))
        return run(cluster.address, process_id, PartTask(part, None))[0]

    even, odd = process_of(0), process_of(1)
    assert even != odd
    assert [*map(process_of, [1, 1, 0, 3, 2, 2])] == [odd, odd, even, odd, even, even]


def test_only_a_finished_task_counts_as_progress(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv(SUPERVISION_VARIABLE, str(tmp_path))
    os.mkfifo(tmp_path / "blocked")
    with ThreadPoolExecutor(1) as thread, DaskEngine(cluster.address) as engine:
        assert not Supervision(tmp_path).take_progress()
        results = thread.submit(list, engine.run(Path.read_bytes, [tmp_path / "blocked", Path(os.devnull)]))
        try:
            until(Supervision(tmp_path).take_progress, 60, "the second task, while the first is awaited")
        finally:
            (tmp_path / "blocked").write_bytes(b"done")
        assert results.result() == [b"done", b""]


def test_a_failed_read_leaves_no_results_and_no_threads(cluster):
    threads = {*threading.enumerate()}
    with DaskEngine(cluster.address) as engine:
        kept = [*engine.keep(hold, range(4))]
        assert sum(cluster.ask_workers(lambda dask_worker: len(dask_worker.data))) == len(kept)
        with pytest.raises(ZeroDivisionError):
            [*engine.keep(fail, [ZeroDivisionError()])]

    until(lambda: cluster.ask_workers(lambda dask_worker: len(dask_worker.state.tasks)) == [0, 0])
    assert [thread for thread in {*threading.enumerate()} - threads if thread.name == "event loop"] == []


def test_the_engine_is_not_the_default_client(cluster):
    with DaskEngine(cluster.address):
        assert dask.config.get("scheduler", None) is None
        with pytest.raises(ValueError, match="No clients found"):
            distributed.default_client()


def test_errors_of_tasks_keep_their_class_and_name_the_worker(cluster):
    with pytest.raises(
        TemporaryFilesFailed, match=r"^on the Dask worker tcp://\S+: cannot write temporary files: full;"
    ):
        run(cluster.address, fail, TemporaryFilesFailed("full"))
    with pytest.raises(FilesReplaced, match=r"^read again$"):
        run(cluster.address, fail, FilesReplaced("read again"))


@pytest.mark.nightly
def test_a_worker_that_is_lost_during_a_round_is_replaced_until_a_task_kills_too_many(own_cluster):
    own_cluster.start_workers("a", "b", "c")
    with DaskEngine(own_cluster.address) as engine:
        kept = [*engine.keep(hold, [7])]
        [holder] = engine.run(max, kept)
        results = engine.run(describe, kept * 5)
        first = next(results)
        os.kill(holder, signal.SIGKILL)
        assert [number for number, _ in (first, *results)] == [7] * 5

        with pytest.raises(OutOfMemory, match="the same task has killed 2 Dask workers"):
            [*engine.run(os._exit, [1])]


@pytest.mark.nightly
def test_workers_that_join_later_need_our_package_in_our_version(own_cluster):
    with DaskEngine(own_cluster.address) as engine:
        own_cluster.start_workers("bare", setup="import sys; sys.modules['unit_metrics'] = None")
        with pytest.raises(SettingsError, match=r"cannot import unit_metrics\S*; install evidence-pipeline\[dask\]=="):
            [*engine.run(abs, [1])]

        own_cluster.kill_worker("bare")
        own_cluster.start_workers("old", setup="from unit_metrics.tasks.dask import on_worker as w; w.VERSION = '0.1'")
        with pytest.raises(SettingsError, match=r"the Dask worker tcp://\S+ has version 0.1; install"):
            [*engine.keep(hold, [1])]


@pytest.mark.nightly
@pytest.mark.usefixtures("impatient")
def test_nothing_waits_forever_for_workers_or_for_the_scheduler(own_cluster, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("distributed"), "propagate", True)
    address = own_cluster.address
    with DaskEngine(address) as frozen, DaskEngine(address) as killed:
        with pytest.raises(ClusterUnavailable, match=f"has had no worker .* dask worker {address}"):
            [*frozen.run(abs, [1])]

        own_cluster.scheduler.send_signal(signal.SIGSTOP)
        with pytest.raises(ClusterUnavailable, match="lost the connection"):
            [*frozen.run(abs, [1])]
        with pytest.raises(ClusterUnavailable, match="no Dask scheduler answers"):
            DaskEngine(address)

        threading.Timer(0.5, own_cluster.scheduler.kill).start()
        with pytest.raises(ClusterUnavailable, match="lost the connection"):
            [*killed.keep(hold, [1])]
        with pytest.raises(ClusterUnavailable, match="lost the connection"):
            [*killed.run(abs, [1])]
    assert not [record for record in caplog.records if record.exc_info]

    with pytest.raises(ClusterUnavailable, match="no Dask scheduler answers"):
        DaskEngine(address)


def tls_variables(directory):
    directory.mkdir()
    files = make_certificates(directory)
    variables = {
        f"DASK_DISTRIBUTED__COMM__TLS__{role}__CERT": str(files.broker) for role in ("SCHEDULER", "WORKER", "CLIENT")
    }
    return variables | {"DASK_DISTRIBUTED__COMM__TLS__CA_FILE": str(files.ca)}


def configured(variables):
    return dask.config.set(dask.config.merge(dask.config.config, dask.config.collect_env(variables)))


@pytest.mark.nightly
def test_tls_works_with_dasks_own_settings_and_refuses_strangers(tmp_path, monkeypatch):
    ours = tls_variables(tmp_path / "ours")
    with dask_cluster(tmp_path, "--protocol", "tls", **ours) as cluster:
        assert cluster.address.startswith("tls://")
        with configured(ours):
            cluster.start_workers("a")
            assert run(cluster.address, abs, -1) == [1]

        monkeypatch.setattr("unit_metrics.tasks.dask.connection.CONNECT_TIMEOUT_S", 2)
        with configured(tls_variables(tmp_path / "strangers")), pytest.raises(ClusterUnavailable, match="TLS settings"):
            DaskEngine(cluster.address)


def test_unusable_tls_settings_are_explained(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    with pytest.raises(SettingsError, match="needs a certificate authority"):
        DaskEngine(f"tls://{address}")

    variables = tls_variables(tmp_path / "files")
    with configured(variables | {"DASK_DISTRIBUTED__COMM__REQUIRE_ENCRYPTION": "True"}):  # noqa: SIM117
        with pytest.raises(SettingsError, match="use a tls:// address"):
            DaskEngine(f"tcp://{address}")

    (tmp_path / "files" / "ca.pem").unlink()
    with configured(variables), pytest.raises(SettingsError, match="cannot load Dask's TLS files"):
        DaskEngine(f"tls://{address}")
