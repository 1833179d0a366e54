"""Which signals are one incident, how it keeps its ID, and when it needs attention."""

import random

import pytest

from contracts.durations import HOUR, MINUTE
from contracts.times import to_datetime
from signals.incident_status import IncidentStatus
from signals.incidents import find_by_prefix, incidents_of, with_incident_id
from signals.responses import RollbackRecord
from signals.store import Acknowledgement, IssueReview, SignalStore
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.signals.example import NOON, signal_at


def groups(*signals):
    return [[signal.id for signal in incident.signals] for incident in incidents_of(signals)]


@pytest.mark.parametrize(("gap", "count"), [(HOUR - 1, 1), (HOUR, 2)])
def test_the_gap_counts_from_the_end_of_a_signal_across_rules(gap, count):
    first = signal_at(0, 180)
    second = signal_at(180, rule="other").model_copy(update={"time": first.ended + gap})
    assert len(groups(first, second)) == count


def test_a_long_signal_holds_its_incident_open():
    for end in (500, None):
        assert len(groups(signal_at(0, end, rule="long"), signal_at(10, 20), signal_at(400, 410))) == 1


def test_each_flag_and_variation_has_its_own_incidents():
    others = [signal_at(1, variation="control"), signal_at(2, variation=None), signal_at(3, flag_key="other")]
    assert len({incident.id for incident in incidents_of([signal_at(0), *others])}) == 4


def test_each_new_worker_continues_the_incident_of_an_earlier_release():
    storage = MemoryStorage()
    storage.create_once("signals/0123456789abcdef-000001.json", signal_at(0, 5, rule="old").to_bytes())
    [before] = SignalStore(storage).incidents()
    for minute in (30, 60, 200):
        worker = SignalStore(storage)
        worker.all()
        worker.record(signal_at(minute))
        worker.record(signal_at(minute, minute + 5))

    first, second = SignalStore(storage).incidents()
    stored_ids = [signal.incident_id for signal in SignalStore(storage).unsent()]
    assert stored_ids == [None, *[before.id] * 4, *[second.id] * 2]
    assert first.id == before.id != second.id


def test_a_signal_that_is_found_late_keeps_the_id_of_its_incident():
    known = with_incident_id(signal_at(30), [])
    earlier = with_incident_id(signal_at(0, 10, rule="slower"), [known])
    assert [incident.id for incident in incidents_of([earlier, known])] == [known.incident_id]


def test_a_published_id_still_leads_to_its_incident_after_a_signal_has_joined_two():
    first, second = (with_incident_id(signal_at(minute, minute + 5), []) for minute in (0, 100))
    [joined] = incidents_of([first, second, signal_at(50, 55, rule="slower")])
    assert joined.id == first.incident_id
    assert find_by_prefix([joined], second.incident_id) == [(joined, None)]


def test_incidents_do_not_depend_on_the_order_in_which_signals_are_found():
    draw = random.Random(1)  # noqa: S311 - made-up signals
    for _ in range(30):
        starts = draw.sample(range(900), 10)
        signals = [signal_at(start, start + draw.randrange(1, 60)) for start in starts]
        known = {}
        for signal in [*(signal.model_copy(update={"ended": None}) for signal in signals), *signals]:
            known[signal.id] = with_incident_id(signal, known.values())
        assert groups(*known.values()) == groups(*signals)


def status_of(*signals, rollback=None, reviews=()):
    [incident] = incidents_of(signals)
    at = to_datetime(NOON + 5 * MINUTE)
    fields = {"variation": "candidate", "changed_at": at, "status_at": at, "detail": ""}
    records = {signals[0].id: RollbackRecord(signal_id=signals[0].id, status=rollback, **fields)} if rollback else {}
    return IncidentStatus(incident, {review.signal.id: review for review in reviews}, records)


def test_an_incident_needs_attention_until_it_is_over():
    status = status_of(signal_at(0, 10))
    assert [status.needs_attention(NOON + minute * MINUTE) for minute in (5, 69, 70)] == [True, True, False]


@pytest.mark.parametrize("rollback", ["changed", "unverified", "still_exposed", "rolled_back"])
def test_only_a_verified_rollback_needs_no_attention(rollback):
    status = status_of(signal_at(0), signal_at(1, rule="other"), rollback=rollback)
    assert status.needs_attention(NOON + 10 * MINUTE) == (rollback != "rolled_back")


def test_harm_after_a_verified_rollback_needs_attention_again():
    status = status_of(signal_at(0, 3), signal_at(20), rollback="rolled_back")
    assert (status.needs_attention(NOON + 21 * MINUTE), status.rollback) == (True, None)


@pytest.mark.parametrize("rollback", [None, "rolled_back"])
def test_a_severe_issue_needs_attention_until_it_is_acknowledged(rollback):
    issue = signal_at(0, 30, kind="severe_issue")
    for acknowledgement, minute in ((None, 600), (Acknowledgement(time=NOON, why="a drill", by="kim"), 31)):
        status = status_of(issue, rollback=rollback, reviews=[IssueReview(issue, acknowledgement)])
        assert status.needs_attention(NOON + minute * MINUTE) == (acknowledgement is None)
