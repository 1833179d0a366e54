"""The pages while the lake cannot be read."""

import json
from pathlib import Path

import pytest

from contracts.durations import HOUR
from contracts.errors import StorageUnavailable
from pipeline.runtime.clock import Clock
from sinks.storage import LocalStorage
from sinks.worker_reports import RulesReport, write_report
from tests.support.pipeline.reports import worker_report
from tests.support.readout.releases import Play
from tests.support.waiting import until
from tests.support.web_server import get, served

pytestmark = pytest.mark.slow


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


def deny(*_):
    raise StorageUnavailable("cannot read the lake: AccessDenied; check the permissions")
