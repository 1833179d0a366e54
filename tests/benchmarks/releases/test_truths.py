"""The generated events have the truth that their scenario names, and a seed repeats them."""

import json
from collections import Counter
from pathlib import Path

import numpy as np
import polars as pl
import pytest

from benchmarks.releases.calls import read_tails
from benchmarks.releases.release import prepare
from benchmarks.releases.rollout import Rollout
from benchmarks.releases.scenario import (
    AMPLE,
    DECISION_DAY,
    LAST_DAY,
    TEST_DAY,
    TURN_DAY,
    FaultKind,
    FeedFault,
    Scenario,
    draw_scenario,
)
from benchmarks.releases.services import Event
from tests.support.readout.simulated_releases import scenario

EQUAL = {"solved": 1, "cost": 1, "latency": 1, "retries": 1}


def published(release: Scenario, share: float = 0.5) -> list[Event]:
    _, services = prepare(release)
    return services.run(LAST_DAY, [Rollout(0, "ab", share)])


def frame(events: list[Event]) -> pl.DataFrame:
    bodies = pl.read_ndjson(b"\n".join(event.value for event in events), infer_schema_length=None)
    return bodies.with_columns(day=np.array([event.arrival for event in events]))


def metrics(events: pl.DataFrame) -> dict[str, float]:
    return {
        "solved": events["solved"].mean(),
        "cost": events["cost"].mean(),
        "latency": events["latencyMs"].quantile(0.95),
        "retries": (events["event"] == "retried").sum(),
    }


def ratios(release: Scenario, *where: pl.Expr) -> dict[str, float]:
    """Return each metric if all units get the candidate, divided by its value if all get control."""
    candidate, control = (
        metrics(frame(published(release, share)).with_columns(plan_of_unit()).filter(*where or [True]))
        for share in (1, 0)
    )
    return {name: candidate[name] / control[name] for name in control}


def plan_of_unit() -> pl.Expr:
    return pl.col("attributes").struct.field("plan").max().over("unitId")


@pytest.mark.slow
def test_the_same_seed_gives_the_same_events() -> None:
    assert published(draw_scenario(3)) == published(draw_scenario(3)) != published(draw_scenario(4))


@pytest.mark.slow
def test_events_do_not_depend_on_how_time_is_divided() -> None:
    _, services = prepare(scenario())
    daily = [event for day in range(1, LAST_DAY + 1) for event in services.run(day, [Rollout(0, "ab", 0.5)])]
    assert daily == published(scenario())


def test_seeds_combine_every_truth_with_both_units_and_with_broken_feeds() -> None:
    drawn = [draw_scenario(seed) for seed in range(400)]
    assert len({(release.truth, release.unit) for release in drawn}) == 12
    assert len({release.truth for release in drawn if release.feed_fault}) == 6


@pytest.mark.slow
def test_an_equal_candidate_is_exactly_equal() -> None:
    assert ratios(scenario(unit="user", drift=0.2, fallback_share=0.05, failure_share=0.01)) == pytest.approx(EQUAL)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("shape", ["constant", "fading", "by_segment"])
def test_a_better_candidate_has_the_planned_gain_and_no_harm(shape: str) -> None:
    release = scenario(truth="better", gain_shape=shape)
    plan, _ = prepare(release)
    assert ratios(release) == pytest.approx(EQUAL | {"solved": 1 + plan.gain}, abs=0.02)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("metric", "direction"), [("solved", -1), ("cost", 1), ("latency", 1), ("retries", 1)])
