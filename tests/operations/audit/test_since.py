"""`evidence verify --since` repeats the later closes, also for users who were there before."""

from typing import Final

import pytest

from operations.audit.audit import audit
from sinks.committing.lineage import open_lake
from tests.support.lake.auditing import newest, replace_manifest, rewrite, topics_of, wrong
from tests.support.pipeline.lab import HOUR, NOON, Lab, exposure, outcome

pytestmark = pytest.mark.slow

VISITS: Final = range(0, 300, 30)
SINCE: Final = NOON + 245 * HOUR


@pytest.fixture
def lab() -> Lab:
    """Give a lake in which one user returns every 30 hours. Each visit closes the window of the previous one."""
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    writer = lab.writer()
    for hour in VISITS:
        lab.publish("exposures", exposure("regular", hour))
        lab.publish("outcomes", outcome("regular", hour + 1), outcome("stranger", hour + 1))
        lab.publish("guardrails", b"{")
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)
    return lab


@pytest.mark.nightly
def test_only_the_later_closes_are_repeated_and_the_report_says_so(lab: Lab) -> None:
    lab.storage.delete(next(file.name for file in newest(lab.storage).files if file.table == "events"))
    report = audit(lab.storage, topics_of(lab), since=SINCE)

    counts = {check.name: check.counts for check in report.checks}
    assert [counts[name] for name in ("facts", "events", "unjoined")] == [{"compared": count} for count in (1, 2, 1)]
    *_, left_out, verdict = report.lines()
    assert left_out.startswith("left out by --since: 8 facts with their events; 33 offsets and ")
    assert verdict.startswith("verdict: the lake matches its input since 2026-06-17")
    assert report.as_json()["left_out"]["facts"] == 8


def test_one_close_of_a_whole_backlog_is_repeated_only_in_part() -> None:
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    writer = lab.writer()
    lab.publish("exposures", *(exposure("regular", hour) for hour in VISITS for _copy in range(2)))
    lab.publish("outcomes", *(outcome("regular", hour + 1) for hour in VISITS))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)

    report = audit(lab.storage, topics_of(lab), since=SINCE)
    assert (wrong(report), report.left_out["facts"]) == ({}, 8)


@pytest.mark.nightly
def test_a_time_before_the_first_close_leaves_nothing_out(lab: Lab) -> None:
    *_, verdict = audit(lab.storage, topics_of(lab), since=0).lines()
    assert verdict == "verdict: the lake matches its input"


@pytest.mark.nightly
@pytest.mark.parametrize(("table", "check"), [("facts", "facts"), ("events", "facts"), ("unjoined", "unjoined")])
def test_rows_that_the_last_close_has_lost_are_found(lab: Lab, table: str, check: str) -> None:
    manifest = newest(lab.storage)
    replace_manifest(lab.storage, manifest.model_copy(update={"files": manifest.files[::-1]}))
    rewrite(lab, table, lambda rows: rows[:-1])
    assert {check, "totals"} <= wrong(audit(lab.storage, topics_of(lab), since=SINCE)).keys()
