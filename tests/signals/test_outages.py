"""Outages are signalled within seconds of their first failure, however long requests take."""

import numpy as np
import pyarrow as pa
import pytest

from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.statistics.spans import SpanShares
from signals.statistics.threshold_significance import is_outage
from signals.unit_values.requests import end_times
from tests.support.signals.outages import CONTRACT, ONSET, SECOND, arrived, requests
from tests.support.signals.traffic import START

[DETECTOR] = detectors_of(CONTRACT)


def follow(events, seconds):
    """Return the candidate's signals, by when each was raised, if rules run at these seconds after the onset."""
    latest, raised_at, signals = {}, {}, {}
    for second in seconds:
        now = START + (ONSET + second) * SECOND
        observations = DETECTOR.observe(arrived(events, 0, now))
        for signal in find_signal_changes(DETECTOR, observations, TimeRange(now - 300 * SECOND, now), latest):
            latest[signal.scope] = signal
            if signal.variation == "candidate":
                signals[raised_at.setdefault(signal.id, second)] = signal
    return signals


@pytest.mark.slow_variations
@pytest.mark.parametrize("hang", [0, 40, 300, 1_800])
@pytest.mark.parametrize(("share", "delay"), [(1, 40), (0.4, 40)])
def test_a_signal_comes_promptly_and_states_the_rate_of_the_incident(share, delay, hang):
    [signal] = follow(requests(share, hang=hang), [hang + delay]).values()
    numbers = signal.evidence.numbers
    assert signal.rollback_helps
    assert signal.ended is None
    assert numbers["incident_share"] == pytest.approx(share, abs=0.1)
    assert numbers["incident_control"] < 0.06


def test_the_summary_states_the_rates_of_the_variation_and_control():
    [signal] = follow(requests(1, usual=0), [20, 40]).values()
    assert signal.summary == (
        "100% of the requests of 200 units of candidate in 40 seconds failed or were cancelled, "
        "against 0% in control; the threshold is 5%"
    )
    assert signal.evidence.numbers["share"] == pytest.approx(40 / 900, abs=0.001)


@pytest.mark.slow
@pytest.mark.parametrize("share", [1, 0.4])
def test_a_signal_lasts_until_the_requests_from_before_the_rollback_have_ended(share):
    [signal] = follow(requests(share, hang=300, rollback=340), range(340, 1_200, 100)).values()
    assert 640 < (signal.ended - START) / SECOND - ONSET <= 960


def test_a_backlog_is_not_mistaken_for_slow_requests():
    events = requests(1, rollback=100)
    now = START + (ONSET + 299) * SECOND
    published = np.maximum(events["record_time"].cast(pa.int64()), now)
    events = events.drop_columns("record_time").append_column(
        "record_time", pa.array(published, events["event_time"].type)
    )
    [signal] = follow(events, [300]).values()
    assert signal.ended is not None


def test_five_seconds_of_failures_are_not_an_outage():
    assert not follow(requests(1, lasts=5), [100])


def test_background_timeouts_are_not_an_outage_when_traffic_stops():
    assert not follow(requests(0.04, hang=300, rollback=600, usual=0), [800, 1_000])


def test_an_outage_raises_no_signal_until_the_rule_has_its_minimum_units():
    events = requests(1, per_second=2).slice(2 * ONSET)
    assert [*follow(events, [20, 40, 60])] == [60]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("hang", [0, 30])
@pytest.mark.parametrize(("lasts", "fires"), [(20, False), (50, True)])
def test_a_blip_of_twenty_seconds_is_no_outage(lasts, fires, hang):
    events = requests(1, lasts=lasts, hang=hang, usual=0)
    assert bool(follow(events, range(hang, hang + 100, 10))) == fires


def test_a_blip_that_takes_the_whole_window_over_the_threshold_fires_the_rule():
    assert follow(requests(1, lasts=20, usual=0.04), [100])


def test_an_outage_that_is_over_gives_one_signal_that_has_ended():
    now = START + (ONSET + 200) * SECOND
    observations = DETECTOR.observe(arrived(requests(1, lasts=100), 0, now))
    [signal] = find_signal_changes(DETECTOR, observations, TimeRange(START, now), {})
    assert (signal.time, signal.ended) == (now - 160 * SECOND, now - 40 * SECOND)


@pytest.mark.parametrize(
    ("units", "failures", "fires"), [(100, 21, False), (100, 22, True), (10_000, 1_490, False), (10_000, 1_510, True)]
)
def test_an_outage_is_ten_points_above_the_threshold_at_one_in_100_million(units, failures, fires):
    shares = SpanShares(*np.array([[units], [failures / units], [units], [failures]], float))
    assert is_outage(shares, 0.05).item() == fires


@pytest.mark.parametrize(("seconds", "is_backlog"), [(80, False), (100, True)])
def test_requests_that_arrive_four_times_as_densely_as_they_began_are_a_backlog(seconds, is_backlog):
    began = np.arange(0, seconds * SECOND, SECOND // 10)
    assert (end_times(began, np.full(len(began), 200 * SECOND)) == began).all() == is_backlog


def test_failures_from_before_a_rollback_do_not_count_after_the_restart():
    """The rule still lacked its 50 units when another rule caused the rollback."""
    events = requests(1, lasts=40, per_second=2, usual=0).slice(2 * ONSET)
    second = (events["event_time"].cast(pa.int64()).to_numpy() - START) / SECOND - ONSET
    is_paused = (second >= 40) & (second < 160) & (np.array(events["variation"]) == "candidate")
    assert follow(events, [200])
    assert not follow(events.filter(~is_paused), [200])
