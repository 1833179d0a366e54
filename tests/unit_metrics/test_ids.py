"""Which duplicates are different events, and which requests may be several requests."""

import numpy as np
import pyarrow as pa
import pytest

from contracts.durations import DAY, SECOND
from unit_metrics.kernel.call_outcomes import TimedOutcomes
from unit_metrics.kernel.calls import IS_REQUEST_ID, Attempts, CallMark
from unit_metrics.kernel.event_ids import EventCopies
from unit_metrics.kernel.request_ids import IdForm, RequestDoubts, find_reused, read_id_forms

TRACE = 2
UUID, UNIT_ID = "0b8f6c1e-52d4-4c57-9a0e-3f1d2c7b8a90", "7c9e6679-7425-40de-944b-e07fc1f90ae7"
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


def doubts_of(attempts, request_id="r1", assignment_unit="user"):
    time, keys, traces, marks, latency, units = map(np.array, zip(*attempts, strict=True))
    shared = {"time": time, "unit": units, "variation": np.zeros_like(time)}
    shared["call_id"] = 100 + np.arange(len(time))
    numbers = dict.fromkeys(["cost", "tokens"], np.full(len(time), np.nan)) | {
        "latency": latency,
        "bill_rule": np.zeros_like(time),
    }
    outcomes = TimedOutcomes(**shared, **numbers, is_from_client=np.ones(len(time), bool), request_key=keys)
    attempts = Attempts(**shared, arrival=time, request_key=keys, marks=marks, checksum=np.arange(len(time)))
    forms = read_id_forms(
        pa.array([request_id] * len(time)), np.full(len(time), request_id == UNIT_ID), assignment_unit
    )
    forms |= find_reused(attempts.unit, keys) * np.uint8(IdForm.REUSED)
    return RequestDoubts.of(attempts, outcomes, traces, forms)


@pytest.mark.parametrize(
    ("attempts", "doubted", "requests"),
    [
        pytest.param([attempt(0), attempt(6)], 0, 1, id="a quick step"),
        pytest.param([attempt(0), attempt(6.1), attempt(60)], 1, 1, id="a conversation, or slow tools"),
        pytest.param([attempt(0), attempt(9, failed=True), attempt(60)], 1, 1, id="a failure in a conversation"),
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


CONVERSATION = [attempt(0), attempt(60)]
APPROVAL = [attempt(0), attempt(7_200)]


@pytest.mark.parametrize(
    ("attempts", "request_id", "assignment_unit", "requests"),
    [
        (APPROVAL, UUID, "user", 1),
        (APPROVAL, UUID.replace("-", ""), "user", 1),
        (APPROVAL, "req_01J9ZQ4K8M3T7V2XW5", "user", 1),
        (APPROVAL, f"{UUID}-turn-1", "user", 2),
        ([attempt(0), attempt(30, OTHER_REQUEST), attempt(60)], UUID, "user", 2),
        ([*CONVERSATION, attempt(0, unit=1)], "00000000-0000-0000-0000-000000000000", "user", 3),
        (CONVERSATION, UNIT_ID, "user", 2),
        (CONVERSATION, UNIT_ID, "request", 1),
    ],
)
def test_a_random_id_is_taken_at_its_word_unless_it_names_something_else(
    attempts, request_id, assignment_unit, requests
):
    doubts = doubts_of(attempts, request_id, assignment_unit)
    assert (doubts.is_doubted.sum(), len({*doubts.split_keys})) == (1, requests)
