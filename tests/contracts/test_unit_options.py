"""`cap`, `cuped`, and `minimumWindow` with sums, as people write them in flag files."""

import json

import pytest

from contracts.durations import DAY
from contracts.errors import ContractError
from contracts.flags import load_contract
from contracts.metrics.unit_options import Cap

SUM = {"event": "order", "field": "amount", "kind": "mean", "aggregate": "sum", "window": "28d", "goal": "increase"}


def amount(fields, primary="amount", goal="increase"):
    ratios = {
        name: {"kind": "ratio", "numerator": numerator, "denominator": denominator, "goal": goal}
        for name, numerator, denominator in [("above", "amount", "other"), ("below", "other", "amount")]
        if name == primary
    }
    experiment = {"key": "e", "metrics": {"amount": SUM | fields, "other": SUM, **ratios}, "primaryMetric": primary}
    flag = {"key": "f", "type": "string", "variations": {"control": "a", "candidate": "b"}}
    return load_contract(json.dumps({"flag": flag, "experiment": experiment}), "f.yaml").metric("amount")


@pytest.mark.parametrize(
    ("fields", "days"), [({}, 14), ({"cuped": True}, 14), ({"cuped": "4w"}, 28), ({"cuped": False}, 0)]
)
def test_a_history_has_14_days_by_default(fields, days):
    assert amount(fields).history_us == days * DAY


def test_neither_field_changes_what_rollback_rules_store():
    capped = amount({"cap": "p99.5", "cuped": False})
    assert capped.cap == Cap(0.995, is_quantile=True)
    assert repr(capped) == repr(amount({}))


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"cap": "99%"}, "such as p99.9"),
        ({"cap": 0}, "above 0"),
        ({"cap": "p5"}, "from p50"),
        ({"cap": 5, "aggregate": "each"}, "one value per unit"),
        ({"cuped": "100d"}, "at most 90d"),
        ({"cuped": 14}, "such as 28d"),
        ({"minimumWindow": "1d", "margin": 10}, "margin such as 10%"),
        ({"minimumWindow": "1d", "aggregate": "max"}, "unknown until the window ends"),
    ],
)
def test_an_unusable_value_is_rejected_with_its_fix(fields, problem):
    with pytest.raises(ContractError, match=problem):
        amount(fields)


@pytest.mark.parametrize(
    ("primary", "harmful", "safe"), [("above", "decrease", "increase"), ("below", "increase", "decrease")]
)
def test_a_cap_is_rejected_where_it_would_flatter_a_deciding_ratio(primary, harmful, safe):
    assert amount({"cap": 5}, primary, safe).cap
    with pytest.raises(ContractError, match="would hide"):
        amount({"cap": 5}, primary, harmful)


def test_only_a_cost_that_does_not_decide_may_have_a_cap():
    assert amount({"cap": 5, "goal": "decrease"}, primary="other").cap
    with pytest.raises(ContractError, match="runaway costs"):
        amount({"cap": 5, "goal": "decrease"})
