"""When the status calls facts overdue, and which reason it gives. One event at noon is open, with a window of a day."""

from functools import cache

import pytest

from contracts.durations import DAY, MINUTE
from operations.overdue_facts import find_overdue_facts
from runtime.settings import Settings
from sinks.worker_reports import OwnedPartitionReport, RelayReport, WorkerReport
from tests.support.pipeline.lab import HOUR, NOON, Lab, exposure

DUE = NOON + 25 * HOUR
USUAL_DELAY = 16 * MINUTE


@cache
def open_window():
    lab = Lab()
    lab.publish("exposures", exposure("ada", 12))
    writer = lab.reader()
    lab.checkpoint(writer, close=True)
    return writer.base


def report(now, waits_for=None, **changes):
    fields = {"id": "w", "host": "", "version": "", "status": "running", "seen_at": now, "checkpoint_interval": MINUTE}
    owned = {0: OwnedPartitionReport(lag=0, waits_for=waits_for)}
    return WorkerReport(**fields | changes, complete_through={}, owned=owned)


def overdue(now, *reports, lag=0, **changes):
    return find_overdue_facts(Settings(), [open_window().model_copy(update=changes)], reports, {0: lag}, now)


def test_a_fact_is_overdue_only_after_the_usual_delay():
    assert overdue(DUE + USUAL_DELAY) is None
    assert overdue(DUE + USUAL_DELAY + 1).since == DUE


@pytest.mark.parametrize(
    ("late", "idle_in", "needs_attention"), [(DAY, 0, False), (DAY + 1, 0, True), (DAY + 1, MINUTE, False)]
)
def test_overdue_facts_need_attention_after_a_day_unless_events_are_coming(late, idle_in, needs_attention):
    assert overdue(DUE + late, idle_from=DUE + late + idle_in).needs_attention is needs_attention


def test_the_reason_names_what_the_facts_wait_for():
    now = DUE + HOUR
    assert "waits for partition 3" in overdue(now, report(now, waits_for=3)).reason
    assert "relay is behind in tickets" in overdue(now, report(now, relay=RelayReport("tickets", NOON))).reason
    assert "paused backfill" in overdue(now, report(now), committed_at=now).reason
    assert "catching up" in overdue(now, report(now), lag=1, committed_at=now).reason
    assert overdue(now, report(NOON, status="stopped")).reason == "No worker is running."
