"""Which pauses end a span, and which stop is credited with it."""

from dataclasses import replace

import numpy as np
import pytest

from contracts.durations import MINUTE, SECOND
from signals.stories.spans import find_spans
from tests.support.signals.stories import traffic_of


def ends(traffic, *stops, verified_at=0):
    spans = find_spans(traffic, [stop * SECOND for stop in stops], verified_at * SECOND)
    return [(span.last // SECOND, span.end, span.stopped_at and span.stopped_at // SECOND) for span in spans]


@pytest.mark.parametrize(("through", "end"), [(128, None), (129, "stopped")])
def test_without_a_recorded_stop_a_pause_must_last_half_a_minute(through, end):
    assert ends(traffic_of(range(100), through)) == [(99, end, None)]


@pytest.mark.parametrize(("back_at", "count"), [(108, 1), (109, 2)])
def test_after_a_recorded_stop_ten_seconds_are_enough(back_at, count):
    assert len(ends(traffic_of([*range(100), *range(back_at, 400)], 400), 99)) == count


@pytest.mark.parametrize(("stop", "is_credited"), [(178, False), (179, True), (313, True), (314, False)])
def test_a_stop_is_credited_if_the_requests_end_soon_after_it_and_had_not_ended_before(stop, is_credited):
    assert ends(traffic_of(range(300), 600), stop) == [(299, "stopped", stop if is_credited else None)]


def test_a_stop_is_not_credited_with_the_end_of_a_later_span():
    traffic = traffic_of([*range(100), *range(125, 140)], 300)
    assert ends(traffic, 100) == [(99, "stopped", 100), (139, "stopped", None)]


def test_a_thin_canary_ends_with_the_verification_of_its_rollback():
    traffic = traffic_of([0, 300], 1000)
    assert ends(traffic, 700) == [(300, None, None)]
    assert ends(traffic, 700, verified_at=900) == [(300, "stopped", 700)]


def test_a_verification_ends_nothing_while_the_lake_is_behind():
    assert ends(traffic_of(range(100), 100), 130, verified_at=200) == [(99, None, None)]


def test_a_stray_request_does_not_begin_the_relapse_that_follows_later():
    spans = find_spans(traffic_of([*range(100), 200, *range(900, 950)], 950), [100 * SECOND])
    assert [(span.first // SECOND, span.requests) for span in spans] == [(0, 100), (200, 1), (900, 50)]


@pytest.mark.parametrize(("through", "end"), [(2089, None), (2090, "stopped")])
def test_one_conversation_after_a_stop_ends_after_half_an_hour(through, end):
    traffic = traffic_of([*range(100), *range(200, 300, 10)], through, units=[*range(100), *[0] * 10])
    assert ends(traffic, 100)[1:] == [(290, end, None)]


def test_the_pauses_of_a_batch_job_end_nothing_and_the_last_is_only_a_silence():
    batches = [start + number / 10 for start in range(0, 3000, 600) for number in range(200)]
    assert ends(traffic_of(batches, 2900, others=batches)) == [(2419, "silent", None)]


def test_requests_that_may_still_run_are_no_pause():
    slow = traffic_of(range(100), 400, duration=300)
    assert ends(slow) == [(99, None, None)]
    assert ends(replace(slow, through=slow.through + MINUTE))[0][1] == "stopped"


@pytest.mark.parametrize("gap_s", [0.5, 5, 60, 600])
@pytest.mark.parametrize("turns", [1, 8])
def test_random_traffic_that_goes_on_is_one_span(gap_s, turns):
    """Conversations begin at random, for a day at most, and have a request every 15 seconds."""
    random = np.random.default_rng(1)
    starts = np.cumsum(random.exponential(gap_s * turns, 1000))
    starts = starts[starts < 86_400]
    times = (starts[:, None] + 15 * np.arange(turns)).ravel()
    order = np.argsort(times)
    through = int(times.max()) + 1
    traffic = traffic_of(times[order], through, units=np.repeat(np.arange(len(starts)), turns)[order])
    assert [span.end for span in find_spans(traffic, [])] == [None]
