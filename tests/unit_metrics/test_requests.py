"""How exposures are grouped into requests."""

import numpy as np
import pyarrow as pa
import pytest

from contracts.durations import SECOND
from contracts.flags import load_contract
from tests.support.signals.traffic import START, events
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.calls import find_evaluations
from unit_metrics.kernel.requests import Ending

FLAG = "flag: {key: route, type: string, variations: {control: gpt-4o}, callEvent: llm_call}"


def event(kind, name, second, **columns):
    time = [START + round(second * SECOND)]
    return events(kind=kind, event=name, event_time=time, unit_id="ada", variation="control", **columns)


def attempt(second, trace="t", **columns):
    return event("exposure", "exposed", second, trace_id=trace, checksum=len(str(columns)), **columns)


def outcome(second, event_id=None, name="llm_call", **values):
    return event("outcome", name, second, event_id=event_id, values=[[*values.items()]])


def requests_of(*rows, flag=FLAG):
    return CallEvents.of(load_contract(flag, "route.yaml"), pa.concat_tables(rows)).requests()


def test_among_simultaneous_attempts_an_answer_counts_as_the_last():
    assert requests_of(attempt(0, failed=True), attempt(0), attempt(0, cancelled=True)).ending.tolist() == [
        Ending.USABLE
    ]


@pytest.mark.parametrize(
    ("latency", "next_start", "attempts"), [(1, 6, [2]), (1, 6.1, [1, 1]), (None, 60, [2]), (None, 61, [1, 1])]
)
def test_a_pause_after_an_answer_begins_a_new_request(latency, next_start, attempts):
    measured = [outcome(latency, latencyMs=1_000 * latency)] if latency else []
    assert requests_of(attempt(0), attempt(next_start), *measured).attempts.tolist() == attempts


def test_failed_turns_of_a_conversation_need_no_outcome():
    turns = [attempt(30 * turn, failed=turn != 1) for turn in range(4)]
    assert requests_of(*turns, outcome(31, latencyMs=1_000)).failed.tolist() == [True, False, True, True]


def test_one_outcome_may_describe_all_attempts():
    requests = requests_of(
        attempt(0), attempt(100, failed=True), attempt(200), outcome(230, latencyMs=230_000, refused=1)
    )
    assert (requests.ending.tolist(), requests.latency.tolist()) == ([Ending.REFUSED], [230_000])


def ending_of(calls, *, is_named=True):
    """Return how a request ends. Each call is its start, its seconds or None, and words such as `failed`."""
    rows = []
    for number, (start, seconds, words) in enumerate(calls):
        marks = {mark: mark in words for mark in ("failed", "cancelled")}
        rows.append(attempt(start, event_id=str(number), user_request_id="r", **marks))
        if seconds is not None:
            event_id = f"{number}.call" if is_named else None
            rows.append(outcome(start + seconds, event_id, latencyMs=1_000 * seconds, hedged=float("hedged" in words)))
    [ending] = requests_of(*rows).ending
    return Ending(ending).name.lower()


@pytest.mark.parametrize(
    ("failure", "answer", "ending"),
    [
        ((0.5, 3), (3.5, 2), "usable"),
        ((0.5, 3), (0.55, 0.5), "failed"),
        ((0.5, 3), (0.5, 5), "failed"),
        ((0.5, 3), (0.55, None), "failed"),
        ((0.5, None), (0.55, 0.5), "usable"),
        # Clocks may differ by a second, by a tenth of the failed attempt, and by the length of the retry.
        ((0.5, 30), (29.5, 2), "usable"),
        ((0.5, 30), (29.49, 2), "failed"),
        ((0.5, 0.2), (0.68, 2), "usable"),
        ((0.5, 0.2), (0.67, 2), "failed"),
        ((0.5, 0.09), (0.55, 0.5), "failed"),
        ((0.5, 3), (3.25, 0.25), "usable"),
        ((0.5, 3), (3.25, 0.24), "failed"),
        # A time in whole seconds may be up to a second early.
        ((0, 0.9), (0, 2), "usable"),
        ((0, 3.3), (2, 2), "usable"),
        ((0, 3.4), (2, 2), "failed"),
    ],
)
def test_only_a_later_attempt_repairs_a_failure(failure, answer, ending):
    assert ending_of([(*failure, "failed"), (*answer, "")]) == ending


@pytest.mark.parametrize(
    ("failure", "answer", "ending"),
    [((0.5, 3), (0.55, 0.5), "failed"), ((0.5, 3), (0.55, None), "usable"), ((0, 4), (1, 1), "usable")],
    ids=["exact times", "one outcome for the whole request", "whole seconds"],
)
def test_an_outcome_without_an_id_ends_a_failure_only_if_it_is_well_paired(failure, answer, ending):
    assert ending_of([(*failure, "failed"), (*answer, "")], is_named=False) == ending


@pytest.mark.parametrize(
    ("dated", "ending"),
    [(2.5, Ending.FAILED), (1.5, Ending.FAILED), (0.5, Ending.FAILED), (1.4, Ending.USABLE), (0.4, Ending.USABLE)],
    ids=["at its end", "a second early", "at its start", "too early", "of an earlier request"],
)
def test_an_outcome_without_an_id_ends_a_failure_only_if_its_time_fits(dated, ending):
    retry = attempt(1.5), outcome(4.5, latencyMs=3_000)
    assert requests_of(attempt(0.5, failed=True), outcome(dated, latencyMs=2_000), *retry).ending.tolist() == [ending]


