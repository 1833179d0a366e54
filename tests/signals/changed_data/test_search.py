"""Each deploy that changes events is found once, with its repair, and no healthy service is held."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.error_rates.changed_data import WATCH, play, search
from benchmarks.workloads.deploys import DEPLOY, END, FAULTS, HABITS, MONDAY, Events
from contracts.durations import DAY, HOUR, MINUTE
from contracts.metrics.conditions import Condition
from signals.changed_data.sample import EventSample
from signals.changed_data.search import find_changes
from signals.changed_data.watch import EXPOSURES, WatchedField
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


@pytest.mark.parametrize(
    ("fault", "names"),
    [
        ("the primary metric's field is renamed for a day", "is_solved means the same as solved"),
        ("purchases are renamed", "order means the same as purchase"),
        ("revenue is in cents", None),
    ],
)
def test_a_new_name_is_repaired_only_if_it_means_the_same(fault, names):
    [change] = changes_of(FAULTS[fault][1])
    repair = describe_repair(WATCH, change)
    assert repair.startswith(f"check that {names}, and only then ") if names else "check that" not in repair


@pytest.mark.parametrize("new_name", ["price", None], ids=["renamed", "an outage"])
def test_only_a_new_name_shows_a_lost_field_of_calls_that_never_have_tokens(new_name):
    def deploy(service):
        for name in ("inputTokens", "outputTokens", "refused"):
            del service.calls.fields[name]
        service.calls.rename(service.calls.deployed(DAY), "estimatedCost", new_name)

    assert [change.new_name for change in changes_of(deploy)] == ([new_name] if new_name else [])


def test_calls_that_have_lost_their_cost_can_be_priced():
    [change] = changes_of(lambda service: service.calls.rename(service.calls.deployed(DAY), "estimatedCost", None))
    assert "evidence correct --model MODEL --since 2026-06-02T1" in describe_repair(WATCH, change)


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
        (lambda calls: calls.deployed(DAY) & (calls.time % 7 > 0), "WHICH_EVENTS"),
    ],
    ids=["it goes on", "some pods are right"],
)
def test_a_repair_that_could_scale_right_values_has_a_placeholder(is_wrong, placeholder):
    [change] = changes_of(lambda service: service.calls.scale(is_wrong(service.calls), "estimatedCost", 100))
    assert placeholder in describe_repair(WATCH, change)


@pytest.mark.parametrize("seed", range(3))
def test_amounts_that_overlap_by_chance_need_no_placeholder(seed):
    [change] = changes_of(FAULTS["revenue is in cents"][1], seed=seed)
    assert not change.is_mixed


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


def changes_in(events, watch=WATCH):
    return find_changes(watch, EventSample.merge([EventSample.of(watch, events)]))


def events_with(**fields):
    unit = np.arange(len(next(iter(fields.values()))))
    return Events(MONDAY + unit * 10 * MINUTE, unit, {name: np.array(own, float) for name, own in fields.items()})


def exposures_with(attributes):
    table = events_with(any=np.ones(len(attributes))).as_table("answered").drop_columns("attributes")
    return table.append_column("attributes", pa.array(attributes, pa.map_(pa.string(), pa.string())))


@pytest.mark.parametrize("later", [{}, {"country": "de"}])
@pytest.mark.parametrize(("earlier", "is_found"), [({"staff": "true"}, False), ({"staff": "false"}, True)])
def test_a_launch_after_a_time_with_only_staff_loses_no_attribute(earlier, later, is_found):
    assert bool(changes_in(exposures_with([earlier] * 100 + [later] * 300))) == is_found


@pytest.mark.parametrize("earlier_events", [25, 29, 100])
def test_a_further_exclusion_repairs_a_rename_of_any_age(earlier_events):
    exposures = exposures_with([{"plan": "free"}] * earlier_events + [{"tier": "free"}] * 300)
    repaired = replace(WATCH, excluded_values=WATCH.excluded_values | {"tier": ("enterprise",)})
    assert (len(changes_in(exposures)), changes_in(exposures, repaired)) == (1, [])


def test_a_gap_before_the_new_name_is_one_change():
    exposures = exposures_with([{"plan": "free"}] * 100 + [{}] * 100 + [{"tier": "free"}] * 100)
    tier = WatchedField(EXPOSURES, "tier", "attribute")
    excluded_values = WATCH.excluded_values | {"tier": ("enterprise",)}
    watch = replace(WATCH, readers=WATCH.readers | {tier: ()}, excluded_values=excluded_values)
    assert [(change.field, change.is_over) for change in changes_in(exposures, watch)] == [("plan", True)]


def test_another_excluded_mark_hides_no_rename():
    earlier, later = (
        [{name: "true"}, {"bot": "true"}, {"bot": "true"}, {"bot": "true"}, {}] for name in ("staff", "own")
    )
    watch = replace(WATCH, excluded_values=WATCH.excluded_values | {"bot": ("true",)})
    [change] = changes_in(exposures_with(earlier * 40 + later * 60), watch)
    assert change.new_name == "own"


@pytest.mark.parametrize(
    ("wanted", "option"),
    [("web", "shop=web"), (["web", "app"], "WHICH_EVENTS"), ({"not": "till"}, "WHICH_EVENTS"), (True, "WHICH_EVENTS")],
)
def test_a_repair_scales_no_outcomes_that_fail_the_condition(wanted, option):
    [change] = changes_in(events_with(amount=[10] * 60 + [1_000] * 40).as_table("purchase"))
    source = replace(change.source, where=(Condition.of("shop", wanted),))
    repair = describe_repair(WATCH, replace(change, watched=change.watched._replace(source=source)))
    assert f"--attribute {option} " in repair
    assert "--attribute" not in describe_repair(WATCH, change)


@pytest.mark.parametrize(("earlier", "later"), [(20, 5e-324), (20, 1.7e308), (1e-200, 1e200), (1e200, 1e-200)])
def test_any_two_sizes_are_a_change(earlier, later):
    [change] = changes_in(events_with(amount=[earlier] * 60 + [later] * 40).as_table("purchase"))
    assert change.changed == later
    assert "amount in purchase is about" in describe_change(change)


def test_a_cost_per_token_may_be_as_small_as_it_likes():
    calls = events_with(estimatedCost=[5e-324] * 100, outputTokens=[1e308] * 100)
    assert changes_in(calls.as_table("ai_model_call")) == []
