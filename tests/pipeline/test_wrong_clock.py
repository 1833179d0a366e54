"""A clock that jumps ahead deletes and closes at most a day early, and a lake recovers from times in the future."""

from dataclasses import dataclass
from itertools import accumulate

import pytest

from contracts.durations import DAY, HOUR
from pipeline.checks.retention_watch import RetentionWatch, describe_overdue_deletions
from pipeline.partitions.confirmed_clock import ConfirmedClock
from pipeline.partitions.owned import OwnedPartitions
from runtime.settings import Settings
from sinks.committing.lineage import open_lake
from sinks.committing.manifest import Horizon
from sinks.confirmed_time import ConfirmedTime, read_confirmed_time, write_confirmed_time
from sinks.maintenance.future_times import needs_rewind
from sinks.maintenance.retention import RetentionEnforcer
from sinks.maintenance.rewinding import rewind
from sinks.maintenance.rewriting import PartitionRewriter
from sinks.retention_record import RetentionPolicy
from sinks.worker_reports import write_report
from tests.support.lake.auditing import audited
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import NOON, Lab, exposure, outcome
from tests.support.pipeline.reports import worker_report

YEAR = 365 * DAY


@dataclass
class SetClock:
    """A clock whose wall time a test can move."""

    wall: int
    elapsed: int = 0

    def now(self):
        return self.wall + self.elapsed

    def mono(self):
        return self.elapsed


@pytest.mark.parametrize(
    ("readings", "confirmed"),
    [
        pytest.param([0, 1, 2, 3], [0, 1, 2, 3], id="nightly"),
        pytest.param([0, 3, 4, 5, 6], [0, 1, 3, 5, 6], id="after a weekend"),
        pytest.param([0, 7, 14, 21], [0, 1, 8, 15], id="weekly"),
        pytest.param([0, 365, 365, 365], [0, 1, 1, 1], id="restarts with a fast clock"),
        pytest.param([0, 365, 0, 365, 0, 1], [0, 1, 0, 1, 0, 1], id="one of two machines is fast"),
        pytest.param([0, 60, 425], [0, 1, 61], id="a jump after a long pause"),
        pytest.param([0, -365, 0, 1], [0, -1, 0, 1], id="a slow clock"),
    ],
)
def test_the_days_that_scheduled_workers_confirm_in_idle_topics(readings, confirmed):
    states = accumulate((day * DAY for day in readings[1:]), ConfirmedTime.after_pause, initial=ConfirmedTime(0, 0))
    assert [state.time / DAY for state in states] == confirmed


def test_a_running_worker_follows_the_monotonic_clock_until_an_event_confirms_a_jump():
    clock = SetClock(NOON)
    confirmed = ConfirmedClock(MemoryStorage(), clock)
    clock.wall, clock.elapsed = NOON + YEAR, 100 * DAY
    confirmed.observe(NOON)
    assert confirmed.now() == NOON + 100 * DAY

    confirmed.observe(clock.now() + HOUR)
    assert confirmed.now() == clock.now()


@pytest.mark.parametrize(
    ("at_start", "later", "time", "reading"),
    [
        pytest.param(365, 0, 30, 30, id="a fast clock is corrected"),
        pytest.param(365, 365, 61, 395, id="it stays fast"),
        pytest.param(372, 7, 37, 37, id="it is corrected after a pause"),
        pytest.param(0, -365, 29, -335, id="a right clock becomes slow"),
    ],
)
def test_a_running_worker_follows_a_clock_that_is_set_back(at_start, later, time, reading):
    storage, clock = MemoryStorage(), SetClock(NOON + at_start * DAY)
    write_confirmed_time(storage, ConfirmedTime(NOON, NOON))
    confirmed = ConfirmedClock(storage, clock)
    clock.wall = NOON + later * DAY
    confirmed.record()
    assert read_confirmed_time(storage).reading == clock.now()

    for day in range(31):
        clock.elapsed = day * DAY
        confirmed.observe(NOON - 2 * YEAR)
        confirmed.record()
    assert read_confirmed_time(storage) == ConfirmedTime(NOON + time * DAY, NOON + reading * DAY)


@pytest.mark.parametrize(("reported", "now", "confirmed"), [(60, 60, 60), (60, 425, 61), (425, 60, 60)])
def test_the_reports_of_an_earlier_version_confirm_its_idle_days(reported, now, confirmed):
    lab, _ = lab_with_a_fact()
    write_report(lab.storage, worker_report(NOON + reported * DAY))
    ConfirmedClock(lab.storage, SetClock(NOON + now * DAY))
    assert read_confirmed_time(lab.storage).time == NOON + confirmed * DAY


@pytest.mark.parametrize("pause", [7 * DAY, YEAR])
@pytest.mark.parametrize(("window", "closed"), [(HOUR, HOUR), (DAY, DAY), (3 * DAY, DAY)])
def test_a_pause_closes_the_last_runs_windows_of_up_to_a_day(window, closed, pause):
    lab, writer = lab_with_a_fact()
    write_confirmed_time(lab.storage, ConfirmedTime(NOON, NOON))
    settings = Settings()
    partitions = OwnedPartitions(settings, *[None] * 8, ConfirmedClock(lab.storage, SetClock(NOON + pause)))
    manifest = writer.base.model_copy(update={"horizons": {"route": Horizon(longest_window=window)}})

    limit = partitions.idle_limit(manifest)
    assert limit - settings.allowed_lateness == NOON + closed
    assert not needs_rewind(manifest.model_copy(update={"watermark": limit}), NOON, settings.watermark_lead)