@pytest.mark.parametrize(
    ("calls", "ending"),
    [
        ([(0, 3, ""), (2.9, 0.1, "cancelled")], "usable"),
        ([(0, 3, ""), (1, None, "cancelled"), (2, 1, "cancelled")], "usable"),
        ([(0, 3, "cancelled"), (1, 2, "")], "usable"),
        ([(0, 3, ""), (1, 7, "cancelled")], "usable"),
        ([(0, 3, ""), (1, 7.1, "cancelled")], "cancelled"),
        ([(0, 8, "cancelled"), (1, 2, "")], "usable"),
        ([(0, 8.1, "cancelled"), (1, 2, "")], "cancelled"),
        ([(0, 30, "cancelled"), (1, 2, ""), (31, 2, "")], "usable"),
        ([(0, 3, ""), (3.5, 1, "cancelled")], "cancelled"),
        ([(0, 0.9, ""), (0, 3, ""), (3, 1, "cancelled")], "cancelled"),
        ([(0, None, ""), (1, 1, "cancelled")], "cancelled"),
        ([(0, 3, "failed hedged"), (0.5, 4, "")], "usable"),
        ([(0, 3, ""), (0.5, 1, "failed hedged")], "usable"),
        ([(0, 3, ""), (0.5, 1, "failed")], "failed"),
        ([(0, 3, "failed hedged"), (0.5, 1, "failed hedged")], "failed"),
    ],
)
def test_a_hedge_beside_an_answer_is_no_failure(calls, ending):
    assert ending_of(calls) == ending


@pytest.mark.parametrize("hedge_start", [0, 2])
def test_a_lost_hedge_does_not_hide_a_refusal(hedge_start):
    answer = attempt(1, event_id="1"), outcome(4, "1.call", latencyMs=3_000, refused=1)
    hedge_latency = 1_000 * (4.1 - hedge_start)
    hedge = attempt(hedge_start, event_id="2", cancelled=True), outcome(4.1, "2.call", latencyMs=hedge_latency)
    assert requests_of(*answer, *hedge).ending.tolist() == [Ending.REFUSED]


def test_one_attempt_may_have_an_outcome_for_each_step():
    requests = requests_of(attempt(0), outcome(1, estimatedCost=1, empty=1), outcome(2, estimatedCost=2))
    assert (requests.ending.tolist(), requests.cost.tolist()) == ([Ending.USABLE], [3])


@pytest.mark.parametrize(
    ("second", "event_id", "is_paired"),
    [
        (-11, None, False),
        (-10, None, True),
        (3_600, None, True),
        (3_601, None, False),
        (3_601, "7", True),
        (1, "8.call", False),
    ],
)
def test_an_outcome_whose_exposure_is_missing_belongs_to_no_other_request(second, event_id, is_paired):
    assert requests_of(attempt(0, event_id="7"), outcome(second, event_id, refused=1)).has_fault("refused") == is_paired


def test_the_highest_version_of_an_outcome_counts():
    versions = [
        outcome(version, "7#llm_call", estimatedCost=version, **{"evidence.version": version}) for version in (1, 3, 2)
    ]
    assert requests_of(attempt(0, event_id="7"), *versions).cost.tolist() == [3]


def test_a_later_correction_with_a_numeric_id_belongs_to_the_call_of_its_original():
    original = outcome(1, "7~" + "a" * 16, estimatedCost=1)
    correction = outcome(601, "7~" + "b" * 16, estimatedCost=5, **{"evidence.version": 1})
    later_call = attempt(600, "other"), outcome(602, estimatedCost=2)
    assert requests_of(attempt(0), original, correction, *later_call).cost.tolist() == [5, 2]


def test_the_clients_faults_count_if_the_call_event_reports_none():
    of_client = outcome(1, "7.call", "ai_model_call", latencyMs=1_000, refused=1)
    requests = requests_of(attempt(0, event_id="7"), of_client, outcome(2, latencyMs=2_000))
    assert (requests.ending.tolist(), requests.latency.tolist()) == ([Ending.REFUSED], [2_000])


def test_without_the_call_event_latency_comes_from_the_outcome_that_a_metric_reads():
    metric = "{event: answer, field: latencyMs, kind: mean, aggregate: mean, window: 1h, goal: decrease}"
    rows = attempt(0), outcome(1, name="answer", latencyMs=1_000), outcome(15, name="task_done", latencyMs=15_000)
    flag = f"{FLAG}\nexperiment: {{key: test, metrics: {{latency: {metric}}}}}"
    assert requests_of(*rows, flag=flag).latency.tolist() == [1_000]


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


def bill(second, request, cost):
    return event("outcome", "llm_call", second, user_request_id=request, values=[[("estimatedCost", cost)]])


@pytest.mark.parametrize("delay", [60, 3 * 3600])
def test_an_outcome_belongs_to_the_request_that_it_names(delay):
    attempts = [attempt(second, user_request_id=f"r{second}") for second in range(3)]
    bills = [bill(delay + second, f"r{second}", 10**second) for second in range(3)]
    assert requests_of(*attempts, *bills, bill(3, "another", 1000)).cost.tolist() == [1, 10, 100]


def test_the_time_decides_if_only_one_of_the_two_names_a_request():
    assert requests_of(attempt(0), bill(1, "r", 2)).cost.tolist() == [2]
    assert requests_of(attempt(0, user_request_id="r"), bill(1, None, 2)).cost.tolist() == [2]
