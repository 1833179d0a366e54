"""A readout says so if it needs rows that were deleted because of their age, and never takes them for zeros."""

import re
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from contracts.durations import DAY
from contracts.flags import load_contract
from contracts.times import to_microseconds
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observed import ObservedRelease
from sinks.committing.commit import recover_partition
from sinks.committing.contract_store import ContractRelease, ContractStore
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy, record_policy
from sinks.storage import LocalStorage
from tests.support.readout.lakes import BEGIN, FLAG, experiment, written
from tests.support.readout.releases import COST, SOLVED, Play, at, said
from unit_metrics.views import connect

ADDED = "    answers: {event: done, kind: mean, aggregate: count, window: 1h, goal: increase}\n  primaryMetric"
END = BEGIN + timedelta(days=10)


def observed_after(root: Path, keep: RetentionPolicy, *, knows_flag: bool = True) -> ObservedRelease:
    """Return a ten-day experiment after retention has deleted the first five days and a metric was added."""
    written(root, [replace(unit, knows_flag=knows_flag) for unit in experiment(400)])
    storage = LocalStorage(root)
    now = round(END.timestamp()) * 1_000_000
    contracts, later = ContractStore(storage), load_contract(FLAG.replace("  primaryMetric", ADDED), "answers.yaml")
    contracts.save(later)
    contracts.add_release(ContractRelease(later.flag_key, later.version, now, "answers.yaml"), 0)
    retention = RetentionEnforcer(storage, keep, clock=lambda: now, new_id=lambda: "ab")
    newest = recover_partition(storage, 0)
    assert newest is not None
    retention.expire(newest)
    return observe(root, "answers", END)


@pytest.mark.slow
def test_metrics_that_need_deleted_events_have_no_value(tmp_path: Path) -> None:
    found = observed_after(tmp_path, RetentionPolicy(events=6 * DAY))
    assert sum(found.units.values()) == 400
    assert sum(each.units_with_rows for each in found.candidates["candidate"].metrics["resolved"].overall) == 400
    assert 150 < sum(each.units_with_rows for each in found.candidates["candidate"].metrics["answers"].overall) < 250
    assert found.deleted == [
        "Units from before 13 June have no answers: the events were deleted (EVIDENCE_KEEP_EVENTS)."
    ]


@pytest.mark.nightly
@pytest.mark.slow
def test_deleted_events_without_a_flag_do_not_count_as_zeros(tmp_path: Path) -> None:
    """All events without a flag are deleted here, since they came on the first day."""
    observed_after(tmp_path, RetentionPolicy(events=6 * DAY), knows_flag=False)
    with closing(connect(tmp_path)) as lake:
        old = lake.sql("SELECT count(*) > 0, count(answers) FROM units_answers WHERE window_start < '2026-06-13'")
        assert old.fetchall() == [(True, 0)]


@pytest.mark.slow
def test_units_whose_facts_were_deleted_are_not_counted(tmp_path: Path) -> None:
    found = observed_after(tmp_path, RetentionPolicy(facts=6 * DAY))
    assert 150 < sum(found.units.values()) < 250
    assert found.deleted == [
        "Units from before 13 June are not counted: their facts were deleted (EVIDENCE_KEEP_FACTS)."
    ]


def test_no_retention_warning_appears_if_no_needed_data_was_deleted(tmp_path: Path) -> None:
    assert observed_after(tmp_path, RetentionPolicy(events=11 * DAY, facts=11 * DAY)).deleted == []


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("rows", ["events", "facts"])
def test_a_readout_warns_before_a_deletion_and_never_calls_deleted_data_covered(tmp_path: Path, rows: str) -> None:
    play = Play(tmp_path, metrics={"solved": SOLVED | {"window": "1d"}, "cost": COST}, factWindow="1h")
    play.traffic(0, 10, 300)
    policy = RetentionPolicy(**{rows: 7 * DAY})
    record_policy(play.storage, policy)

    before = play.read()
    [days] = re.findall(rf"set EVIDENCE_KEEP_{rows.upper()}=(\d+)d", said(before))
    assert data_quality(before).text.startswith("No data outage was found")

    retention = RetentionEnforcer(play.storage, policy, clock=lambda: to_microseconds(at(10)), new_id=lambda: "ab")
    retention.expire(recover_partition(play.storage, 0))
    record_policy(play.storage, RetentionPolicy(**{rows: int(days) * DAY}))

    after = readout(observe(tmp_path, "route", at(10)))
    assert "too short" not in said(after)
    assert data_quality(after).text.startswith("Retention has deleted data of the first units.")
    assert data_quality(after).status == "not_shown"


def data_quality(result):
    return next(proof for proof in result.proofs if proof.name == "evidence")
