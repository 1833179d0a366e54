"""Facts are right and on time with any partitioner and after restarts, with real workers on Apache Kafka."""

import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from sinks.committing.lineage import Lineage
from sinks.storage import open_storage
from tests.support.deployment.deployment import exposure, outcome, pair
from tests.support.pipeline import lab
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

FIX = "evidence topics adopt"


def status(deployment):
    return json.loads(deployment.evidence("status", "--json").stdout)


def test_outcomes_with_one_key_join_although_two_workers_close_during_the_backlog(apache, deploy):
    """One partition has all outcomes, so the other partitions are soon days ahead of it."""
    deployment = deploy(apache.bootstrap, partitions=3, close_interval="100ms", max_buffered_rows=1_500)
    units = {f"u{number}": number / 20 for number in range(2_000)}
    producer = deployment.producer()
    deployment.produce(producer, [exposure(unit, hour) for unit, hour in units.items()])
    outcomes = [outcome(unit, hour + 0.01, note="x" * 3_000) for unit, hour in units.items()]
    deployment.produce(producer, [replace(message, key=b"route") for message in outcomes])

    with ThreadPoolExecutor() as threads:
        [*threads.map(lambda _: deployment.read_to_end(), range(2))]

    assert len(deployment.facts()) > 1_400
    assert {fact["outcomes"] for fact in deployment.facts()} == {1}
    assert "late" not in deployment.fates()
    assert deployment.evidence("verify").returncode == 0


def test_a_partition_that_waits_for_another_says_so_and_closes_afterwards(on_apache):
    units = [f"u{number}" for number in range(8)]
    on_apache.publish([exposure(unit, hour) for hour in (0, 90) for unit in units])
    transaction = on_apache.producer(
        **{"transactional.id": on_apache.settings.group, "transaction.timeout.ms": 600_000}
    )
    transaction.init_transactions()
    transaction.begin_transaction()
    on_apache.produce(transaction, [replace(outcome(unit, 1), partition=1) for unit in units])

    with on_apache.worker() as worker:
        worker.wait_for("continuing")
        worker.until(lambda: status(on_apache)["partitions"][0]["waits_for"] == 1, "a wait for partition 1")
        assert "partition 0 waits for partition 1" in on_apache.evidence("status").stdout
        assert on_apache.facts() == []

        transaction.commit_transaction()
        worker.until(lambda: len(on_apache.facts()) == len(units), "the facts")
    assert {fact["outcomes"] for fact in on_apache.facts()} == {1}


def test_a_new_worker_makes_a_close_that_is_due_once_it_has_read_its_backlog(apache, deploy):
    deployment = deploy(apache.bootstrap, partitions=1, close_interval="1h")
    deployment.publish(pair("ada", 0))
    deployment.read_to_end()
    [last] = deployment.manifests().values()
    an_hour_later = last.successor("a1", last.committed_at, retire=(), closed_at=last.closed_at - lab.HOUR)
    Lineage(open_storage(deployment.settings.lake), 0).commit(an_hour_later)
    backlog = [outcome("bob", 1 + number / 100, note="x" * 3_000) for number in range(1_000)]
    deployment.produce(deployment.producer(), [*backlog, exposure("ada", 90)])

    with deployment.worker() as worker:
        worker.until(deployment.facts, "the fact")


def test_a_nightly_worker_closes_the_windows_after_five_idle_days(apache, deploy):
    flag = lab.FLAG.replace("window: 24h", "window: 1s")
    waits = {"out_of_orderness": "0s", "allowed_lateness": "0s", "idle_timeout": "4s"}
    deployment = deploy(apache.bootstrap, flag=flag, **waits)
    deployment.publish([exposure("ada", 0)])
    deployment.read_to_end()
    assert deployment.facts() == [], "old events alone may be a paused backfill"

    idle_from = max(manifest.idle_from for manifest in deployment.manifests().values() if manifest.segments)
    until(lambda: time.time() > idle_from / 1e6 + 2)
    overdue = status(deployment)
    assert "paused backfill" in overdue["overdue_facts"]["reason"]
    assert any("--close-windows" in problem["fix"] for problem in overdue["problems"])

    deployment.read_to_end()
    assert deployment.facts() == [], "the next export may still come"

    [last] = [manifest for manifest in deployment.manifests().values() if manifest.segments]
    days_later = last.successor("a1", last.committed_at, retire=(), idle_from=last.idle_from - 5 * 24 * lab.HOUR)
    Lineage(open_storage(deployment.settings.lake), last.partition).commit(days_later)
    deployment.read_to_end()
    assert [fact["unit_id"] for fact in deployment.facts()] == ["ada"]
    assert status(deployment)["overdue_facts"] is None


def test_a_worker_finds_the_last_records_that_an_earlier_version_did_not_note(apache, deploy):
    deployment = deploy(apache.bootstrap, partitions=1)
    deployment.publish([*pair("ada", 0), exposure("bob", 1)])
    deployment.read_to_end()
    [last] = deployment.manifests().values()
    topics = {kind: topic.model_copy(update={"last_record": None}) for kind, topic in last.topics.items()}
    Lineage(open_storage(deployment.settings.lake), 0).commit(last.successor("a1", 1, retire=(), topics=topics))

    deployment.read_to_end()
    assert last.topics["exposure"].last_record.offset == 1
    assert deployment.manifests()[0].topics == last.topics


def test_a_reused_offset_stops_workers_until_the_gap_is_accepted(own_apache, deploy):
    deployment = deploy(own_apache.bootstrap, partitions=1)
    [log_file] = own_apache.directory.glob(f"data/{deployment.topic('exposure')}-0/*.log")
    deployment.publish([exposure(f"kept{number}", 0) for number in range(5)])
    kept_bytes = log_file.stat().st_size
    deployment.publish([exposure(f"lost{number}", 0) for number in range(3)])

    with deployment.worker() as worker:
        worker.until(lambda: deployment.passed() == 8, "all records")
        worker.process.send_signal(signal.SIGSTOP)
        own_apache.kill()
        os.truncate(log_file, kept_bytes)
        own_apache.start()
        deployment.publish([exposure(f"new{number}", 0) for number in range(10)])
        worker.process.send_signal(signal.SIGCONT)
        assert worker.wait() == 1
    assert "no longer has the record that was read at offset 7" in worker.output()

    restarted = deployment.evidence("worker", "--stop-at-end")
    assert (restarted.returncode, FIX in restarted.stderr, deployment.passed()) == (1, True, 8)
    assert FIX in deployment.evidence("status").stdout

    assert json.loads(deployment.evidence("topics", "adopt", "--yes", "--json").stdout)["gaps"]
    deployment.read_to_end("--close-windows")
    assert [fact["exposures"] for fact in deployment.facts()] == [1] * 18
