"""Readouts, repairs and `evidence forget` account for the relay's records like all others."""

import json
import subprocess
import sys
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest
from confluent_kafka import TopicPartition

from operations.forget.request import ErasureRequest
from operations.relay import relay as relay_module
from operations.relay.retry import RelayRetry, waiting_offsets
from operations.relay.trial import try_sources
from readout.decide.readout import readout
from readout.observe.data_quality.dead_letters import count_relay_letters
from readout.observe.lake import observe
from readout.show.web.dead_letters import dead_letters_page
from runtime.clock import Clock
from runtime.kafka.relay_memory import read_letters
from runtime.kafka.topics import offsets_of
from sinks.relay_losses import read_relay_losses
from sinks.storage import open_storage
from tests.support.commands import EVIDENCE, environment
from tests.support.lake.searching import plain
from tests.support.pages import ROOT
from tests.support.relay.deployment import CALLS, call
from tests.support.relay.records import debezium
from tests.support.waiting import until
from unit_metrics.views import connect

FLAG = """\
flag: {key: shop, type: string, variations: {control: a, candidate: b}}
experiment:
  key: shop_test
  metrics:
    paid: {event: order_paid, field: total, kind: mean, aggregate: sum, missing: 0, window: 1h, goal: increase}
    cost: {event: billed, field: cost, kind: mean, aggregate: sum, window: 1h, goal: decrease}
  primaryMetric: paid
  guardrailMetrics: [cost]
"""
ASSIGNED = """\
events:
  - kind: exposure
    set: {event: assigned, flagKey: shop, assignmentUnit: user}
    fields: {unitId: user, variation: arm, timestamp: at}
"""
ORDERS = """\
events:
  - kind: outcome
    where: {status: [a, wrong]}
    set: {event: order_paid}
    fields: {eventId: id, unitId: user, timestamp: at, total: {from: size, map: {small: 1}}}
  - kind: outcome
    set: {event: billed, flagKey: shop}
    fields: {eventId: id, unitId: user, variation: arm, timestamp: at, cost: {from: size, map: {small: 1}}}
"""
AT = "2026-06-07T12:00:00Z"


def order(number, **changed):
    unit = {"user": f"c{number}", "arm": ("control", "candidate")[number % 2]}
    return unit | {"id": f"m{number}", "at": AT, "status": "a", "size": "small"} | changed


@pytest.fixture
def shop(relayed):
    (relayed.settings.flags / "shop.yaml").write_text(FLAG)
    relayed.publish(relayed.source("assigned", ASSIGNED, 1), map(order, range(6)))
    return relayed


def totals(shop, metric):
    """Return a metric of each unit, on which the readout's view and the unit view must agree."""
    with closing(connect(shop.settings.lake)) as lake:
        compared, units = (
            lake.table(view).order("unit_id").select(metric).fetchall() for view in ("comparison_shop", "units_shop")
        )
    assert compared == units
    return [value for (value,) in compared]


def observed(shop):
    return observe(shop.settings.lake, "shop", datetime.now(UTC))


@pytest.mark.nightly
@pytest.mark.parametrize("first_run", [(), ("--close-windows",)], ids=["open", "closed"])
def test_unrelayed_records_count_as_lost_until_a_retry_and_then_count_once(shop, first_run):
    topic = shop.source("orders", ORDERS, 1)
    odd = [order(1, status="b"), order(2, status="wrong"), order(3, size="large"), order(4, at=AT[:-1])]
    shop.publish(topic, [order(0), *odd])
    shop.publish(shop.source("other", CALLS, 1), [b"of another flag"])
    shop.relay_to_end()
    shop.deployment.read_to_end(*first_run)
    before = observed(shop)
    assert (before.losses.unrelayed_readings, before.losses.unrelayed_exposures) == ({"paid": 2, "cost": 2}, 0)
    assert "could not read 2 of the records for paid" in str(readout(before))
    if first_run:
        assert totals(shop, "paid")[:4] == [1, 0, 1, None]
    page = dead_letters_page("shop", [], count_relay_letters(shop.settings.lake, "shop"), None, datetime.now(UTC))
    assert "no time zone" in page
    assert "not JSON" not in page

    # Version 0.3.0 has relayed this record, and numbered its second event.
    shop.publish(topic, [order(5)])
    old = {"event": "billed", "flagKey": "shop", "variation": "candidate", "unitId": "c5", "eventId": "m5#2"}
    producer = shop.deployment.producer()
    producer.produce(shop.settings.outcomes_topic, json.dumps(old | {"timestamp": AT, "cost": 1}), "c5")
    producer.flush(30)

    fixed = ORDERS.replace("wrong", "b").replace("small: 1", "small: 2, large: 9")
    shop.source("orders", fixed.replace("timestamp: at", "timestamp: {from: at, zone: UTC}"))
    RelayRetry(shop.settings).run(since=0)
    shop.deployment.read_to_end("--close-windows")
    assert totals(shop, "paid") == [2, 2, 0, 9, 2, 2]
    assert totals(shop, "cost") == [2, 2, 2, 9, 2, 2]
    assert observed(shop).losses.unrelayed == 0


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("edit", "uncorrected"),
    [
        (("unitId: user", "unitId: [user, id]"), 0),
        (("unitId: user", "unitId: id"), 6),
        (("    set:", "    where: {arm: control}\n    set:"), 3),
    ],
    ids=["the same events", "another unit", "fewer records"],
)
def test_a_retry_reports_the_exposures_that_it_cannot_take_back(shop, edit, uncorrected):
    shop.relay_to_end()
    shop.source("assigned", ASSIGNED.replace(*edit))

    retry = RelayRetry(shop.settings)
    retry.run(since=0)
    assert retry.corrections.uncorrected == uncorrected


