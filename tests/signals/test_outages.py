"""Outages are signalled within seconds of their first failure, however long requests take."""

import numpy as np
import pyarrow as pa
import pytest

from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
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


@pytest.mark.parametrize("hang", [0, 40, 300, 1_800])
@pytest.mark.parametrize(("share", "delay"), [(1, 20), (0.4, 40)])
def test_a_signal_comes_promptly_and_states_the_rate_of_the_incident(share, delay, hang):
    [signal] = follow(requests(share, hang=hang), [hang + delay]).values()
    numbers = signal.evidence.numbers
    assert signal.rollback_helps
    assert signal.ended is None
    assert numbers["incident_share"] == pytest.approx(share, abs=0.1)
    assert numbers["incident_control"] < 0.06


def test_the_summary_states_the_rates_of_the_variation_and_control():
    [signal] = follow(requests(1, usual=0), [20]).values()
    assert signal.summary == (
        "100% of the requests of 100 units of candidate in 20 seconds failed or were cancelled, "
        "against 0% in control; the threshold is 5%"
    )
    assert signal.evidence.numbers["share"] == pytest.approx(20 / 900, abs=0.001)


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
