"""How exposures are grouped into requests."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from unit_metrics.kernel.requests import NO_TRACE, find_evaluations, find_last_attempts, shares_of_requests

FAILED, CANCELLED, ANSWERED = range(3)


@given(st.lists(st.tuples(*[st.integers(0, 2)] * 5), max_size=40))
def test_the_last_attempt_decides_the_result_of_a_request(exposures):
    unit, variation, trace, time, ending = np.array(exposures, np.int64).reshape(-1, 5).T
    last = find_last_attempts(unit, variation, trace, time, failed=ending == FAILED, cancelled=ending == CANCELLED)
    for row, exposure in enumerate(exposures):
        attempts = [number for number, other in enumerate(exposures) if other[:3] == exposure[:3]]
        assert last[row] == (row if trace[row] == NO_TRACE else max(attempts, key=exposures.__getitem__))


@pytest.mark.parametrize(
    ("others", "is_evaluation"),
    [
        ([], False),
        (["route"], True),
        (["route failed"], True),
        (["route other_variation"], False),
        (["route fallback"], False),
        (["route", "failed"], False),
        (["route other_event", "failed other_event"], True),
    ],
)
def test_an_exposure_without_a_route_is_a_flag_evaluation_if_other_exposures_have_routes(others, is_evaluation):
    def has(word):
        return np.array([word in exposure.split() for exposure in ["", *others]])

    found = find_evaluations(
        has("other_variation"),
        has("other_event"),
        names_route=has("route"),
        fell_back=has("fallback"),
        is_unanswered=has("failed"),
    )
    assert found.tolist() == [is_evaluation] + [False] * len(others)


def test_a_unit_without_requests_has_no_failure_rate():
    np.testing.assert_equal(shares_of_requests(np.array([1, 0]), np.array([4, 0])), [0.25, np.nan])