def test_a_worse_candidate_loses_twice_the_margin(metric: str, direction: int) -> None:
    release = scenario(truth="worse", worse_metric=metric)
    plan, _ = prepare(release)
    assert ratios(release)[metric] - 1 == pytest.approx(direction * 2 * plan.margins[metric], rel=0.1)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("truth", "is_harmed"), [("harms_segment", pl.col("plan") == "enterprise"), ("turns_bad", pl.col("day") > TURN_DAY)]
)
def test_a_partly_harmful_candidate_is_worse_for_some_units_and_better_for_the_rest(
    truth: str, is_harmed: pl.Expr
) -> None:
    assert ratios(scenario(truth=truth), is_harmed)["solved"] < 0.6
    assert ratios(scenario(truth=truth), ~is_harmed)["solved"] > 1.2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("situation", "seen"),
    [
        ("unchecked", pl.col("event") == "checked"),
        ("unpriced", pl.col("cost") > 0.001),
    ],
)
def test_a_blind_spot_drops_only_the_candidates_telemetry(situation: str, seen: pl.Expr) -> None:
    _, services = prepare(scenario(situation=situation))
    events = frame(services.run(1, [Rollout(0, "ab", 0.5)]))
    assert events.filter(seen)["variation"].unique().to_list() == ["control"]


@pytest.mark.nightly
@pytest.mark.slow
def test_one_customer_has_all_of_the_gain() -> None:
    of_customer = pl.col("attributes").struct.field("customer_id").max().over("unitId") == "c0"
    release = scenario(truth="better", situation="one_customer")
    assert ratios(release, of_customer)["solved"] > 1.4
    assert ratios(release, ~of_customer)["solved"] == 1


@pytest.mark.slow
def test_ample_units_are_a_multiple_of_the_textbook_sample_size() -> None:
    plan, _ = prepare(scenario())
    events = frame(published(scenario(), 0)).filter(pl.col("day").is_between(TEST_DAY, DECISION_DAY))
    solved = events["solved"].mean()
    needed = 4 * 2.8**2 * solved * (1 - solved) / (plan.gain * solved) ** 2
    assert events["unitId"].n_unique() / needed == pytest.approx(AMPLE, rel=0.3)


@pytest.mark.slow
def test_users_return_at_different_rates_and_keep_their_variation() -> None:
    exposures = frame(published(scenario(unit="user"))).filter(event="called")
    users = exposures.group_by("unitId").agg(calls=pl.len(), variations=pl.col("variation").n_unique())
    assert users["calls"].median() <= 2
    assert users["calls"].quantile(0.95) > 10
    assert users["variations"].max() == 1


def test_an_excluded_segment_gets_control() -> None:
    _, services = prepare(scenario())
    exposures = frame(services.run(2, [Rollout(0, "ab", 1, ("enterprise",))])).filter(event="called")
    assigned = exposures.select(plan_of_unit(), "variation").unique().rows()
    assert sorted(assigned) == [("enterprise", "control"), ("free", "candidate"), ("team", "candidate")]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "affected"),
    [
        ("outage", "answered"),
        ("backlog", "answered"),
        ("refused", "answered"),
        ("lost_exposures", "called"),
        ("missing_retries", "retried"),
        ("other_ids", "retried"),
    ],
)
def test_a_fault_affects_one_feed_while_it_lasts(kind: FaultKind, affected: str) -> None:
    missing = {*published(scenario())} - {*published(scenario(feed_fault=FeedFault(kind, 4, 5)))}
    assert Counter(json.loads(event.value)["event"] for event in missing).keys() == {affected}
    assert all(4 <= event.arrival < 5.001 for event in missing)


def test_costs_and_latencies_come_from_the_given_tails(tmp_path: Path) -> None:
    file = tmp_path / "calls.csv"
    file.write_text("model,tokens\n" + "a,10\n" * 9 + "a,1000\na,\na,0\n")
    _, services = prepare(scenario(), read_tails(file, "tokens"))
    events = frame(services.run(3, [Rollout(0, "ab", 0.5)]))
    assert events["cost"].quantile(0.95) > 50 * events["cost"].median()
    assert events["latencyMs"].quantile(0.95) > 50 * events["latencyMs"].median()


def test_a_missing_column_is_an_error_that_lists_the_others(tmp_path: Path) -> None:
    (tmp_path / "calls.csv").write_text("model,tokens\na,1\n")
    with pytest.raises(ValueError, match="name one of model, tokens"):
        read_tails(tmp_path / "calls.csv", "cost")
