"""The steps of version 0.6.0, which have no terms, are converted when they are read."""

import json
from datetime import datetime

import msgspec
import pytest

from contracts.durations import DAY
from contracts.flags import load_contract
from contracts.releases.planned_flags import PlannedFlag
from sinks.committing.contract_store import ContractStore
from sinks.committing.step_store import log_id
from sinks.storage.local import LocalStorage
from tests.support.rehearsal import PLAN

NOON = "2026-06-07T12:00:00Z"
APPLIED = {"status": "applied", "since": NOON, "settled_at": NOON}


def read(folder, *records, test="14d", has_terms=False):
    """Store these records of one step, and return their flag."""
    file = load_contract(PLAN.format(key="route", plan=f"canary: 5%, test: {test}"), "route.yaml")
    storage = LocalStorage(folder)
    ContractStore(storage).save(file)
    step = {"flag_key": "route", "experiment_key": "test", "number": 1, "kind": "ab", "split": {"share": 0.5}}
    step |= {"approved_at": NOON, "by": "ada", "version": file.version}
    if has_terms:
        step["terms"] = msgspec.to_builtins(PlannedFlag(file).terms)
    for position, record in enumerate(records):
        storage.create_once(f"steps/{log_id('route')}/{position:06d}.json", json.dumps(step | record).encode())
    return PlannedFlag(file, ContractStore(storage).steps.read("route"))


@pytest.mark.parametrize(
    ("test", "has_terms", "end"),
    [("3d", False, "06-11T00"), ("3d", True, "06-10T12"), ("60h", False, "06-10T00"), ("14d", False, "06-22T00")],
)
def test_a_test_without_terms_ends_at_midnight(tmp_path, test, has_terms, end):
    flag = read(tmp_path, APPLIED, test=test, has_terms=has_terms)
    assert flag.test_end == datetime.fromisoformat(f"2026-{end}:00Z")


def test_a_test_that_a_later_version_has_applied_ends_at_midnight_too(tmp_path):
    [pending] = read(tmp_path / "old", {}, test="3d").records
    assert pending.terms.test_us == 3 * DAY
    flag = read(tmp_path / "new", APPLIED | {"terms": msgspec.to_builtins(pending.terms)}, test="3d")
    assert flag.test_end == datetime.fromisoformat("2026-06-11T00:00Z")
    assert flag.records[-1].terms.test_us == 3 * DAY  # `release next` may copy it


@pytest.mark.parametrize("has_terms", [True, False])
def test_only_an_abandoned_write_with_terms_is_taken_back(tmp_path, has_terms):
    flag = read(tmp_path, {"status": "applying", "begun_at": NOON}, {"status": "dropped"}, has_terms=has_terms)
    assert bool(flag.step_log.unconfirmed_writes) == has_terms


def test_an_interrupted_write_is_still_pending(tmp_path):
    pending = read(tmp_path, {"status": "applying", "begun_at": NOON}).step_log.pending
    assert pending.begun_at == datetime.fromisoformat(NOON)


@pytest.mark.parametrize(("has_terms", "state"), [(True, "stopping"), (False, "stopped")])
def test_an_applied_stop_without_terms_is_over(tmp_path, has_terms, state):
    assert read(tmp_path, APPLIED | {"kind": "stop", "split": {}}, has_terms=has_terms).step_log.state == state
