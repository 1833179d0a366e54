"""A service that closes at the same time each day or week raises a few warnings, and then only if it stays closed."""

import json
from itertools import product

import numpy as np
import pyarrow as pa
import pytest

from contracts.durations import DAY, HOUR
from contracts.times import format_time
from signals.backtest import BacktestEvents, backtest, read_history, with_usual_past
from signals.backtest.store import ObservationStore
from signals.evaluation.windows import WindowEvaluator
from signals.rules.kinds import detectors_of
from signals.store import SignalStore
from sinks.committing.lineage import open_lake
from sinks.folders import Folder
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import Lab
from tests.support.signals.lakes import PARTITIONS, Lake
from tests.support.signals.rules import signals_of
from tests.support.signals.traffic import MINUTE, START, contract_with, events

CONTRACT = contract_with("telemetry_missing: {for: 10m}")
WEEKEND = (5, 6)


def service(*open_hours, without_outcomes=(), units_a_minute=4, outcome_delay=0):
    """Return the events of a service that is open in these spans of hours, counted from `START`."""
    random = np.random.default_rng(1)
    spans = (random.uniform(*span, round((span[1] - span[0]) * 60 * units_a_minute) or 1) for span in open_hours)
    hours = np.sort(np.concatenate([*spans]))
    has_outcome = np.ones(len(hours), bool)
    for since, until in without_outcomes:
        has_outcome &= (hours < since) | (hours >= until)

    def table(kind, rows, delay):
        units = [f"conv_{unit}" for unit in rows]
        times = START + (hours[rows] * HOUR).astype(np.int64) + delay
        return events(kind=kind, event="answer", event_time=times, unit_id=units, variation="control")

    exposures = table("exposure", np.arange(len(hours)), 0)
    return pa.concat_tables([exposures, table("outcome", np.flatnonzero(has_outcome), outcome_delay)])


def office_hours(days, closed=()):
    return [(24 * day + 9, 24 * day + 17) for day in range(days) if day % 7 not in closed]


