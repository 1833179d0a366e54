"""Without a control, the rule for gross harm compares a route with its own past."""

from dataclasses import replace

import numpy as np
import pytest

from contracts.durations import DAY, HOUR, MINUTE
from contracts.errors import StorageUnavailable
from signals.evaluation.baselines import BaselineKeeper
from signals.route_baselines import read_baselines
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.route_traffic import RouteTraffic
from signals.statistics.usual import Figures, HourSummary, RouteBaseline
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import contract
from tests.support.signals.winner import DETECTOR, GUARDED, START, WINNER, harmed, signals_of, winner_events

BEGAN = START + 5 * HOUR


def steady(hours=8, per_minute=10):
    rng = np.random.default_rng(1)
    times = np.arange(START, START + hours * HOUR, MINUTE // per_minute)
    sizes = rng.lognormal(0, 0.4, (2, len(times)))
    return winner_events(times, rng.integers(1, 500, len(times)), 800 * sizes[0], 0.003 * sizes[1])


def raised(events, **options):
    return signals_of(events, START, int(events.time.max()), **options)


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("harm", "kind", "severity", "minutes_to_end"),
    [
        ({"refused": 0.6}, "unusable", "severe", 15),
        ({"slower": 5}, "slow", "warning", 60),
        ({"dearer": 5}, "expensive", "warning", 60),
    ],
)
def test_harm_is_found_within_ten_minutes_and_its_signal_ends_after_it(harm, kind, severity, minutes_to_end):
    [signal] = raised(harmed(steady(), BEGAN, BEGAN + HOUR, **harm))
    assert (signal.rule, signal.variation, signal.unusual, signal.severity) == ("gross_harm", WINNER, kind, severity)
    assert BEGAN + 5 * MINUTE <= signal.time <= BEGAN + 10 * MINUTE
    assert 0 < signal.ended - (BEGAN + HOUR) <= minutes_to_end * MINUTE


@pytest.mark.parametrize(
    ("began", "minutes", "harm"),
    [
        pytest.param(BEGAN, 3, {"refused": 1}, id="a blip"),
        pytest.param(BEGAN, 60, {"refused": 0.1, "slower": 2, "dearer": 2}, id="within the limits"),
        pytest.param(START + 3 * HOUR, 50, {"refused": 1}, id="too little history"),
    ],
)
def test_no_signal_is_raised(began, minutes, harm):
    assert raised(harmed(steady(), began, began + minutes * MINUTE, **harm)) == []


def repeated(days, minutes=60, **harm):
    """Return traffic with harm from 05:00 on each of these days. To save time, it has only the hours before 07:00."""
    events = steady(hours=24 * max(days) + 7, per_minute=3)
    events = events.at((events.time - START) % DAY < 7 * HOUR)
    for day in days:
        events = harmed(events, BEGAN + day * DAY, BEGAN + day * DAY + minutes * MINUTE, **harm)
    return events


def days_with_signals(events, days, restarts=()):
    """Return on which of these days a signal is raised between 05:00 and 07:00."""
    baseline = RouteTraffic(events, 0).extend(RouteBaseline(restarts=restarts), 0, int(events.time.max()))
    starts = {day: BEGAN + day * DAY for day in days}
    return [
        day
        for day, start in starts.items()
        if signals_of(events, start, start + 2 * HOUR, baselines={WINNER: baseline})
    ]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("days", "minutes", "warned"),
    [
        pytest.param((1, 2, 3, 4, 5), 60, [1, 2, 3], id="daily"),
        pytest.param((1, 2, 3, 4, 5), 20, [1, 2, 3], id="brief"),
        pytest.param((1, 8, 15), 60, [1, 8], id="weekly"),
    ],
)
def test_a_job_that_recurs_warns_only_at_first(days, minutes, warned):
    assert days_with_signals(repeated(days, minutes, dearer=20), days) == warned


def test_a_long_tail_that_every_hour_has_raises_no_limit():
    hours = [HourSummary(START + hour * HOUR, {"slow": Figures(mean=1, median=0.2, p90=4)}) for hour in range(7 * 24)]
    usual = RouteBaseline(hours).usual_at(START + 7 * DAY, "slow")
    assert usual.limits(min_factor=3) == pytest.approx((3, 0.6, 12))


@pytest.mark.nightly
@pytest.mark.slow
def test_harm_far_beyond_a_pattern_or_at_another_hour_still_warns():
    events = repeated((1, 2, 3, 4), dearer=20)
    night = BEGAN + 4 * DAY
    assert days_with_signals(harmed(events, night, night + HOUR, dearer=3), [4]) == [4]
    assert raised(harmed(events, night - 3 * HOUR, night - 2 * HOUR, dearer=20))[-1].time // HOUR == night // HOUR - 3


def test_a_nightly_outage_is_never_learned():
    assert days_with_signals(repeated((1, 2, 3, 4), refused=1), [4]) == [4]


@pytest.mark.parametrize(("restarted", "warned"), [("expensive", []), (None, [4])], ids=["acknowledged", "new route"])
def test_only_a_new_route_erases_a_pattern(restarted, warned):
    restarts = [(BEGAN + 3 * DAY + 2 * HOUR, restarted)]
    assert days_with_signals(repeated((1, 2, 3, 4), dearer=20), [4], restarts) == warned


