"""Each deploy that changes events is found once, with its repair, and no healthy service is held."""

from itertools import pairwise

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.error_rates.changed_data import WATCH, play, search
from benchmarks.workloads.deploys import DEPLOY, END, FAULTS, HABITS, MONDAY, Events
from contracts.durations import DAY, HOUR, MINUTE
from signals.changed_data.sample import EventSample
from signals.changed_data.search import find_changes
from signals.changed_data.wording import describe_change, describe_repair

pytestmark = pytest.mark.slow

USERS = 400


def changes_of(deploy, users=USERS, seed=0):
    return next(search(play(deploy, users, seed)))


def exact_changes(service):
    def read_all(span):
        return EventSample.merge(
            (EventSample.of(WATCH, e, keeps_all=True) for e in service.arrivals(*span)), keeps_all=True
        )

    sample = EventSample.merge(EventSample.of(WATCH, events) for events in service.arrivals(MONDAY, END))
    return find_changes(WATCH, sample, read_all)


@pytest.mark.parametrize("fault", [title for title in FAULTS if "20 minutes" not in title])
def test_a_fault_is_one_change(fault):
    rule, deploy = FAULTS[fault]
    [change] = changes_of(deploy)
    assert change.rule == rule
    assert DEPLOY < change.noticed_at < DEPLOY + DAY
    assert change.is_over == ("for a day" in fault)


@pytest.mark.parametrize("habit", HABITS)
def test_a_healthy_service_has_no_change(habit):
    assert changes_of(HABITS[habit]) == []


@pytest.mark.nightly
@pytest.mark.parametrize("habit", [title for title in HABITS if "nightly job" not in title])
def test_a_healthy_service_is_never_warned(habit):
    assert not any(search(play(HABITS[habit], USERS, seed=1), 17 * HOUR))


@pytest.mark.parametrize(
    ("fault", "description", "repair"),
    [
        (
            "the primary metric's field is renamed for a day",
            "the field solved in task_done is absent, and is_solved comes instead",
            "evidence correct --event task_done --since 2026-06-02T10:00:00Z --rename is_solved=solved --why renamed",
        ),
        ("half of the pods drop that field", "the field solved in task_done is in 5", None),
        (
            "an excluded mark of 9% of the users is renamed",
            "the attribute staff in exposure is absent, and employee comes instead",
            """add {employee: "true"} to the flag's exclusions""",
        ),
        (
            "purchases are renamed",
            "purchase is silent, and order comes instead",
            "write event: [purchase, order] in each metric that reads purchase",
        ),
        ("revenue is in cents", "is about 100 times as large", "--flag '' --since 2026-06-02T1"),
        ("the candidate sends seconds", "latencyMs in ai_model_call of candidate", "--variation candidate --since"),
    ],
)
def test_a_change_names_its_repair(fault, description, repair):
    [change] = changes_of(FAULTS[fault][1])
    assert description in describe_change(change)
    assert repair in describe_repair(WATCH, change) if repair else describe_repair(WATCH, change) is None


@pytest.mark.parametrize("seed", range(3))
def test_the_times_of_a_scale_select_exactly_the_wrong_events(seed):
    faults = [(DEPLOY, DEPLOY + 5 * HOUR), (DEPLOY + DAY, DEPLOY + 4 * DAY)]

    def is_within(spans, time):
        return sum((time >= since) & (time < until) for since, until in spans) > 0

    service = play(lambda own: own.calls.scale(is_within(faults, own.calls.time), "estimatedCost", 100), 1_000, seed)
    changes = exact_changes(service)
    assert [(change.factor, change.variations, change.is_over) for change in changes] == [(100, (), True)] * 2
    spans = [change.span for change in changes]
    assert (is_within(spans, service.calls.time) == is_within(faults, service.calls.time)).all()


@pytest.mark.parametrize(
    ("is_wrong", "placeholder"),
    [
        (lambda calls: calls.deployed(), "TIME_OF_THE_FIX"),
        (lambda calls: calls.deployed(DAY) & (calls.time % 3 > 0), "WHICH_EVENTS"),
    ],
    ids=["it goes on", "some pods are right"],
)
def test_a_repair_that_could_scale_right_values_has_a_placeholder(is_wrong, placeholder):
    [change] = changes_of(lambda service: service.calls.scale(is_wrong(service.calls), "estimatedCost", 100))
    assert placeholder in describe_repair(WATCH, change)


@pytest.mark.parametrize(("factor", "is_found"), [(29, False), (31, True), (1 / 29, False), (1 / 31, True)])
def test_a_scale_must_move_thirty_times(factor, is_found):
    def deploy(service):
        service.calls.scale(service.calls.deployed(), "estimatedCost", factor)

    assert bool(changes_of(deploy)) == is_found


@pytest.mark.parametrize(("latency", "is_found"), [(49, True), (50, False)])
def test_a_latency_under_50_ms_needs_no_past(latency, is_found):
    assert bool(changes_of(lambda service: service.calls.fields["latencyMs"].fill(latency))) == is_found


@pytest.mark.parametrize(
    ("usual", "kept", "is_found"),
    [(0.99, 0.5, True), (0.99, 0.9, False), (0.96, 0.5, False), (0.8, 0, True), (0.7, 0, False)],
)
def test_a_field_without_a_successor_must_have_been_usual(usual, kept, is_found):
    def deploy(service):
        tasks = service.tasks
        rank = np.argsort(np.argsort(tasks.time)) * 37 % 100 / 100
        tasks.rename(rank >= usual * np.where(tasks.deployed(), kept, 1), "solved", None)

    assert bool(changes_of(deploy)) == is_found


def test_a_field_that_only_the_candidate_has_may_go_with_a_rollback():
    def deploy(service):
        service.tasks.rename(~service.tasks.is_candidate, "solved", None)
        service.keep(lambda events: events.deployed() != events.is_candidate)

    assert changes_of(deploy) == []


@pytest.mark.parametrize("job", [{"credits": 1}, {"amount": 2_400}])
def test_a_nightly_job_is_a_habit_also_if_the_first_events_lack_it(job):
    def deploy(service):
        service.add_nightly_job(**job)
        service.keep(lambda events: events.time > MONDAY + 3 * HOUR)

    assert changes_of(deploy, users=1_000) == []


def test_a_nightly_job_hides_no_fault():
    def deploy(service):
        service.add_nightly_job(credits=1)
        service.keep(lambda events: events.time > MONDAY + 3 * HOUR)
        service.events["purchase"].rename(service.events["purchase"].deployed(), "amount", "amount_usd")

    assert [change.new_name for change in changes_of(deploy, users=1_000)] == ["amount_usd"]


def test_a_sample_depends_on_no_order_or_division_of_its_events():
    time = MONDAY + np.random.default_rng(0).integers(0, 30 * MINUTE, 3_000)
    tasks = Events(time, time % 150, {"solved": time % 2 * 1.0}).as_table("task_done")
    shuffled = tasks.take(np.random.default_rng(1).permutation(len(tasks)))
    pieces = [shuffled[start:end] for start, end in pairwise([0, 1, 40, 1_000, 3_000])]

    whole, merged = (
        pa.concat_tables(EventSample.merge(EventSample.of(WATCH, events) for events in batches).tables.values())
        for batches in ([tasks], [*pieces, pieces[2]])
    )
    assert merged.to_pylist() == whole.to_pylist()
    assert len(whole) == 6 * 6 * 2
