"""A real Dask cluster gives the same readout as one machine, or a clear error."""

import json
import pickle
import shutil
import socket
import sys

import pytest
from msgspec import to_builtins

from contracts.errors import FilesReplaced, SettingsError, StorageUnavailable
from evidence_pipeline import open_lake
from readout.observe.lake import observe
from sinks.storage import open_storage
from tests.support import ROOT
from tests.support.commands import run
from tests.support.lake.object_stores import CREDENTIALS
from tests.support.readout.dask_cluster import dask_cluster, parse_dask_command
from tests.support.readout.ramp import nearly
from tests.support.readout.releases import COST, MINUTE, SOLVED, at
from tests.support.readout.slicing import PartitionedPlay, slice_finely
from unit_metrics.tasks.choice import engine_for
from unit_metrics.tasks.dask.connection import SchedulerConnection

pytestmark = pytest.mark.slow

SECRET = "known-only-to-the-coordinator"

AS_FOR_LARGE_LAKES = (
    "from unit_metrics.tasks import scratch; scratch._MAX_BYTES_IN_MEMORY = 0; "
    "from unit_metrics.lake import records; records.SMALL_FILE_ROWS = 0"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, s3):
    """Give a cluster with at least one worker. Its working directory differs from that of the tests."""
    with dask_cluster(tmp_path_factory.mktemp("dask"), AWS_ENDPOINT_URL=s3, **CREDENTIALS) as started:
        started.start_workers("a", "b", setup=AS_FOR_LARGE_LAKES)
        yield started


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    play = PartitionedPlay(tmp_path_factory.mktemp("lake"))
    play.traffic(0, 2, 600, ran={"attributes": {"plan": "free"}, "segments": ["vip"]})
    play.work()
    play.traffic(2, 2.1, 60)
    play.work(close=False)
    return play


@pytest.mark.nightly
def test_two_workers_on_a_bucket_give_the_same_readout_also_if_one_is_killed(cluster, play, bucket_lake, monkeypatch):
    bucket = open_storage(bucket_lake)
    for file in filter(lambda path: path.is_file(), play.root.rglob("*")):
        bucket.replace(str(file.relative_to(play.root)), file.read_bytes())
    expected = observe(bucket_lake, "route", at(play.now))

    sent = []
    holders_at_kill = set()
    submit = SchedulerConnection.submit

    async def submit_and_kill_halfway(connection, tasks, workers, *, may_move):
        sent.append(pickle.dumps(tasks))
        if any(workers) and not may_move and len(sent) > 15 and not holders_at_kill:
            holders_at_kill.update(workers)
            cluster.workers.pop("b").kill()
        return await submit(connection, tasks, workers, may_move=may_move)

    slice_finely(monkeypatch, calls_per_slice=200)
    monkeypatch.setattr(SchedulerConnection, "submit", submit_and_kill_halfway)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv("AWS_SESSION_TOKEN", SECRET)
    observed = observe(bucket_lake, "route", at(play.now), open_engine=engine_for(cluster.address))

    assert to_builtins(observed) == nearly(to_builtins(expected))
    assert len(holders_at_kill) == 2
    assert bucket_lake.encode() in b"".join(sent)
    assert SECRET.encode() not in b"".join(sent)


@pytest.mark.nightly
def test_the_python_api_takes_the_setting_or_an_address(cluster, play, monkeypatch):
    def count_tasks():
        return sum(cluster.ask_workers(lambda dask_worker: dask_worker.state.executed_count))

    monkeypatch.setenv("EVIDENCE_DASK_SCHEDULER", cluster.address)
    before = count_tasks()
    expected = open_lake(play.root, dask_scheduler="").units("route")
    assert count_tasks() == before

    assert open_lake(play.root).units("route") == expected
    assert expected["attributes"].to_pylist().count([("plan", "free")]) == 600
    assert count_tasks() > before
    with pytest.raises(SettingsError, match="not the address of a Dask scheduler"):
        open_lake(play.root, dask_scheduler="http://dask")


@pytest.fixture
def only_here(tmp_path, monkeypatch):
    """Give a path that leads to `tmp_path` in this process, and to another directory on the workers."""
    monkeypatch.chdir(tmp_path)
    return "/proc/self/cwd"


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_lake_that_workers_cannot_see_is_an_error(cluster, play, tmp_path, only_here):
    shutil.copytree(play.root, tmp_path / "unshared")

    with pytest.raises(StorageUnavailable, match=r"on the Dask worker \S+: \S+ is missing, or is not the same lake"):
        observe(f"{only_here}/unshared", "route", at(play.now), open_engine=engine_for(cluster.address))


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_table_that_workers_see_only_in_part_is_an_error(cluster, tmp_path, only_here, monkeypatch):
    table = {"table": f"{only_here}/scores-*.jsonl", "columns": {"unit": "id", "time": "at", "value": "score"}}
    score = table | {"kind": "mean", "aggregate": "mean", "window": "1h", "goal": "increase"}
    play = PartitionedPlay(tmp_path / "lake", metrics={"solved": SOLVED, "cost": COST, "score": score})
    play.traffic(0, 1, 20)
    row = json.dumps({"id": "u1", "at": at(MINUTE).isoformat(), "score": 1})
    (tmp_path / "scores-1.jsonl").write_text(row)
    (tmp_path / "scores-2.jsonl").write_text(row)
    monkeypatch.setattr("unit_metrics.lake.retries.PAUSE_S", 0)

    with pytest.raises(FilesReplaced, match=r"there is no file \S+scores-\*.jsonl.*make the table readable on each"):
        play.read(open_engine=engine_for(cluster.address))

    (cluster.directory / "scores-1.jsonl").write_text(row)
    with pytest.raises(FilesReplaced, match=r"cannot find \S+scores-2.jsonl"):
        play.read(open_engine=engine_for(cluster.address))


@pytest.mark.nightly
def test_the_command_reports_a_missing_scheduler_in_one_line(play):
    with socket.socket() as reserved:  # bound, but not listening
        reserved.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{reserved.getsockname()[1]}"
        result = run({"EVIDENCE_LAKE": str(play.root), "EVIDENCE_DASK_SCHEDULER": address}, "readout", "route")

    [line] = result.stderr.splitlines()
    assert f"no Dask scheduler answers at {address}" in line
    assert (result.returncode, result.stdout) == (3, "")


def test_a_missing_extra_names_the_command_that_installs_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "distributed", None)

    with pytest.raises(SettingsError, match=r"not installed; run: .*evidence-pipeline\[dask\]"):
        engine_for("tcp://scheduler.invalid:8786")


def test_the_documented_commands_are_dasks():
    page = (ROOT / "docs" / "large-flags.md").read_text()
    scheduler, worker = (parse_dask_command(line.split()) for line in page.splitlines() if line.startswith("dask "))

    assert worker["scheduler"] == f"tcp://{scheduler['host']}:8786"
    assert f"export EVIDENCE_DASK_SCHEDULER={worker['scheduler']}\n" in page
