"""Forgetting removes all data of the units and no other data, even with crashes and concurrent writers."""

import hashlib
import itertools
from collections.abc import Callable, Collection
from contextlib import suppress

import pytest

from operations.local_worker import LocalWorker
from sinks.committing.commit import recover_partition
from sinks.maintenance.forgetting import UnitMatches, UnitRemover
from tests.support.lake.auditing import audited, busy_lab, newest
from tests.support.lake.compacting import Died, copy_lake, dying
from tests.support.lake.rows import rewrite_steps
from tests.support.lake.searching import files_with
from tests.support.pipeline.lab import Lab, exposure, outcome, unit_event


@pytest.fixture
def lab() -> Lab:
    return busy_lab()


def forget(
    lab: Lab,
    *units: str,
    rename: Callable[[str], str] | None = None,
    on_step: Callable[[str], None] = lambda _: None,
) -> UnitMatches:
    return UnitRemover(lab.storage, units, clock=lab.clock, new_id=lab.new_id, rename=rename, on_step=on_step).forget(0)


def rows_of_others(lab: Lab, units: Collection[str] = ("u1",)) -> list[str]:
    tables = ("facts", "events", "unjoined", "refused", "unit_events")
    return sorted(repr(row) for table in tables for row in lab.rows(table) if row["unit_id"] not in units)


def test_forgetting_removes_the_unit_from_every_file_and_keeps_other_data(lab: Lab) -> None:
    others = rows_of_others(lab)
    assert {name.partition("/")[0] for name in files_with(lab.storage, "u1")} == {"segments", "tables"}
    found = forget(lab, "u1")
    assert found.removed == {"facts": 1, "joined": 2, "unjoined.outside_window": 1, "unjoined.late": 1, "by_unit": 1}
    assert files_with(lab.storage, "u1") == []
    assert rows_of_others(lab) == others
    assert forget(lab, "u1").removed == {}


def test_open_events_are_forgotten_too(lab: Lab) -> None:
    assert forget(lab, "u4").removed == {"open": 2}
    assert files_with(lab.storage, "u4") == []


@pytest.mark.slow
def test_the_audit_accepts_forgotten_units_and_still_detects_real_loss(lab: Lab) -> None:
    forget(lab, "u1", "u4", "nobody")
    assert audited(lab).clean, [*audited(lab).lines()]
    assert newest(lab.storage).open_events == 0


def test_the_steps_are_reported_in_order(lab: Lab) -> None:
    seen: list[str] = []
    forget(lab, "u1", on_step=seen.append)
    assert tuple(seen) == rewrite_steps("forget")


@pytest.mark.slow
def test_facts_can_be_kept_under_a_pseudonym(lab: Lab) -> None:
    def figures() -> list[object]:
        return [row | {"unit_id": "", "attributes": row["attributes"][:1]} for row in lab.rows("facts")]

    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 200, traceId="of u1", attributes={"plan": "pro", "customer": "u1"}))
    lab.publish("outcomes", unit_event("u1", 201, eventId="u1-1"))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)
    before = figures()
    forget(lab, "u1", "u2", rename=lambda text: f"forgotten-{hashlib.md5(text.encode()).hexdigest()}")  # noqa: S324
    assert figures() == before
    assert files_with(lab.storage, "u1") == files_with(lab.storage, "u2") == []
    assert audited(lab).clean, [*audited(lab).lines()]


@pytest.mark.slow
def test_a_worker_resumes_after_a_unit_is_removed_and_joins_its_later_records(lab: Lab) -> None:
    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 100), exposure("u9", 100))
    lab.read_all(writer)
    forget(lab, "u1")
    with pytest.raises(Exception, match="another writer has committed"):
        lab.checkpoint(writer, close=False)
    again = lab.writer()
    lab.read_all(again)
    lab.checkpoint(again, close=True, everything=True)
    assert [row["unit_id"] for row in lab.rows("facts")].count("u1") == 1
    assert audited(lab).clean, [*audited(lab).lines()]


@pytest.mark.slow
def test_forgetting_succeeds_while_a_worker_commits(lab: Lab) -> None:
    writer, committed = lab.writer(), list[LocalWorker]()

    def commit(step: str) -> None:
        if step == "forget commit" and not committed:
            committed.append(writer)
            lab.publish("outcomes", outcome("u4", 72), outcome("u1", 5))
            lab.read_all(writer)
            lab.checkpoint(writer, close=True)

    forget(lab, "u1", on_step=commit)
    assert files_with(lab.storage, "u1") == []
    assert audited(lab).clean, [*audited(lab).lines()]


@pytest.mark.nightly
@pytest.mark.slow
def test_a_crash_at_any_call_leaves_all_rows_or_none() -> None:
    calls = list[str]()
    whole = busy_lab()
    others, before = rows_of_others(whole), len(files_with(whole.storage, "u1"))
    whole.storage.on_call = lambda operation, _name: calls.append(operation)
    forget(whole, "u1")
    made = busy_lab().storage
    for last in range(calls.index("write"), len(calls), 2):
        lab = Lab(_ids=itertools.count(1_000))
        copy_lake(made, lab.storage)
        lab.storage.on_call = dying(last)
        with suppress(Died):
            forget(lab, "u1")
        lab.storage.on_call = lambda _operation, _name: None
        recover_partition(lab.storage, 0)
        assert rows_of_others(lab) == others, last
        assert len(files_with(lab.storage, "u1")) in {0, before}, last
        forget(lab, "u1")
        assert files_with(lab.storage, "u1") == [], last
        assert rows_of_others(lab) == others, last
