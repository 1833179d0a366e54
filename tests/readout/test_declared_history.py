"""A table has a history only if its metric declares one, and a declared history that is not used is explained."""

import pytest

from tests.support.commands import run_here
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row, said

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

SUGGESTION = "add cuped: 14d to revenue. That vouches that the candidate has no effect on rows dated before the release"


def with_table(root, kept_before, kept, **fields):
    """Play a test with revenue from a table. The candidate's users keep these shares of it, before and in the test."""
    table = root / "orders.csv"
    columns = {"unit": "user", "time": "time", "value": "amount"}
    revenue = {"table": str(table), "columns": columns, "kind": "mean", "aggregate": "sum", "window": "1d"}
    revenue |= {"goal": "increase", "margin": "10%"} | fields
    play = Play(root, day=-30, metrics={"solved": SOLVED, "revenue": revenue}, guardrailMetrics=["revenue"])

    lines = ["user,time,amount", f"late,{at(7).isoformat()},1"]
    for number, habit in enumerate(play.rng.lognormal(3, 0.9, 400).tolist()):
        for variation, rate, shares in (("control", 0.5, (1, 1)), ("candidate", 0.8, (kept_before, kept))):
            unit, day = f"{variation} {number}", number / 100
            play.call(day, unit, variation, rate)
            for time, share in zip((-3, day + MINUTE), shares, strict=True):
                lines.append(f"{unit},{at(time).isoformat()},{habit * share * play.rng.uniform(0.9, 1.1):.2f}")
    play.call(6, "last", "control")
    play.call(6, "other last", "candidate")
    table.write_text("\n".join(lines))
    return play


def test_earlier_rows_that_contain_the_test_do_not_hide_a_loss(tmp_path):
    result = with_table(tmp_path, kept_before=0.85, kept=0.85).read()
    revenue = row(result, "revenue")
    assert (revenue.relative, revenue.cuped_width) == (pytest.approx(-0.15, abs=0.02), None)
    assert result.proposal == "continue"


@pytest.mark.parametrize(
    ("fields", "proposal"), [({}, "continue"), ({"cuped": "14d"}, "expand"), ({"cuped": False}, "continue")]
)
def test_the_readout_and_the_plan_suggest_the_line_that_shortens_a_fair_test(tmp_path, fields, proposal):
    result = with_table(tmp_path, kept_before=1, kept=1, **fields).read()
    planned = run_here({"EVIDENCE_LAKE": str(tmp_path), "EVIDENCE_FLAGS": str(tmp_path / "none")}, "plan", "route")
    assert result.proposal == proposal
    assert (SUGGESTION in said(result)) == (SUGGESTION in " ".join(planned.stdout.split())) == (not fields)


@pytest.mark.parametrize(
    ("shape", "reason"),
    [({}, "no compared unit has a value"), ({"kind": "quantile", "quantile": 0.5}, "a quantile has none")],
)
def test_only_a_declared_history_is_missed(tmp_path, shape, reason):
    cost = metric("cost", "mean", "mean", "decrease") | shape
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": cost | {"cuped": "7d"}})
    play.traffic(0, 2, 100)
    [note] = [note for note in play.read().notes if "history" in note]
    assert f"of cost is not used: {reason}" in note


def test_a_part_with_cuped_false_does_not_adjust_its_ratio(tmp_path):
    revenue = metric("amount", "mean", "sum", "increase", event="order", cuped=False)
    orders = metric(None, "mean", "count", "increase", event="order")
    basket = {"kind": "ratio", "numerator": "revenue", "denominator": "orders", "goal": "increase"}
    metrics = {"revenue": revenue, "orders": orders, "basket": basket}
    play = Play(tmp_path, day=-30, metrics=metrics, primaryMetric="basket", guardrailMetrics=[])
    for day, unit, variation in play.units(0, 4, 400):
        habit = play.rng.lognormal(3, 0.9)
        play.expose(day, unit, variation)
        for time in (-3, day + MINUTE):
            play.send("outcomes", time, unit, None, event="order", amount=habit * play.rng.uniform(0.9, 1.1))
    assert row(play.read(), "basket").cuped_width is None

    play.edit(metrics=metrics | {"revenue": revenue | {"cuped": True}})
    assert row(play.read(), "basket").cuped_width < 0.5
