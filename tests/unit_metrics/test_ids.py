"""Which duplicates are different events, and which requests may be several requests."""

import numpy as np
import pytest

from contracts.durations import DAY, SECOND
from unit_metrics.kernel.call_outcomes import TimedOutcomes
from unit_metrics.kernel.calls import IS_REQUEST_ID, Attempts, CallMark
from unit_metrics.kernel.event_ids import EventCopies
from unit_metrics.kernel.request_ids import RequestDoubts

TRACE = 2
REQUEST, OTHER_REQUEST = 4 | IS_REQUEST_ID, 6 | IS_REQUEST_ID


@pytest.mark.parametrize(
    ("copies", "different"),
    [
        pytest.param([(DAY, 1, 1)], 0, id="the same bytes without a timestamp"),
        pytest.param([(0, 2, 1)], 0, id="written again"),
        pytest.param([(5 * SECOND, 2, 1)], 0, id="a retry with a new timestamp"),
        pytest.param([(-SECOND, 2, 1)], 0, id="the earlier copy came later"),
        pytest.param([(5 * SECOND + 1, 2, 1)], 1, id="the same content later"),
        pytest.param([(0, 2, 2)], 1, id="another content at the same time"),
        pytest.param([(DAY, 2, 2), (DAY, 2, 2), (DAY, 3, 2), (DAY, 4, 3)], 2, id="different events with copies"),
    ],
)
def test_a_duplicate_is_another_event_only_if_bytes_and_content_differ(copies, different):
    time, checksum, content = np.array([(0, 1, 1), *copies]).T.copy()
    is_duplicate = np.arange(len(time)) > 0
    is_different = EventCopies(np.zeros_like(time), time, checksum, content, is_duplicate).find_different()
    assert (is_different.sum(), is_different[0]) == (different, False)


def attempt(second, key=REQUEST, *, trace=0, failed=False, latency=1_000.0, unit=0):
    return round(second * SECOND), key, trace, CallMark.FAILED.value * failed, latency, unit


def doubts_of(attempts):
    time, keys, traces, marks, latency, units = map(np.array, zip(*attempts, strict=True))
    shared = {"time": time, "unit": units, "variation": np.zeros_like(time)}
    shared["call_id"] = 100 + np.arange(len(time))
    outcomes = TimedOutcomes(**shared, is_from_client=np.ones(len(time), bool), latency=latency)
    attempts = Attempts(**shared, arrival=time, request_key=keys, marks=marks, checksum=np.arange(len(time)))
    return RequestDoubts.of(attempts, outcomes, traces)


@pytest.mark.parametrize(
    ("attempts", "doubted", "requests"),
    [
        pytest.param([attempt(0), attempt(6)], 0, 1, id="a quick step"),
        pytest.param([attempt(0), attempt(6.1), attempt(60)], 1, 1, id="a conversation, or slow tools"),
        pytest.param([attempt(0), attempt(9, failed=True), attempt(60)], 1, 2, id="a failure in a conversation"),
        pytest.param([attempt(0, latency=90_000.0), attempt(92)], 0, 1, id="a slow answer"),
        pytest.param([attempt(0, latency=np.nan), attempt(60)], 0, 1, id="a minute without a latency"),
        pytest.param([attempt(0, latency=np.nan), attempt(61)], 1, 1, id="over a minute without a latency"),
        pytest.param([attempt(0, failed=True), attempt(600)], 0, 1, id="a backoff"),
        pytest.param([attempt(0), attempt(2), attempt(3_602)], 0, 1, id="an agent with a slow tool"),
        pytest.param([attempt(0), attempt(2), attempt(3_603)], 1, 2, id="an agent that rests for an hour"),
        pytest.param([attempt(0), attempt(2), attempt(40, OTHER_REQUEST), attempt(600)], 1, 3, id="overtaken"),
        pytest.param([attempt(0), attempt(2), attempt(600), attempt(640, OTHER_REQUEST)], 0, 2, id="followed"),
        pytest.param([attempt(0), attempt(2), attempt(600), attempt(9, unit=1)], 1, 3, id="an ID of another unit"),
        pytest.param([attempt(0), attempt(2), attempt(600), attempt(9, OTHER_REQUEST, unit=1)], 0, 2, id="two units"),
        pytest.param([attempt(0, trace=1), attempt(600, trace=1)], 0, 1, id="confirmed by a trace"),
        pytest.param([attempt(0, trace=1), attempt(3_601, trace=1)], 1, 2, id="a trace does not confirm an hour"),
        pytest.param([attempt(0, trace=1), attempt(2, trace=1), attempt(60, trace=2)], 1, 1, id="a trace per turn"),
        pytest.param([attempt(0, TRACE), attempt(7_200, TRACE)], 0, 1, id="a trace that is split anyway"),
        pytest.param([attempt(0, TRACE, failed=True), attempt(600, TRACE)], 0, 1, id="a backoff in a trace"),
        pytest.param([attempt(0, TRACE, failed=True), attempt(7_200, TRACE)], 1, 2, id="a trace that rests"),
    ],
)
def test_a_recount_splits_a_request_whose_id_is_contradicted(attempts, doubted, requests):
    for order in (attempts, attempts[::-1]):
        doubts = doubts_of(order)
        assert (doubts.is_doubted.sum(), len({*doubts.split_keys})) == (doubted, requests)


def test_a_recount_leaves_out_the_pauses_of_what_may_be_slow_tools():
    attempts = [
        attempt(0),
        attempt(11),
        attempt(32),
        attempt(0, OTHER_REQUEST, unit=1),
        attempt(8, OTHER_REQUEST, unit=1),
    ]
    assert (doubts_of(attempts).skipped_time / SECOND).tolist() == [0, 10, 30, 0, 7]
