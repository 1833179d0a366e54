"""A flag that has not run yet is sized from the requests without a variation."""

from functools import partial

import pytest

from contracts.times import to_microseconds
from operations import first_test
from operations.dev.starter import StarterFlag
from operations.first_test import rehearse_unassigned
from readout.decide.plan import plan
from readout.observe.rehearsal import rehearse
from runtime.settings import Settings
from tests.support.readout.releases import MINUTE, MODELS, Play, at, metric
from unit_metrics.tasks.engine import LocalEngine

pytestmark = pytest.mark.slow

METRICS = {
    "revenue": metric("amount", "mean", "sum", "increase", "1d", event="order", missing=0),
    "latency": metric("latencyMs", "quantile", "each", "decrease", "1d", event="ai_model_call", quantile=0.95),
}


def shop(root, serve):
    """Return a lake in which 700 users make a request and an order in each of two weeks, before any test."""
    fields = {"metrics": METRICS, "primaryMetric": "revenue", "guardrailMetrics": ["latency"]}
    play = Play(root / "lake", day=-30, states=[("ab", 1)], **fields)
    habits = play.rng.lognormal(3, 0.9, 700).tolist()
    for week in (-14, -7):
        for number, habit in enumerate(habits):
            day, unit = week + number / 100, f"u{number}"
            serve(play, day, unit, latencyMs=play.rng.lognormal(7, 0.3))
            play.send("outcomes", day + MINUTE, unit, None, event="order", amount=habit * play.rng.uniform(0.9, 1.1))
    play.work()
    return play


def under_flag(play, day, unit, **numbers):
    play.expose(day, unit, "control")
    play.send("outcomes", day, unit, "control", event="ai_model_call", **numbers)


def without_flag(play, day, unit, model=MODELS["control"], **numbers):
    play.send("outcomes", day, unit, None, event="ai_unassigned_request", attributes={"modelRoute": model}, **numbers)


def figures_of(play):
    flags = play.root.parent / "flags"
    flags.mkdir(exist_ok=True)
    (flags / "route.yaml").write_text(play.contract().text)
    return rehearse_unassigned(Settings(lake=str(play.root), flags=flags), play.contract(), to_microseconds(at(0)))


@pytest.mark.nightly
def test_requests_without_a_variation_give_the_plan_that_they_would_give_under_the_flag(tmp_path, monkeypatch):
    flagged, unassigned = shop(tmp_path / "flagged", under_flag), shop(tmp_path / "unassigned", without_flag)
    expected = plan(flagged.contract(), rehearse(flagged.root, flagged.contract(), LocalEngine))
    figures = figures_of(unassigned)
    assert figures.with_history == ["revenue"]
    assert figures.rehearsed_on.endswith("on control's model")
    assert plan(unassigned.contract(), figures) == expected

    monkeypatch.setattr(first_test, "_MAX_EVENTS", 1_500)
    sampled = figures_of(unassigned)
    assert sampled.summaries["revenue"].count < 0.6 * figures.summaries["revenue"].count
    assert sampled.units_a_day == pytest.approx(figures.units_a_day, rel=0.15)


def test_another_features_model_gives_no_figures(tmp_path):
    assert figures_of(shop(tmp_path, partial(without_flag, model="summariser"))) is None


def test_a_flag_that_names_no_model_says_that_all_features_count(tmp_path):
    play = shop(tmp_path, partial(without_flag, model="summariser"))
    contract = StarterFlag("answer", "p1", "p2", compares="prompts").save(tmp_path / "flags", at(0))
    settings = Settings(lake=str(play.root), flags=tmp_path / "flags")
    assert "of any feature" in rehearse_unassigned(settings, contract, to_microseconds(at(0))).rehearsed_on