@pytest.mark.slow
def test_one_users_batch_job_neither_raises_a_signal_nor_hides_one():
    times = np.arange(BEGAN, BEGAN + HOUR, MINUTE // 200)
    job = winner_events(times, np.zeros(len(times), int), 800, 0.003)
    assert raised(steady().followed_by(harmed(job, BEGAN, BEGAN + HOUR, refused=0.8, slower=50, dearer=500))) == []
    assert len(raised(harmed(steady(), BEGAN, BEGAN + HOUR, refused=1).followed_by(job))) == 1


def test_a_dearer_route_in_both_variations_warns_once_during_a_test():
    events = harmed(steady(), BEGAN, BEGAN + HOUR, dearer=10)
    [signal] = raised(replace(events, variation=events.unit % 2))
    assert (signal.variation, signal.severity, signal.unusual) == ("control", "warning", "expensive")


def test_refusals_of_both_variations_roll_nothing_back_during_a_test():
    events = harmed(steady(), BEGAN, BEGAN + HOUR, refused=0.8)
    assert raised(replace(events, variation=events.unit % 2)) == []


def test_an_open_warning_hides_no_refusals_and_names_a_new_snapshot():
    events = harmed(harmed(steady(), BEGAN, BEGAN + DAY, dearer=10), BEGAN + HOUR, BEGAN + DAY, refused=0.7)
    events.model[:] = np.where(events.time < BEGAN, "b-2026-01-01", "b-2026-06-01")
    refusals, cost = raised(events)
    assert (refusals.severity, refusals.ended, cost.severity, cost.ended) == ("severe", None, "warning", None)
    assert "as usual" in cost.summary
    assert cost.summary.endswith("the model's snapshot has changed from b-2026-01-01 to b-2026-06-01")


@pytest.mark.nightly
@pytest.mark.slow
def test_a_lasting_change_warns_for_four_days_or_until_it_is_acknowledged():
    events = harmed(steady(hours=110, per_minute=1), BEGAN, BEGAN + 9 * DAY, dearer=10)
    [signal] = raised(events)
    assert signal.ended == signal.time + 4 * DAY

    [signal] = raised(events, baselines={WINNER: RouteBaseline(restarts=[(BEGAN + HOUR, "expensive")])})
    assert signal.ended == BEGAN + HOUR


@pytest.mark.slow
def test_workers_that_restart_and_hold_only_hours_of_events_agree_with_a_backtest():
    events = harmed(steady(hours=9), BEGAN + HOUR, BEGAN + 2 * HOUR, slower=10, refused=0.5)
    storage, latest = MemoryStorage(), {}
    for since in range(START, START + 9 * HOUR, 20 * MINUTE):
        until = since + 20 * MINUTE
        known = events.at((events.time >= since - DETECTOR.lookback) & (events.time < until))
        baselines = BaselineKeeper(storage).update(DETECTOR.contract, known, since - DETECTOR.lookback, until)
        changes = find_signal_changes(DETECTOR, known, TimeRange(since, until, baselines=baselines), latest)
        latest |= {signal.scope: signal for signal in changes}
    assert len(latest) == 2
    assert latest == {signal.scope: signal for signal in raised(events)}


@pytest.mark.parametrize("denied", ["read", "replace"])
def test_a_history_that_cannot_be_saved_stays_in_memory_until_the_repair(denied):
    def deny(operation, _name):
        if operation == denied:
            raise StorageUnavailable("access denied")

    events, flag = steady(hours=9), DETECTOR.contract
    healthy, storage = MemoryStorage(), MemoryStorage()
    for hour in range(1, 10):
        if hour == 4:
            keeper = BaselineKeeper(storage)
            storage.on_call = deny
        elif hour == 9:
            assert bool(keeper.problem(flag.flag_key)) == (denied == "read")
            storage.on_call = healthy.on_call
        now = START + hour * HOUR
        known = events.at((events.time >= now - 3 * HOUR) & (events.time < now))
        BaselineKeeper(healthy).update(flag, known, now - 3 * HOUR, now)
        (keeper if hour >= 4 else BaselineKeeper(storage)).update(flag, known, now - 3 * HOUR, now)
    assert read_baselines(storage, flag.flag_key) == read_baselines(healthy, flag.flag_key)
    assert len(read_baselines(storage, flag.flag_key)[WINNER].hours) >= 7


@pytest.mark.parametrize(("model", "is_kept"), [("b-2026-06-01", True), ("c", False)])
def test_a_new_route_restarts_the_history_but_a_pinned_snapshot_does_not(model, is_kept):
    keeper, events = BaselineKeeper(MemoryStorage()), steady()
    keeper.update(DETECTOR.contract, events, START, BEGAN)
    edited = contract(GUARDED.replace("modelRoute: b", f"modelRoute: {model}"))
    assert bool(keeper.update(edited, events, START, BEGAN)[WINNER].usual_at(BEGAN, "slow")) == is_kept
