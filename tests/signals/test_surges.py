"""When a surge began, whether it has lasted, whether it goes on, and when it is over. The limit is 5%."""

import numpy as np
import pytest

from contracts.durations import SECOND
from signals.statistics.surges import RECENT_SPANS, RequestLog, Surge
from unit_metrics.kernel.spans import TimeSpan

LIMIT = 0.05


def log(pattern, *, apart=1.0, takes=0.0, unit=None):
    """Return requests that begin `apart` seconds from each other. An x is harmed, and takes `takes` seconds."""
    harm = np.array([mark == "x" for mark in pattern], float)
    start = np.round(np.arange(len(harm)) * apart * SECOND).astype(np.int64)
    units = np.arange(len(harm)) if unit is None else np.full(len(harm), unit)
    return RequestLog.of(start, start + (harm * takes * SECOND).astype(np.int64), units, harm)


def surge(pattern, **timing):
    return Surge.find(log(pattern, **timing), LIMIT)


def in_seconds(span):
    return tuple(time // SECOND for time in span)


@pytest.mark.parametrize(("failures", "is_surge"), [(0, False), (3, False), (4, True)])
def test_four_failures_in_a_row_are_an_surge(failures, is_surge):
    assert (surge("." * 50 + "x" * failures) is not None) == is_surge


@pytest.mark.parametrize(("pattern", "stands_out"), [("xx", False), ("x.xx", True)])
def test_three_failures_among_four_requests_are_worth_a_closer_look(pattern, stands_out):
    assert log(pattern).count(np.array([10 * SECOND]), RECENT_SPANS).stand_out(LIMIT).any() == stands_out


def test_an_surge_begins_after_the_usual_failures_before_it():
    assert in_seconds(surge("x" + "." * 40 + "x" + "." * 58 + "x" * 30).span) == (100, 129)


@pytest.mark.parametrize(("seconds", "has_lasted"), [(20, False), (25, False), (26, True)])
def test_a_blip_has_not_lasted_however_many_requests_it_hits(seconds, has_lasted):
    assert surge("." * 1_000 + "x" * 100 * seconds, apart=0.01).has_lasted == has_lasted


@pytest.mark.parametrize(("later_failures", "has_lasted"), [(2, False), (4, True)])
def test_an_surge_has_lasted_if_it_is_clear_without_its_worst_blip(later_failures, has_lasted):
    assert surge("x" * (26 + later_failures)).has_lasted == has_lasted


def test_the_usual_failures_do_not_prolong_a_blip():
    usual = ("." * 24 + "x") * 400
    assert not surge(usual + "x" * 2_000 + usual, apart=0.01).has_lasted


def test_long_requests_that_fail_together_are_a_blip():
    requests = log("x" * 180)
    stalled = RequestLog.of(requests.start, np.full(180, 200 * SECOND), requests.unit, requests.harm)
    assert not Surge.find(stalled, LIMIT).has_lasted


def test_a_short_hang_is_a_blip_although_its_users_leave_over_minutes():
    requests = log("x" * 200, apart=0.1)
    hung = RequestLog.of(requests.start, requests.start * 10, requests.unit, requests.harm)
    assert not Surge.find(hung, LIMIT).has_lasted


def test_one_script_counts_once_per_blip():
    assert surge("x" * 700, apart=0.1, unit=1) is None
    assert surge("x" * 800, apart=0.1, unit=1) is not None


@pytest.mark.parametrize(("healthy", "goes_on"), [(0, True), (7, True), (8, False)])
def test_an_surge_goes_on_until_several_requests_are_healthy(healthy, goes_on):
    assert surge("x" * 100 + "." * healthy).goes_on == goes_on


def has_recovered(pattern, apart, since=0):
    return log(pattern, apart=apart).has_recovered(np.array([10_000 * SECOND]), since * SECOND, LIMIT, 1).item()


@pytest.mark.parametrize(("healthy", "is_over"), [(24, False), (25, True)])
def test_a_recovery_needs_more_healthy_requests_than_chance_explains(healthy, is_over):
    assert has_recovered("x" * 30 + "." * healthy, apart=10) == is_over


@pytest.mark.parametrize(("seconds", "is_over"), [(55, False), (61, True)])
def test_a_recovery_needs_a_minute(seconds, is_over):
    assert has_recovered("x" * 300 + "." * 10 * seconds, apart=0.1) == is_over


def test_less_harm_is_no_recovery():
    assert not has_recovered("x" * 30 + "x........." * 30, apart=1)


def test_healthy_requests_from_before_the_signal_are_no_recovery():
    assert [has_recovered("." * 100, apart=1, since=since) for since in (30, 50)] == [True, False]


@pytest.mark.parametrize(("slow", "wait"), [(10, 0), (15, 300)])
def test_the_wait_is_the_duration_of_almost_all_harmed_requests(slow, wait):
    requests = log("x" * 100)
    ends = requests.start + (np.arange(100) < slow) * 305 * SECOND
    assert Surge.find(RequestLog.of(requests.start, ends, requests.unit, requests.harm), LIMIT).wait == wait * SECOND


@pytest.mark.parametrize(("seconds", "spans"), [(28, [(7, 25)]), (200, [(25, 197), (37, 197), (117, 197), (157, 197)])])
def test_other_variations_are_compared_without_the_edges_of_an_surge(seconds, spans):
    assert [*map(in_seconds, surge("x" * seconds).spans_to_compare)] == spans


def test_requests_are_selected_by_their_start_or_by_their_end():
    requests = log(".x..", takes=10)
    span = TimeSpan(SECOND, 3 * SECOND)
    assert (requests.began_in(span).unit.tolist(), requests.ended_in(span).unit.tolist()) == ([2, 1], [2])
