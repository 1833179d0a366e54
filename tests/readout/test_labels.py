"""Figures that seem to contradict each other are explained."""

from statistics import NormalDist

import pytest
from msgspec.structs import replace
from rich.console import Console

from contracts.metrics.intervals import SummaryStats
from readout.decide.plan import IntervalDesign, units_to_show
from readout.decide.readout import readout
from readout.format import day
from readout.show import metric_words, undecided_words, words
from readout.show.terminal import render_readout
from readout.statistics import ErrorBudget
from tests.support.readout.observations import observation
from tests.support.readout.releases import COST, SOLVED, Play, at, row, said, split


def with_row(name, **figures):
    result = readout(observation({"candidate": {}}))
    changed = replace(row(result, name), **figures)
    steps = {"next_step": "continue", "next_steps": {"candidate": "continue"}}
    return replace(result, metrics=[changed], **steps), changed


def test_the_terminal_gives_the_year_of_a_test_from_another_year():
    result = readout(observation({"candidate": {}}))
    year = result.until.year
    for now, has_year in ((result.until, False), (result.until.replace(year=year + 1), True)):
        parts = Console(width=200).render(render_readout(replace(result, as_of=now), 200))
        header = "".join(part.text for part in parts).strip().splitlines()[0]
        assert (str(year) in header) == has_year


def test_the_confidence_levels_are_named():
    [levels] = metric_words.footnotes(readout(observation({"candidate": {}})))
    assert levels == (
        "Confidence levels: 97.5% for the primary metric, 99.33% for other metrics "
        "and 95% one-sided for a guardrail's margin."
    )


@pytest.mark.parametrize(
    ("figures", "condition"),
    [
        ({}, "at 99.33% confidence"),
        ({"missing_data_bias": 0.05}, "at 99.33% confidence, in the worst case for its missing values"),
        ({"second_reading": "without the dominant unit or customer"}, "without the dominant unit or customer"),
    ],
)
def test_an_interval_of_gains_that_is_only_as_good_is_explained(figures, condition):
    result, cost = with_row("cost", verdict="as_good", low=-0.19, high=-0.03, **figures)
    assert metric_words.verdict(result, cost) == "at least as good"
    assert metric_words.footnotes(result)[1:] == [f"The gain on cost is not significant {condition}."]


@pytest.mark.parametrize("is_default", [True, False])
def test_a_regression_within_the_default_margin_is_explained(is_default):
    result, _ = with_row("cost", verdict="worse", margin_is_default=is_default)
    assert ("has no margin for cost" in metric_words.footnotes(result)[-1]) == is_default


@pytest.mark.parametrize(("contrast", "worst_case", "notes"), [(0.87, "56.5%", 1), (1, "57.4%", 0)])
def test_a_worst_case_is_the_end_of_the_interval_or_is_explained(contrast, worst_case, notes):
    figures = {"control_value": 0.649, "low": -0.075, "high": 0.016, "could_lose": 0.112 / contrast}
    result, _ = with_row("solved", verdict="open", contrast=contrast, **figures)
    [undecided] = undecided_words.undecided_metrics(result)
    assert undecided.could_be == worst_case
    explanation = "ends at 57.4%; the worst case also allows for dilution"
    assert [explanation in note for note in undecided_words.worst_cases(result)] == [True] * notes


@pytest.mark.parametrize(("could_lose", "worst_case"), [(0.5, "1,200 ms"), (8_000, "over 8,000 ms")])
def test_a_worst_case_beyond_ten_times_control_has_no_exact_figure(could_lose, worst_case):
    figures = {"control_value": 800, "effect": 50, "low": -100, "high": 200, "could_lose": could_lose}
    p95 = {"kind": "quantile", "quantile": 0.95, "goal": "decrease", "measured_in": "ms", "role": "guardrail"}
    result, _ = with_row("cost", verdict="open", **p95, **figures)
    [undecided] = undecided_words.undecided_metrics(result)
    assert undecided.could_be == worst_case


@pytest.mark.slow
@pytest.mark.parametrize(("window", "has_later_data"), [("28d", True), ("1h", False)])
def test_the_title_names_the_end_of_the_data_that_counts(tmp_path, window, has_later_data):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"window": window}, "cost": COST})
    for entered, unit, variation in play.units(0, 0.1, 20):
        play.call(entered, unit, variation)
        play.call(9, unit, variation)
    _, _, end = words.extent(play.read()).partition("; data through ")
    assert end == (day(at(9)) if has_later_data else "")


@pytest.mark.slow
def test_units_without_a_weight_are_counted_in_a_note(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 1, 200)
    assert "leaves out" not in said(play.read())

    play.traffic(2, 3, 150, split(0))
    result = play.read()
    left_out = 350 - sum(period.control_units + period.units for period in result.periods if period.weight)
    assert 150 <= left_out < 160  # the last units before the rollback may be in control by chance
    assert f"The comparison leaves out {left_out} of 350 units." in said(result)


@pytest.mark.parametrize("role", ["primary", "guardrail"])
@pytest.mark.parametrize("change", [0.01, 0.05])
def test_the_factor_that_the_plan_names_gives_80_percent_power(role, change):
    level = ErrorBudget(candidates=1, metrics=5, tuned_to=5_000).deciding(role)
    units = round(1.7 * units_to_show(SummaryStats(0, 0.5, 0.25), change, IntervalDesign("proportion", level)))
    power = NormalDist().cdf(change * units**0.5 - level.critical_value(units))
    assert 0.77 < power < 0.88
