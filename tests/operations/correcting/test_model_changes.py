"""`--price` and `--scale` change the calls of one model, and say why any of its calls stays as it is."""

import json

import msgspec
import pytest

from contracts.errors import SettingsError
from operations.correcting.calls import CallContext
from operations.correcting.changes import apply_changes, parse_model_changes

TOKENS = {"inputTokens": 1000, "cachedInputTokens": 400, "outputTokens": 200}
WRONG, RIGHT = 0.0174, 0.003
PRICE = parse_model_changes("a", (), "input=2,cached=0.5,output=8", "input=2,cached=0.5,output=80")
HALF = parse_model_changes("a", ["estimatedCost=0.5"], None, None)
CONTEXT = CallContext("a", lambda call: call.get("model"))


def change(outcome, changes=PRICE, **context):
    """Return the total, the listed costs, and the remarks."""
    remarks = []
    if "calls" in outcome:
        outcome = outcome | {"evidence.calls": msgspec.Raw(json.dumps(outcome["calls"]))}
    changed = apply_changes(outcome, changes, CONTEXT._replace(**context), remarks.append)
    if changes[0].action == "price":
        assert apply_changes(changed, changes, CONTEXT._replace(**context)) == changed
    costs = [call.get("estimatedCost") for call in json.loads(bytes(changed.get("evidence.calls", b"[]")))]
    return changed.get("estimatedCost"), *costs, *(remark.code for remark in remarks)


def call(model="a", cost=None, **more):
    return {"model": model, **TOKENS, **({} if cost is None else {"estimatedCost": cost}), **more}


@pytest.mark.parametrize(
    ("fields", "result"),
    [
        ({}, (RIGHT,)),
        ({"estimatedCost": WRONG}, (RIGHT,)),
        ({"estimated_cost": WRONG + 4e-7}, (RIGHT,)),
        ({"estimatedCost": WRONG + 6e-7}, (WRONG + 6e-7, "unpriced")),
        ({"estimatedCost": RIGHT}, (RIGHT,)),
        ({"estimatedCost": 0}, (RIGHT,)),
        ({"estimatedCost": -1}, (RIGHT,)),
        ({"estimatedCost": 0, "freeCall": 1}, (0, "unpriced")),
        ({"estimatedCost": 0, "modelCalls": 0}, (0,)),
        ({"estimatedCost": 0, "outputTokens": 0}, (0, "no_usage")),
        ({"estimatedCost": 0, "outputTokens": 0, "freeCall": 1}, (0, "no_usage")),
        ({"estimatedCost": 0.0014, "outputTokens": 0}, (0.0014,)),
        ({"modelCalls": 2}, (None, "unpriced")),
        ({"modelCalls": 2, "estimatedCost": WRONG}, (RIGHT,)),
        ({"cacheWriteTokens": 100}, (None, "unpriced")),
        ({"cachedInputTokens": 1001}, (None, "unpriced")),
    ],
    ids=str,
)
def test_a_cost_is_filled_or_else_replaced_only_if_the_former_rates_give_it(fields, result):
    assert change(TOKENS | fields) == result


def test_a_stream_without_its_output_gets_no_price_but_an_embedding_does():
    assert change({"inputTokens": 1000}) == (None, "no_usage")
    assert change({"inputTokens": 1000}, parse_model_changes("a", (), "input=0.02", None)) == (0.00002,)


def test_without_former_rates_no_cost_is_replaced():
    fill = parse_model_changes("a", (), "input=2,cached=0.5,output=8", None)
    assert change(TOKENS | {"estimatedCost": WRONG}, fill) == (WRONG, "unpriced")


def test_a_price_of_0_declares_the_call_free():
    free = parse_model_changes("a", (), "input=0,cached=0,output=0", None)
    assert apply_changes(TOKENS, free, CONTEXT) == TOKENS | {"estimatedCost": 0, "freeCall": 1}


FAILED = {"model": "a", "ending": "failed"}


@pytest.mark.parametrize(
    ("outcome", "result"),
    [
        ({"calls": [call("b", 1), call("a", WRONG)], "estimatedCost": 1 + WRONG}, (1 + RIGHT, 1, RIGHT)),
        ({"calls": [call("a", 1), call("a", WRONG)], "estimatedCost": 1 + WRONG}, (1 + RIGHT, 1, RIGHT, "unpriced")),
        ({"calls": [call("b", 1), call()]}, (1 + RIGHT, 1, RIGHT)),
        ({"calls": [call("b"), call()]}, (None, None, RIGHT)),
        ({"calls": [call("b", 0), call("a", 0)], "estimatedCost": 0}, (None, None, RIGHT)),
        ({"calls": [call("a", 0), call("a", 1)], "estimatedCost": 1}, (1, 0, 1, "unpriced", "unpriced")),
        ({"calls": [call(), call()], "estimatedCost": 2 * WRONG}, (2 * RIGHT, RIGHT, RIGHT)),
        ({"calls": [call("b"), call()], "estimatedCost": 1}, (1, None, None, "undivided")),
        ({"calls": [FAILED, call()], "modelCalls": 1, **TOKENS}, (RIGHT, None, RIGHT, "no_usage")),
        ({"calls": [FAILED, call()], "modelCalls": 2}, (None, None, RIGHT, "no_usage")),
        ({"calls": [call("b", WRONG)], "estimatedCost": WRONG}, (WRONG, WRONG)),
    ],
)
def test_a_total_follows_its_listed_calls(outcome, result):
    assert change(outcome) == result


@pytest.mark.parametrize(
    ("outcome", "result"),
    [
        ({"estimatedCost": 4}, (2,)),
        ({"calls": [call("b", 1), call("a", 4)], "estimatedCost": 5}, (3, 1, 2)),
        ({"calls": [call("b"), call("a", 4)]}, (None, None, 2)),
        ({"calls": [call(), FAILED | {"model": "b"}], "estimatedCost": 4}, (2, None, None)),
        ({"calls": [call("b"), call()], "estimatedCost": 5}, (5, None, None, "undivided")),
        ({"calls": [call("b", 1)], "estimatedCost": 1}, (1, 1)),
    ],
)
def test_a_discount_reaches_only_its_model(outcome, result):
    assert change(outcome, HALF) == result


@pytest.mark.parametrize(
    ("model", "scales", "price", "was", "fix"),
    [
        (None, (), "input=2", None, "add --model"),
        ("a", (), None, "input=2", "add the new rates"),
        ("a", (), None, None, "add the new rates"),
        ("a", ["latencyMs=2"], None, None, "cannot scale latencyMs"),
        ("a", ["estimatedCost=2"], "input=2", None, "cannot be combined"),
        ("a", (), "output=2", None, "lacks the rate of input"),
        ("a", (), "input=2,input=3", None, "repeated rate 'input'"),
        ("a", (), "input=2", "input=nan", "--was has no number"),
        ("a", (), "input=-1", None, "--price has no number"),
        ("a", (), "", None, "unknown"),
    ],
)
def test_wrong_options_name_their_fix(model, scales, price, was, fix):
    with pytest.raises(SettingsError, match=fix):
        parse_model_changes(model, scales, price, was)
