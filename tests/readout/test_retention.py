"""A readout says so if it needs rows that were deleted because of their age, and never takes them for zeros."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from contracts.durations import DAY
from contracts.flags import load_contract
from readout.observe.lake import observe
from readout.observed import ObservedRelease
from sinks.committing.commit import recover_partition
from sinks.committing.contract_store import ContractRelease, ContractStore
from sinks.maintenance.retention import RetentionEnforcer, RetentionPolicy
from sinks.storage import LocalStorage
from tests.support.readout.lakes import BEGIN, FLAG, experiment, written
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
