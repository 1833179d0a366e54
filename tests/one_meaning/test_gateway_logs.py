"""What one request is in every output, given what its service and its gateway report."""

from contextlib import closing

import pytest

from contracts.durations import HOUR
from contracts.times import to_microseconds
from signals.backtest import read_history
from signals.rules.kinds import detectors_of
from tests.support.exported_tables import Exported
from tests.support.metrics.billing import CALL, METRICS, RULES, SECOND
from tests.support.readout.releases import BEGIN, MINUTE, Play
from unit_metrics.views import connect

pytestmark = pytest.mark.slow


def usage(input_tokens, output_tokens, cost):
    return {"inputTokens": input_tokens, "outputTokens": output_tokens, "estimatedCost": cost}


def play_requests(folder, requests, between_bills=0, **flag):
    """Give each unit one request, from the models and outcomes of its attempts, and its bills. Export the tables.

    An attempt whose outcome is None has failed. A bill with `flagKey` names the flag.
    """
    play = Play(folder / "lake", metrics=METRICS, primaryMetric="paid", guardrailMetrics=[], rollbackWhen=RULES, **flag)
    for number, (attempts, bills) in enumerate(requests):
        unit, start = f"u{number:02}", (number + 1) * MINUTE
        for step, (model, fields) in enumerate(attempts):
            ids = {"userRequestId": unit, "eventId": f"{unit}.{step}"}
            play.expose(start + 3 * step * SECOND, unit, "candidate", modelRoute=model, failed=fields is None, **ids)
            if fields is not None:
                own = ids | fields
                play.send("outcomes", start + (3 * step + 2) * SECOND, unit, "candidate", event=CALL, **own)
        for step, fields in enumerate(bills):
            ids = {"userRequestId": unit, "eventId": f"bill{step}"}
            sent = {"variation": None} | ids | fields
            play.send("outcomes", start + 2 * SECOND + step * between_bills, unit, event=CALL, **sent)
    play.expose(200 * MINUTE, "much later", "third")
    play.work()
    (exported := Exported(play, folder / "tables")).run()
    return play, exported


def requests_of_rules(play):
    until = to_microseconds(BEGIN) + HOUR
    history = read_history(play.root, detectors_of(play.contract()), play.contract().version, 0, until)
    requests = history.observations["gross"].requests()
    return requests.at(requests.start.argsort())


def column(exported, table, name, condition="true"):
    query = f"FROM {table} SELECT {name} WHERE variation = 'candidate' AND {condition} ORDER BY unit_id"
    return [value for (value,) in exported.ask(query)]


TWO_CALLS = {"modelCalls": 2}
COSTS = [
    (usage(1_000, 200, 0), [usage(1_000, 200, 0.012)], 0.012),
    (usage(1_000, 200, 0), [usage(1_000, 200, 0)], 0),
    (usage(1_000, 200, 0.01), [usage(1_000, 200, 0)], 0.01),
    ({"estimatedCost": 0.03}, [usage(1_000, 100, 0.01), usage(2_000, 200, 0.02)], 0.03),
    ({"estimatedCost": 0.04}, [usage(1_000, 100, 0.01), usage(2_000, 200, 0.02)], 0.07),
    (usage(1_000, 200, 0.01), [usage(400, 200, 0.01)], 0.01),
    (usage(1_000, 200, 0.01), [usage(400, 200, 0.0095)], 0.01),
    (usage(1_000, 200, 0.01), [usage(400, 50, 0.5)], 0.51),
    (usage(1_000, 200, 0.01), [usage(400, 300, 0.01)], 0.02),
    (usage(1_000, 200, 0.01), [usage(300, 20, 0.003)], 0.013),
    (usage(1_020, 200, 0.011) | TWO_CALLS, [usage(1_000, 200, 0.01)], 0.011),
    (usage(1_020, 200, 0.011) | TWO_CALLS, [usage(50, 10, 0.002)], 0.013),
    (usage(3_000, 300, 0.03) | TWO_CALLS, [usage(1_000, 100, 0.01), usage(2_000, 200, 0.02)], 0.03),
    (usage(3_000, 300, 0.03), [usage(50, 10, 0.001), usage(1_000, 100, 0.01), usage(2_000, 200, 0.02)], 0.031),
    (usage(3_000, 300, 0.03), [usage(1_000, 100, 0.01), usage(2_000, 200, 0.02), usage(9_000, 10, 0.5)], 0.53),
]


def assert_costs(tmp_path, costs, metrics=("cost", "spend"), **flag):
    play, exported = play_requests(tmp_path, [([("gpt-4.1", own)], bills) for own, bills, _ in costs], **flag)
    answers = {"rules": requests_of_rules(play).cost.tolist(), "requests": column(exported, "requests", "cost")}
    with closing(connect(play.root, flag="route")) as lake:
        for name in metrics:
            answers[name] = column(exported, "unit_metrics", "value", f"metric = '{name}'")
            view = lake.sql(f"FROM units_route SELECT {name} WHERE variation = 'candidate' ORDER BY unit_id")
            answers[f"{name} in SQL"] = [value for (value,) in view.fetchall()]
    assert answers == dict.fromkeys(answers, pytest.approx([cost for *_, cost in costs]))
    calls = exported.ask("FROM model_calls SELECT sum(cost) WHERE unit_id LIKE 'u%' GROUP BY unit_id ORDER BY unit_id")
    assert [cost for (cost,) in calls] == answers["requests"]