def lab_with_a_fact():
    lab = Lab()
    lab.publish("exposures", exposure("earlier", 0))
    writer = lab.reader()
    writer.checkpoint("everything")
    return lab, writer


def expire(lab, writer, now):
    policy = RetentionPolicy(events=90 * DAY, facts=90 * DAY)
    writer.base = RetentionEnforcer(lab.storage, policy, clock=lambda: now, new_id=lab.new_id).expire(writer.base)


def test_rows_expire_by_the_confirmed_time_also_in_a_lake_of_an_earlier_version():
    lab, writer = lab_with_a_fact()
    base, clock = writer.base, SetClock(NOON + YEAR)
    confirmed = ConfirmedClock(lab.storage, clock)
    expire(lab, writer, clock.now())
    assert len(lab.rows("facts")) == 1

    writer.base, clock.elapsed = base, 45 * DAY
    confirmed.record()
    expire(lab, writer, clock.now())
    assert lab.rows("facts") == []


@pytest.mark.parametrize("closes", ["everything", "nothing"])
@pytest.mark.parametrize(
    ("pause", "kept", "is_overdue"), [(60, 30, True), (60, 90, False), (60, None, False), (2, 1, False)]
)
def test_deletions_are_overdue_only_if_rows_wait_for_the_clock(caplog, closes, pause, kept, is_overdue):
    lab = Lab()
    lab.publish("exposures", exposure("earlier", 0))
    writer = lab.reader()
    writer.checkpoint(closes)
    write_confirmed_time(lab.storage, ConfirmedTime(NOON, NOON))
    clock = SetClock(NOON + pause * DAY)
    policy = RetentionPolicy(events=kept and kept * DAY)

    ConfirmedClock(lab.storage, clock)
    watch = RetentionWatch(lab.storage, policy, clock.now)
    for _ in range(2):
        watch.warn_if_overdue(writer.base)
    assert caplog.text.count("--trust-clock") == is_overdue

    ConfirmedClock(lab.storage, clock, is_trusted=True)
    assert describe_overdue_deletions(lab.storage, policy, [writer.base], clock.now()) == ""


def test_a_trusted_clock_confirms_its_time_for_running_workers_too_but_no_later_jump():
    storage, clock = MemoryStorage(), SetClock(NOON + 60 * DAY)
    write_confirmed_time(storage, ConfirmedTime(NOON, NOON))
    running = ConfirmedClock(storage, clock)
    trusted = ConfirmedClock(storage, clock, is_trusted=True)

    clock.elapsed = HOUR
    running.record()
    assert read_confirmed_time(storage).time >= NOON + 60 * DAY
    assert NOON + 60 * DAY <= running.now() <= trusted.now() == clock.now()

    clock.wall += YEAR
    assert trusted.now() == NOON + 60 * DAY + HOUR


def test_idle_time_moves_the_watermark_only_to_its_limit():
    lab = Lab()
    lab.publish("exposures", exposure("earlier", 0))
    writer = lab.reader()
    writer.checkpoint()

    reader = lab.writer().partition
    reader.resume_idle(writer.base.model_copy(update={"idle_from": NOON}), NOON + YEAR, 0, limit=NOON + HOUR)
    reader.mark_end(reader.next_offsets, 0)
    assert reader.advance(0) == NOON + HOUR


def take_back(lab, writer):
    assert needs_rewind(writer.base, lab.now, watermark_lead=0)
    rewriter = PartitionRewriter(lab.storage, "rewind", lab.clock, lab.new_id, lambda _: None)
    writer.base = rewind(lab.storage, rewriter, writer.base, lab.now, lab.lateness)
    writer.partition.follow_rewind(writer.base)
    assert not needs_rewind(writer.base, lab.now, watermark_lead=0)


def test_a_cutoff_in_the_future_discards_no_new_event():
    lab, writer = lab_with_a_fact()
    expire(lab, writer, NOON + YEAR)
    lab.publish("exposures", exposure("later", 13))
    writer = lab.reader()
    take_back(lab, writer)
    writer.checkpoint("everything")
    assert [fact["unit_id"] for fact in lab.rows("facts")] == ["later"]
    assert writer.base.horizons["route"].events_since <= NOON


def test_new_events_get_facts_once_a_watermark_in_the_future_is_taken_back():
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    ahead = [exposure(f"ahead{number}", 500) for number in range(5)]  # these keep their segment
    lab.publish("exposures", exposure("earlier", 0), *ahead)
    lab.publish("outcomes", outcome("earlier", 1), outcome("orphan", 2))
    writer = lab.reader()
    writer.checkpoint()
    writer.checkpoint("due")
    lab.publish("exposures", exposure("swallowed", 12))
    lab.read_all(writer)
    writer.checkpoint("due")

    lab.publish("exposures", exposure("later", 13), exposure("earlier", 13))
    lab.read_all(writer)
    take_back(lab, writer)
    writer.checkpoint("everything")

    units = sorted(fact["unit_id"] for fact in lab.rows("facts"))
    assert units == [*(f"ahead{number}" for number in range(5)), "earlier", "later"]
    unjoined = sorted((row["unit_id"], row["reason"]) for row in lab.rows("unjoined"))
    assert unjoined == [("earlier", "late"), ("orphan", "no_exposure"), ("swallowed", "late")]
    assert audited(lab).clean, [*audited(lab).lines()]


def test_a_report_from_the_future_is_no_sign_of_life():
    assert [worker_report(NOON + ahead).is_running(NOON) for ahead in (HOUR, YEAR)] == [True, False]