@pytest.mark.nightly
def test_a_retry_corrects_the_time_of_an_outcome_without_a_flag(shop):
    topic = shop.source("orders", ORDERS, 1)
    shop.publish(topic, [order(0, at="2026-06-07T15:00:00Z", paid_at=AT)])
    shop.relay_to_end()

    shop.source("orders", ORDERS.replace("timestamp: at", "timestamp: paid_at", 1))
    for _ in range(2):
        RelayRetry(shop.settings).run(since=0)
    shop.deployment.read_to_end("--close-windows")
    assert totals(shop, "paid")[0] == 1


@pytest.mark.nightly
def test_the_last_version_of_a_row_from_debezium_counts(shop):
    shipped = (ROOT / "examples" / "sources" / "debezium.yaml").read_text().partition("shop.public.orders\n")[2]
    topic = shop.source("orders", shipped, 1)
    producer = shop.deployment.producer()
    now_ms = int(time.time() * 1000)
    for change in debezium("orders"):
        producer.produce(topic, change["value"] and json.dumps(change["value"]), timestamp=now_ms)
    producer.flush(30)

    assert not shop.relay_to_end()[topic].dead_letters
    RelayRetry(shop.settings).run(since=0)
    shop.deployment.read_to_end("--close-windows")
    assert totals(shop, "paid") == [0, 15.25, 20, 0, 0, 0]  # changed, paid later, deleted, refunded


def test_trying_a_source_file_warns_of_records_that_would_be_miscounted(shop):
    entry = "{kind: outcome, set: {event: billed}, fields: {unitId: after.user, cost: after.costs.0}}"
    topic = shop.source("orders", f"events: [{entry}]", 1)
    shop.publish(topic, [{"op": "u", "after": {"user": "c1", "costs": ["BOI=", "BOI="]}}])
    [trial] = try_sources(shop.settings, 1, [topic])
    changes, elements, number = trial.warnings
    assert "changes of rows" in changes
    assert "after.costs.* reads them all" in elements
    assert "cost of shop needs a number" in number


@pytest.mark.nightly
@pytest.mark.parametrize("is_running", [False, True])
def test_records_that_expire_unread_still_count_as_lost_after_a_retry(relayed, is_running, monkeypatch):
    topic = relayed.source("calls", CALLS, 1)
    relayed.relay_to_end()
    relayed.publish(topic, map(call, range(5)))
    outdated = [relay_module.offsets_of(relayed.admin, [topic])] * 2 * is_running  # as the relay finds it at its start
    for deletion in relayed.admin.delete_records([TopicPartition(topic, 0, 3)]).values():
        deletion.result()
    monkeypatch.setattr(relay_module, "offsets_of", lambda *names: outdated.pop() if outdated else offsets_of(*names))

    with relayed.relaying():
        until(lambda: relayed.units() == {"u3", "u4"})
    RelayRetry(relayed.settings).run()
    [letter] = read_letters(relayed.settings, *waiting_offsets(relayed.settings))
    assert (letter.records, {event.flag for event in letter.lost}) == (3, {"route"})


