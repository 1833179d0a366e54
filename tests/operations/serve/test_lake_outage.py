"""The pages while the lake cannot be read."""

import json
from pathlib import Path

import pytest

from contracts.durations import HOUR
from contracts.errors import StorageUnavailable
from runtime.clock import Clock
from sinks.storage import LocalStorage, open_storage
from sinks.worker_reports import RulesReport, write_report
from tests.support.http_requests import get
from tests.support.lake.compacting import copy_lake
from tests.support.lake.faulty_store import faulty_store
from tests.support.pipeline.reports import worker_report
from tests.support.readout.releases import Play
from tests.support.waiting import until
from tests.support.web_server import computed, served

pytestmark = pytest.mark.slow


@pytest.mark.nightly
def test_a_cached_readout_calls_no_rule_active_once_the_lake_cannot_be_read(tmp_path: Path, monkeypatch) -> None:
    play = Play(tmp_path, rollbackWhen={"unanswered": {"failed": True, "above": 0.05, "window": "15m"}})
    play.expose(1, "ada", "control")
    play.work()
    now = Clock().now()
    rules = [RulesReport("route", "window", now, since=now)]
    write_report(play.storage, worker_report(now, rules=rules, checkpoint_interval=HOUR))

    with served(tmp_path) as address:
        assert json.loads(get(address + "api/readouts/route").text)["protection"]["rules"] == ["unanswered"]
        for operation in ("list", "versions", "read", "read_newest"):
            monkeypatch.setattr(LocalStorage, operation, deny)
        monkeypatch.setattr(Clock, "now", lambda _: now + 3 * HOUR)

        until(lambda: "The lake cannot be read" in get(address + "pipeline/").text, 60, "the warning")
        page, readout = get(address + "route").text, json.loads(get(address + "api/readouts/route").text)
    assert ("Active rules" in page, "The lake cannot be read" in page) == (False, True)
    assert (readout["protection"]["rules"], readout["pipeline_problem"]["link"]) == ([], "lake")


@pytest.mark.nightly
def test_the_pages_outlast_a_bucket_that_fails_and_returns(s3, bucket_lake, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.FRESH_S", 0.2)
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.2)
    play = Play(tmp_path)
    play.traffic(0, 1, 20)
    play.work()
    copy_lake(play.storage, open_storage(bucket_lake))
    paths = ("", "route", "signals/", "dead-letters/")

    def count_warnings():
        pages = [get(address + path) for path in paths]
        assert {page.status for page in pages} == {200}
        return sum("has failed" in page.text for page in pages)

    with faulty_store(s3) as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        with served(bucket_lake) as address:
            computed(address + "route")
            units = json.loads(get(address + "api/readouts/route").text)["units"]
            assert count_warnings() == 0

            store.denies = lambda *_: True
            until(lambda: count_warnings() == len(paths), 120, "a warning on each page")
            assert json.loads(get(address + "api/readouts/route").text)["units"] == units

            store.denies = lambda *_: False
            until(lambda: count_warnings() == 0, 120, "the recovery")


def deny(*_):
    raise StorageUnavailable("cannot read the lake: AccessDenied; check the permissions")
