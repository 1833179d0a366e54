"""A cost of 0 is known if the event says that the call was free. A negative cost is unknown in every output."""
# ruff: noqa: S608 - our own queries

import pytest

from operations.audit.audit import audit
from tests.support.exported_tables import Exported
from tests.support.lake.auditing import topics_of, wrong
from tests.support.readout.releases import MINUTE, SOLVED, Play, metric, row

pytestmark = pytest.mark.slow

COST = metric("estimatedCost", "mean", "mean", "decrease", event="ai_model_call", margin="10%")


def play_with(root, *, has_flag=True, **odd_call):
    """Play a better candidate. Each call costs about 1, except three in ten of the candidate's."""
    play = Play(root, metrics={"solved": SOLVED, "cost": COST})
    for number, (day, unit, variation) in enumerate(play.units(0, 8, 1_000)):
        play.call(day, unit, variation, 0.8 if variation == "candidate" else 0.5)
        call = {"estimatedCost": play.rng.uniform(0.9, 1.1), "outputTokens": 100}
        if variation == "candidate" and number % 10 < 3:
            call |= odd_call
        play.send("outcomes", day + MINUTE, unit, variation if has_flag else None, event="ai_model_call", **call)
    return play


@pytest.mark.nightly(except_for=["True"])
@pytest.mark.parametrize("has_flag", [True, False])
def test_only_a_stated_zero_is_free(tmp_path, has_flag):
    assert play_with(tmp_path / "stated", has_flag=has_flag, estimatedCost=0, freeCall=True).read().proposal == "expand"
    assert play_with(tmp_path / "bare", has_flag=has_flag, estimatedCost=0).read().proposal != "expand"


@pytest.mark.nightly
def test_a_negative_cost_is_unknown(tmp_path):
    play = play_with(tmp_path / "lake", estimatedCost=-1_100)
    result = play.read()
    assert result.proposal != "expand"
    assert row(result, "cost").value == pytest.approx(1, abs=0.02)

    (exported := Exported(play, tmp_path / "tables")).run()
    lowest = [play.ask(f"SELECT min(cost) FROM {view}") for view in ("metrics_route", "units_route")]
    lowest += [exported.ask(f"SELECT min(cost) FROM {table}") for table in ("requests", "model_calls")]
    assert lowest == [[(pytest.approx(0.9, abs=0.01),)]] * 4
    assert wrong(audit(play.storage, topics_of(play.lab))) == {}