@pytest.mark.nightly
def test_dead_letters_that_no_retry_can_repair_are_dismissed_and_still_count_as_lost(relayed):
    def open_and_lost():
        relayed.relay_to_end()
        relayed.deployment.read_to_end()
        on_page = sum(letter.records for letter in count_relay_letters(relayed.settings.lake, None))
        assert relayed.memory().open_records == on_page
        losses = read_relay_losses(open_storage(relayed.settings.lake))
        return on_page, sum(letter.records for letter in losses.letters)

    topic = relayed.source("calls", CALLS, 1)
    relayed.publish(topic, [call(0), b"no JSON", b"nor this"])
    assert open_and_lost() == (2, 2)
    assert "evidence relay --dismiss" in dead_letters_page(
        None, [], count_relay_letters(relayed.settings.lake, None), None, datetime.now(UTC)
    )

    relayed.publish(topic, [b"before the worker has counted it"])
    relayed.relay_to_end()
    assert relayed.deployment.evidence("relay", "--dismiss").returncode == 0
    assert open_and_lost() == (0, 3)

    relayed.publish(topic, [b"a new one"])
    assert open_and_lost() == (1, 4)


def files_with(folder, text):
    """Search every byte below a folder, and the rows of compressed files."""
    files = filter(Path.is_file, folder.rglob("*"))
    return [
        str(file.relative_to(folder))
        for file in files
        if text.encode() in bytes(file) + plain(file.name, file.read_bytes())
    ]


KILLED_EXPORT = """
import os
from cli.main import main
from export.destination.folder import TableDestination
TableDestination.update = lambda *_: os._exit(9)
main()
"""


@pytest.mark.nightly
def test_data_of_a_forgotten_person_is_erased_and_does_not_return(shop, tmp_path_factory):
    person = "person_4711"
    home = shop.deployment.home
    (home / "temporary").mkdir()
    variables = environment(shop.settings) | {"TMPDIR": str(home / "temporary"), "HOME": str(home)}

    def run(*command, **more):
        return subprocess.run(command, env=variables | more, cwd=home, capture_output=True, text=True, check=False)

    topic = shop.source("assigned", ASSIGNED)
    shop.publish(topic, [order(1, user=person), order(1, user=person, at="2026-06-09T12:00:00")])
    shop.relay_to_end()
    shop.deployment.read_to_end()

    table = tmp_path_factory.mktemp("input") / "past.csv"
    table.write_text(f"user,variation,solved\n{person},control,1\na,control,0\nb,candidate,1")
    imported = {"EVIDENCE_LAKE": str(home / "imported"), "EVIDENCE_FLAGS": str(home / "imported-flags")}
    run(
        *EVIDENCE,
        "import",
        "--local",
        "--json",
        table,
        "--unit",
        "user",
        "--where",
        f"user!={person}",
        "--flag",
        "past",
        **imported,
    )
    assert (
        run(sys.executable, "-c", KILLED_EXPORT, "export", "tables", "--flag", "shop", "--to", "results").returncode
        == 9
    )
    assert {name.partition("/")[0] for name in files_with(home, person)} >= {"lake", "imported", "temporary"}

    forgotten = run(*EVIDENCE, "forget", person, "--json", EVIDENCE_SOURCES="elsewhere")
    assert (forgotten.returncode, topic in forgotten.stdout) == (0, True)
    ErasureRequest(imported["EVIDENCE_LAKE"], [person], clock=Clock().now, new_id=lambda: uuid4().hex[:12]).run(str)

    shop.source("assigned", ASSIGNED.replace("timestamp: at", "timestamp: {from: at, zone: UTC}"))
    RelayRetry(shop.settings).run(since=0)
    shop.deployment.read_to_end("--close-windows")
    assert files_with(home, person) == []


def test_trying_a_source_file_shows_no_forgotten_unit(shop):
    """A short ID is not searched for in a record's text, and only the source file says which field is the unit."""
    topic = shop.source("orders", ORDERS, 1)
    shop.publish(topic, [order(1, user=4711), order(2, user=4712, id="4711")])
    shop.relay_to_end()
    shop.deployment.read_to_end()
    ErasureRequest(shop.settings.lake, ["4711"], clock=Clock().now, new_id=lambda: uuid4().hex[:12]).run(str)

    [trial] = try_sources(shop.settings, 2, [topic])
    assert [[event.event["unitId"] for event in record.events] for record in trial.records] == [["4712", "4712"]]
