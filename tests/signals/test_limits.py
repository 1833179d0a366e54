"""Each constant by which a threshold, a pause or a silence decides, with a case on each side of it."""

import numpy as np
import pytest

from contracts.durations import HOUR, MINUTE, SECOND
from signals.statistics.rollbacks import find_restarts, is_rolled_back
from signals.statistics.silence import SPANS_NEEDED, find_silence
from signals.statistics.spans import SpanMeans, SpanShares
from signals.statistics.threshold_significance import ThresholdTest, span_lengths
from signals.unit_values.observations import EventArrays
from tests.support.signals.example import NOON, SIGNAL


def threshold_test(affected, window=15 * MINUTE):
    """Test 1,000 units against 5%. A shorter span has the same share, and so few units that it shows nothing."""
    units = np.array([1.0, 1_000]).reshape(2, 1, 1)
    shares = SpanShares(units, np.full_like(units, affected / 1_000), units, units * affected / 1_000)
    return ThresholdTest(shares, np.array([window // 3, window]), np.array([NOON + 2 * HOUR]), 0.05, 0)


def fires_in_15_minutes(affected):
    return threshold_test(affected).fires.item()


def fires_in_an_hour(affected):
    return threshold_test(affected, HOUR).fires.item()


def recovers_from_ten_percent(affected):
    signal = SIGNAL.with_evidence(numbers={"share": 0.1})
    test = threshold_test(affected)
    test = ThresholdTest(test.spans, test.lengths, test.windows, 0.09, 0)
    return test.has_recovered(0, signal, 0).item()


def shares(affected, sizes):
    return SpanShares.of_sums(np.sum(SpanShares.terms(np.array(affected, float), np.array(sizes, float)), axis=1))


def script_outweighs_others(others):
    """One unit fails 1,000 times, and the others succeed once each."""
    tested = shares([1_000] + [0] * others, [1_000] + [1] * others)
    return tested.hits / tested.trials > 0.5


def counts_calls(units):
    """Each unit has ten calls, of which five fail."""
    return shares([5] * units, [10] * units).trials > units + 1e-6


def traffic(candidate_seconds, control_seconds=()):
    times = np.concatenate([candidate_seconds, control_seconds]) * SECOND
    variation = (np.arange(len(times)) >= len(candidate_seconds)).astype(np.int64)
    return EventArrays(NOON + times.astype(np.int64), np.arange(len(times)), variation, np.zeros(len(times)))


def rolled_back_after(seconds, events):
    return is_rolled_back(events, 0, np.array([NOON + seconds * SECOND])).item()


def pause_of_a_minute_is_a_rollback(units_per_minute):
    events = traffic(np.arange(-1_200, 0, 60 / units_per_minute), np.arange(-1_200, 60, 0.1))
    return rolled_back_after(60, events)


def busy_pause_is_a_rollback(seconds):
    return rolled_back_after(seconds + 1, traffic(np.arange(-1_200, 1, 0.1), np.arange(-1_200, 300, 0.1)))


def rare_pause_is_a_rollback(units_in_ten_minutes):
    events = traffic(np.linspace(-599, -1, units_in_ten_minutes), np.arange(-1_200, 720, 0.5))
    return rolled_back_after(720, events)


def switching_off_is_a_rollback(seconds):
    return rolled_back_after(seconds + 1, traffic(np.arange(-1_200, 1, 0.5)))


def is_restarted(units):
    events = traffic(np.append(np.arange(-1_200, 0, 10), 201 + np.arange(units)), np.arange(-1_200, 400, 0.5))
    return len(find_restarts(events, 0, NOON, NOON + 400 * SECOND)) > 0


def is_outlier(value):
    return SpanMeans.terms(np.array([value], float), np.ones(1), threshold=1)[-1].item() > 0


def mean_is_above_one(units, value=2):
    sums = np.sum(SpanMeans.terms(np.full(units, value, float), np.ones(units), threshold=1), axis=1)
    return SpanMeans.of_sums(sums[:, np.newaxis]).surprise(1, is_above=True).item() >= 6


def high_mean_is_above_one(units):
    return mean_is_above_one(units, value=9)


def is_silent(steady_steps, own=100, other=100, other_afterwards=100):
    """Let a variation stop for the rule's ten steps. Counts are units per step."""
    counts = np.zeros((2, 2, SPANS_NEEDED * 10), np.int64)
    counts[:, 0, -10 - steady_steps : -10] = own
    counts[:, 1] = other
    counts[:, 1, -10:] = other_afterwards
    return find_silence(counts, counts, 10, 0).fires.item()


def is_silent_while_the_other_gets(units):
    return is_silent(40, other_afterwards=units)


def small_variation_is_silent(units):
    return is_silent(40, own=units, other=1_000, other_afterwards=1_000)


def rare_variation_is_silent(units):
    return is_silent(40, own=units, other=units, other_afterwards=units)


def is_reassigned_with_a_rest_of(units):
    counts = np.full((2, 2, SPANS_NEEDED * 10), 1_000)
    counts[:, :, -10:] = [[units], [2_000 - units]]
    counts[1, 0, -10:] = 0  # the variation's outcomes have stopped
    return not find_silence(counts, counts, 10, 0).fires.item()


LIMITS = [
    (is_reassigned_with_a_rest_of, 51, 50),
    (fires_in_15_minutes, 86, 87),
    (fires_in_an_hour, 83, 84),
    (recovers_from_ten_percent, 51, 50),
    (script_outweighs_others, 20, 19),
    (counts_calls, 5, 6),
    (pause_of_a_minute_is_a_rollback, 14, 15),
    (busy_pause_is_a_rollback, 59, 60),
    (rare_pause_is_a_rollback, 13, 14),
    (switching_off_is_a_rollback, 176, 177),
    (is_restarted, 2, 3),
    (is_outlier, 10, 11),
    (mean_is_above_one, 693, 694),
    (high_mean_is_above_one, 399, 400),
    (is_silent, 22, 23),
    (is_silent_while_the_other_gets, 131, 130),
    (small_variation_is_silent, 249, 250),
    (rare_variation_is_silent, 8, 9),
]


@pytest.mark.parametrize(("decides", "no", "yes"), LIMITS, ids=[decides.__name__ for decides, *_ in LIMITS])
def test_a_decision_changes_between_two_neighbouring_values(decides, no, yes):
    assert [decides(no), decides(yes)] == [False, True]


def test_a_rule_tests_a_third_of_its_window_and_longer_spans_of_up_to_six_hours():
    assert (span_lengths(90 * MINUTE) // MINUTE).tolist() == [30, 90, 360]
    assert (span_lengths(91 * MINUTE) // MINUTE).tolist() == [30, 91]
