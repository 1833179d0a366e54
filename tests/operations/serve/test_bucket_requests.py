"""The requests that the pages send to a bucket, which cost more than its storage."""

from functools import partial

import pytest

from contracts.durations import HOUR, MINUTE
from operations.readout_jobs.fingerprint import read_fingerprint
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from operations.serve.content import CatalogReader, render_readout
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.health_reader import HealthReader
from sinks.storage import open_storage
from sinks.storage.shared_reads import SharedReads, sharing_reads
from sinks.worker_reports import WorkerReport, write_report
from tests.support.lake.compacting import compact_lake, copy_lake, lab_with_small_files
from tests.support.lake.faulty_store import faulty_store
from tests.support.pipeline.lab import FLAG, contract

pytestmark = pytest.mark.slow


@pytest.fixture
def requests(s3, bucket_lake, monkeypatch):
    """Give the counts of the requests to a lake with one flag."""
    copy_lake(lab_with_small_files().storage, open_storage(bucket_lake))
    with faulty_store(s3) as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        yield store.requests


def read_out(lake):
    read_fingerprint(lake, "route", Clock().now())
    return render_readout(Settings(lake=lake), "route", None)


@pytest.mark.nightly
def test_requests_grow_neither_with_readouts_nor_with_past_releases(requests, bucket_lake):
    catalog, store = CatalogReader(bucket_lake), ContractStore(open_storage(bucket_lake))

    def count_refresh(readouts):
        requests.clear()
        with sharing_reads(catalog.read().reads):
            for _ in range(readouts):
                read_out(bucket_lake)
        return requests.total()

    store.backdate(contract(), 0, "host:route.yaml")
    count_refresh(readouts=1)  # fills the cache
    assert count_refresh(readouts=0) == 5  # the flag files in use, manifests, signals, waivers and stored comparisons
    with_readout = count_refresh(readouts=1)
    assert with_readout <= 20

    for number in range(5):
        store.backdate(contract(f"{FLAG}# edit {number}\n"), number, "host:route.yaml")
    assert count_refresh(readouts=1) > with_readout  # the new files are downloaded once
    assert count_refresh(readouts=2) == with_readout


@pytest.mark.nightly
def test_a_child_process_shares_the_requests_of_its_parent(requests, bucket_lake):
    processes, read = ReadoutProcesses(1, None), partial(read_fingerprint, bucket_lake, "route", 0)
    try:
        with sharing_reads(SharedReads()):
            in_parent = read()
            requests.clear()
            assert processes.run("route", read) == in_parent
    finally:
        processes.stop()
    assert not requests


@pytest.mark.nightly
def test_a_readout_survives_a_compaction_after_the_shared_listing(requests, bucket_lake):
    reads = CatalogReader(bucket_lake).read().reads
    compact_lake(open_storage(bucket_lake))
    with sharing_reads(reads):
        assert read_out(bucket_lake).variations == ["control"]


def test_each_refresh_sees_the_newest_version_of_a_file(bucket_lake):
    storage = open_storage(bucket_lake)
    for content in (b"first", b"second"):
        storage.replace("notes/a", content)
        with sharing_reads(SharedReads()):
            assert [*map(storage.read, storage.list("notes"))] == [content]


def test_a_shared_report_does_not_make_a_running_worker_look_dead(bucket_lake):
    storage = open_storage(bucket_lake)
    with sharing_reads(SharedReads()):
        for now in (HOUR, 2 * HOUR):
            fields = {"id": "a", "host": "h", "version": "1", "checkpoint_interval": MINUTE, "owned": {}}
            write_report(storage, WorkerReport(status="running", seen_at=now, complete_through={0: now}, **fields))
            assert HealthReader(storage).read(now).status == "healthy"