@pytest.mark.nightly
def test_each_call_is_paid_once(tmp_path):
    assert_costs(tmp_path, COSTS)


FLAG = {"flagKey": "route", "variation": "candidate"}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("bills", "copy", "other_call", "other_call_with_flag"),
    [(None, 0.01, 0.51, 0.51), ("copies", 0.01, 0.01, 0.01), ("further_calls", 0.022, 0.51, 0.51)],
)
def test_the_flag_file_says_whether_bills_are_copies(tmp_path, bills, copy, other_call, other_call_with_flag):
    own, same, other = usage(1_000, 200, 0.01), usage(1_000, 200, 0.012), usage(400, 50, 0.5)
    costs = [
        (own | {"eventId": "u00.0.call"}, [other | FLAG], other_call_with_flag),
        (own | {"eventId": "u01.0.call"}, [usage(400, 200, 0.012) | FLAG], copy),
        (own, [same | FLAG], copy),
        (own, [same], copy),
        (own, [other], other_call),
        ({}, [same, other], 0.512),
    ]
    assert_costs(tmp_path, costs, ["spend"], bills=bills)  # a mean is over the outcomes of one attempt


def test_two_attempts_with_equal_tokens_add_up(tmp_path):
    play, exported = play_requests(tmp_path, [([("gpt-4.1", usage(1_000, 200, 0.01))] * 2, [])])
    assert requests_of_rules(play).cost.tolist() == column(exported, "requests", "cost") == [0.02]


def test_a_second_bill_moves_no_cost_out_of_the_metric_window(tmp_path):
    request = [("gpt-4.1", {})], [usage(1_000, 200, 0.01), usage(50, 10, 0.001)]
    play, exported = play_requests(tmp_path, [request], between_bills=100 * MINUTE)
    assert column(exported, "unit_metrics", "value", "metric = 'cost'") == [pytest.approx(0.011)]
    assert play.ask("FROM units_route SELECT cost WHERE unit_id = 'u00'") == [(pytest.approx(0.011),)]


def test_a_truncated_title_spoils_no_answer(tmp_path):
    answer, cut = usage(1_000, 200, 0.01), {"truncated": True}
    owns_and_bills = [(answer, usage(50, 10, 0.001) | cut), (answer, answer | cut), ({}, answer | cut)]
    play, exported = play_requests(tmp_path, [([("gpt-4.1", own)], [bill]) for own, bill in owns_and_bills])
    assert requests_of_rules(play).is_usable.tolist() == [True, False, False]
    assert column(exported, "requests", "ending") == ["usable", "truncated", "truncated"]


def test_another_model_that_repairs_a_refusal_is_a_fallback(tmp_path):
    replies = [{"refused": True}, {"filtered": True}, {"empty": True}, {"truncated": True}, {"refused": False}]
    play, exported = play_requests(tmp_path, [([("gpt-4.1", reply), ("gpt-4o", {})], []) for reply in replies])
    fallbacks = [True, True, True, False, False]
    assert requests_of_rules(play).fallback.tolist() == fallbacks
    assert column(exported, "requests", "fallback_used") == column(exported, "units", "fallbacks > 0") == fallbacks


def test_an_undeclared_model_is_a_fallback_before_a_cache_hit_only_if_it_follows_a_failure(tmp_path):
    answer, failure, other, hit = ("gpt-4.1", {}), ("gpt-4.1", None), ("embedder", {}), ("cache", {})
    attempts = [[answer], [failure, other, hit], [other, hit], [other, failure, hit], [other, failure, other, failure]]
    play, exported = play_requests(tmp_path, [(request, []) for request in attempts])
    fallbacks = [False, True, False, False, False]
    assert requests_of_rules(play).fallback.tolist() == column(exported, "requests", "fallback_used") == fallbacks


def test_the_model_of_control_is_a_fallback_unless_the_planned_model_answers_too(tmp_path):
    answer, of_control, hit, failed_title = ("gpt-4.1", {}), ("gpt-4o", {}), ("cache", {}), ("titler", None)
    attempts = [[of_control, hit], [of_control, failed_title], [of_control, answer], [answer, of_control, hit]]
    play, exported = play_requests(tmp_path, [(request, []) for request in attempts])
    fallbacks = [True, True, False, False]
    assert requests_of_rules(play).fallback.tolist() == fallbacks
    assert column(exported, "requests", "fallback_used") == column(exported, "units", "fallbacks > 0") == fallbacks