def times_of(signals):
    """Return the day and the hour of each signal."""
    return [divmod((signal.time - START) // HOUR, 24) for signal in signals]


def warnings(found, days):
    return signals_of(CONTRACT, found, round(days * DAY / MINUTE))


def test_a_daily_closing_time_warns_twice():
    assert times_of(warnings(service(*office_hours(10)), 10)) == [(0, 17), (1, 17)]


@pytest.mark.slow
def test_a_weekend_warns_twice():
    signals = warnings(service(*office_hours(23, closed=WEEKEND)), 23)
    assert times_of(signals) == [(0, 17), (1, 17), (5, 9), (12, 9)]


def test_a_service_that_does_not_open_warns_until_it_does():
    *_, signal = warnings(service(*office_hours(4), (4 * 24 + 13, 4 * 24 + 17)), 5)
    assert times_of([signal]) == [(4, 9)]
    assert signal.summary == "no exposures for 17 hours, although at this time they usually resume after 16 hours"
    assert 0 < signal.ended - (START + 4 * DAY + 13 * HOUR) < 5 * MINUTE


@pytest.mark.slow_variations
@pytest.mark.parametrize(("minutes_late", "expected"), [(20, []), (45, [(4, 9)])])
def test_a_service_may_open_half_an_hour_late(minutes_late, expected):
    found = service(*office_hours(4), (4 * 24 + 9 + minutes_late / 60, 4 * 24 + 17))
    assert times_of(warnings(found, 5))[2:] == expected


@pytest.mark.slow_variations
@pytest.mark.parametrize(("minutes_early", "expected"), [(20, []), (40, [(4, 16)]), (180, [(4, 14)])])
def test_a_service_may_close_half_an_hour_early(minutes_early, expected):
    found = service(*office_hours(4), (4 * 24 + 9, 4 * 24 + 17 - minutes_early / 60))
    assert times_of(warnings(found, 5))[2:] == expected


@pytest.mark.slow
def test_stray_events_at_night_do_not_change_the_pattern():
    strays = [(hour, hour + 0.001) for hour in np.random.default_rng(2).uniform(0, 8 * 24, 150)]
    assert times_of(warnings(service(*office_hours(8), *strays), 8)) == [(0, 17), (1, 17)]


def test_outcomes_may_follow_their_exposures_by_hours():
    signals = warnings(service(*office_hours(6), outcome_delay=2 * HOUR), 6)
    assert times_of(signals) == [(0, 17), (1, 17)]


@pytest.mark.slow
def test_outcomes_that_are_lost_each_night_are_never_usual():
    nights = [(24 * day + 2, 24 * day + 3) for day in range(5)]
    assert times_of(warnings(service((0, 5 * 24), without_outcomes=nights), 5)) == [(day, 2) for day in range(5)]


def test_outcomes_that_do_not_resume_with_the_exposures_warn():
    *_, signal = warnings(service(*office_hours(5), without_outcomes=[(4 * 24, 5 * 24)]), 5)
    assert (times_of([signal]), signal.summary[:11]) == ([(4, 9)], "no outcomes")


@pytest.mark.slow
def test_one_long_outage_does_not_make_its_length_usual():
    """At noon, the service is silent for three days, then for an hour, and then for good."""
    open_hours = [(0, 12), (3 * 24 + 15, 4 * 24 + 12), (4 * 24 + 13, 7 * 24 + 12)]
    assert times_of(warnings(service(*open_hours), 8)) == [(0, 12), (4, 12), (7, 13)]


def test_traffic_that_is_too_thin_for_the_rule_is_never_overdue():
    assert warnings(service(*office_hours(4), units_a_minute=1), 6) == []


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("takes_over_each_time", [False, True])
def test_workers_remember_closures_without_their_events(takes_over_each_time):
    lake, now = Lake(service(*office_hours(4)), flag_key=CONTRACT.flag_key), START

    def new_worker():
        signals = SignalStore(lake.storage)
        return WindowEvaluator(
            lake.storage, signals, topics=lambda: lake.topics(now), clock=lambda: now, out_of_orderness=0
        )

    worker = new_worker()
    while now < START + 4 * DAY + 12 * HOUR:
        now += 2 * HOUR
        for number in range(PARTITIONS):
            lake.checkpoint(number, now)
        worker = new_worker() if takes_over_each_time else worker
        [*worker.evaluate([CONTRACT])]

    assert times_of(SignalStore(lake.storage).all()) == [(0, 17), (1, 17), (4, 9)]
    assert len(lake.storage.list(Folder.ROUTE_HISTORIES)) == 1


@pytest.mark.slow
def test_a_backtest_knows_the_closing_time_from_the_days_before(tmp_path):
    storage, lab = LocalStorage(tmp_path), Lab(contracts=(CONTRACT,))
    open_lake(storage, lambda: "lake")
    for day, second in product(range(3), range(0, 3_600, 15)):
        exposure = {"flagKey": CONTRACT.flag_key, "unitId": f"{day} {second}", "variation": "control", "event": "shown"}
        exposure |= {"timestamp": format_time(START + day * DAY + second * 10**6), "assignmentUnit": "conversation"}
        lab.publish("exposures", json.dumps(exposure).encode())
    writer = lab.writer(storage)
    lab.read(writer, "exposures", most=1_000, at_end=True)
    lab.checkpoint(writer, close=False)
    SignalStore(storage).mark_evaluated(START + 3 * DAY)

    detectors = detectors_of(CONTRACT)
    last_day = read_history(tmp_path, detectors, CONTRACT.version, START + 2 * DAY, START + 3 * DAY)
    reports = (backtest(detectors, past) for past in (last_day, with_usual_past(tmp_path, detectors, last_day)))
    assert [len(report["rules"][0]["fired"]) for report in reports] == [1, 0]


@pytest.mark.slow
def test_a_backtest_suggests_no_duration_with_which_the_rule_could_not_fire():
    [detector] = detectors_of(CONTRACT)
    found = service(*office_hours(3))
    history = BacktestEvents(
        START, START + 3 * DAY, len(found), ObservationStore({detector.key: detector.observe(found)})
    )
    [rule] = backtest([detector], history)["rules"]
    assert (len(rule["fired"]), rule["quiet"]) == (2, None)
