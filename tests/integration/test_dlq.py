"""`evidence dlq` with real topics: dead letters are listed, fixed, replayed, and become facts."""

import json
import os
import signal
import subprocess
import sys
import unicodedata
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient

from cli.main import main
from contracts.times import to_datetime
from runtime.clock import Clock
from sinks.health_reader import HealthReader
from sinks.storage import open_storage
from tests.support.commands import environment
from tests.support.deployment.deployment import Deployment, exposure, outcome, pair
from tests.support.pipeline import lab
from tests.support.waiting import until

Dlq = Callable[..., Any]

OTHER_FLAG = lab.FLAG.replace("route\n", "other\n").replace("route_test", "other_test")
UNITS = [f"u{number}" for number in range(6)]


@pytest.fixture
def dlq(on_apache: Deployment, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Dlq:
    """Give a function that runs `evidence dlq` in this process and returns its output: parsed JSON, or text."""

    def run(*arguments: str, code: int = 0, as_json: bool = True) -> Any:
        for name, value in environment(on_apache.settings).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(sys, "argv", ["evidence", "dlq", *arguments, *(["--json"] if as_json else [])])
        with pytest.raises(SystemExit) as ended:
            main()
        printed = capsys.readouterr()
        assert (ended.value.code or 0) == code, printed
        return json.loads(printed.out) if as_json else printed.out

    return run


def sent(deployed: Deployment) -> Counter[str]:
    """Count the records of outcomes by unit."""
    records = deployed._read([deployed.topic("outcome")])  # noqa: SLF001 - to read a topic is what it is for
    return Counter(json.loads(record.value())["unitId"] for record in records)


def decisions(summary: Any) -> dict[str, int]:
    counts: Counter[str] = Counter()
    for group in summary["decisions"]:
        counts[group["decision"]] += group["letters"]
    return dict(counts)


def test_replayed_dead_letters_become_facts(on_apache: Deployment, dlq: Dlq) -> None:
    name = on_apache.topic("outcome")
    hostile = replace(outcome("v", 1), value=b'{"flagKey": "route", "\x1b[2J": "\x1b]0;owned\x07"}')
    on_apache.publish([*pair("w", 0), hostile, *(exposure(unit, 0, flagKey="other") for unit in UNITS)])
    on_apache.publish(outcome(unit, 1, flagKey="other") for unit in UNITS)
    on_apache.read_to_end()

    # list them
    groups = {(group["topic"], group["reason"], group["flag"], group["variation"]): group for group in dlq("ls")}
    assert groups[name, "unknown_flag", "other", "control"]["letters"] == len(UNITS)
    shown = dlq("show", groups[name, "not_json", None, None]["newest"], as_json=False)
    assert r"\x1b[2J" in shown
    assert not [each for each in shown.replace("\n", "") if unicodedata.category(each) == "Cc"]
    assert [group["reason"] for group in dlq("ls", "--reason", "not_json", "--since", "1h")] == ["not_json"]
    assert "no dead letter matches" in dlq("ls", "--flag", "nobody", as_json=False)
    dlq("show", f"{name}/0/999", as_json=False, code=1)

    # add the missing flag, and replay
    unknown = 2 * len(UNITS)
    assert decisions(dlq("replay", "--dry-run", "--reason", "unknown_flag", code=4)) == {"refused": unknown}
    assert decisions(dlq("replay", code=4)) == {"refused": unknown + 1}
    (on_apache.home / "flags" / "other.yaml").write_text(OTHER_FLAG)
    assert dlq("replay", "--at", groups[name, "unknown_flag", "other", "control"]["newest"])["sent"] == 1
    assert decisions(dlq("replay", "--flag", "other")) == {"send": unknown - 1, "sent": 1}
    assert decisions(dlq("replay", "--flag", "other")) == {"sent": unknown}
    assert [group["reason"] for group in dlq("ls")] == ["not_json"]

    # the facts
    on_apache.with_new_group().read_to_end("--close-windows")
    assert {fact["unit_id"]: fact["outcomes"] for fact in on_apache.facts()} == dict.fromkeys(["w", *UNITS], 1)
    assert on_apache.evidence("verify").returncode == 0


@pytest.mark.nightly
def test_a_replay_killed_before_it_recorded_what_it_sent_sends_nothing_twice(on_apache: Deployment, dlq: Dlq) -> None:
    units = [f"k{number}" for number in range(30)]
    on_apache.publish(outcome(unit, 1, flagKey="other") for unit in units)
    on_apache.read_to_end()
    (on_apache.home / "flags" / "other.yaml").write_text(OTHER_FLAG)
    dying = """
import os, signal
from sinks.replay_ledger import ReplayLedger
from cli.main import main
ReplayLedger.finish = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
main()
"""
    variables = os.environ | environment(on_apache.settings)
    killed = subprocess.run([sys.executable, "-c", dying, "dlq", "replay"], env=variables, check=False)
    assert killed.returncode == -signal.SIGKILL
    assert sent(on_apache) == dict.fromkeys(units, 2)
    assert decisions(dlq("replay")) == {"sent": len(units)}
    assert sent(on_apache) == dict.fromkeys(units, 2)


@pytest.mark.nightly
def test_a_worker_reports_that_it_is_stuck_on_a_dead_letter_until_it_is_killed(on_apache: Deployment) -> None:
    def health():
        return HealthReader(open_storage(on_apache.settings.lake)).read(Clock().now())

    with on_apache.worker() as worker:
        worker.until(lambda: any(row.worker for row in health().partitions), "a report")
        started = Clock().now()
        worker.until(lambda: health().partitions[0].complete_through > to_datetime(started), "a quiet moment")
        assert health().status == "healthy"

        name = on_apache.topic("outcome") + ".dlq"
        admin = AdminClient(on_apache.settings.librdkafka())
        admin.delete_topics([name])[name].result()
        on_apache.publish([outcome("u", 1, flagKey="other")])
        worker.until(lambda: health().status == "stuck" and "topics create" in health().problem.fix, "the fix")

        worker.process.kill()
        until(lambda: health().status == "missing")
