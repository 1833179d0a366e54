"""Each way to send a yes or a no, against each metric: the figure is true, or the readout's advice makes it true."""

import re
from collections.abc import Callable
from itertools import product
from typing import NamedTuple

import numpy as np
import pytest

from contracts.metrics.aggregates import AGGREGATES, aggregate_traits
from tests.support.readout.releases import MINUTE, Play, metric, row, said

pytestmark = pytest.mark.slow

RATES = {"control": 0.55, "candidate": 0.4}
REDUCTIONS = {
    "first": lambda answers: answers[0],
    "last": lambda answers: answers[-1],
    "any": max,
    "max": max,
    "all": min,
    "min": min,
    "sum": sum,
    "mean": np.mean,
    "each": np.mean,
}
YES, NO, BLANK = {"ok": True}, {"ok": False}, {}


class Way(NamedTuple):
    """How a service reports an answer."""

    events: Callable[[bool], list[dict]]
    answers_per_unit: int
    defaults: tuple[int | None, ...] = (None, 0, 1)
    """The values of `default` that do not contradict the service. The readout believes a declaration."""
    is_yes_enough: bool = False
    """What the owner replies if asked whether one yes per unit is all that counts."""


WAYS = {
    "true and false": Way(lambda yes: [YES if yes else NO], 3),
    "numbers and words": Way(lambda yes: [{"ok": 1 if yes else "no"}], 1),
    "false is left out": Way(lambda yes: [YES if yes else BLANK], 3, (None, 0)),
    "false is null": Way(lambda yes: [{"ok": yes or None}], 1, (None, 0)),
    "true is left out": Way(lambda yes: [BLANK if yes else NO], 3, (None, 1)),
    "an event only for a yes": Way(lambda yes: [YES] if yes else [], 1),
    "an event only for a no": Way(lambda yes: [] if yes else [NO], 1),
    "one yes among blanks": Way(lambda yes: [BLANK, YES if yes else BLANK, BLANK], 1, (None,), is_yes_enough=True),
}


def all_metrics(way):
    """Yield the name and the definition of each valid metric that reads the answer."""
    cells = product(("proportion", "mean", "quantile"), REDUCTIONS, (None, 0, 1), way.defaults)
    for kind, aggregate, missing, default in cells:
        if (kind == "proportion" and aggregate in {"sum", "mean"}) or (aggregate == "each" and missing is not None):
            continue
        options = {"missing": missing, "default": default, "quantile": 0.3 if kind == "quantile" else None}
        given = {name: value for name, value in options.items() if value is not None}
        yield f"{kind}_{aggregate}_{missing}_{default}".lower(), metric("ok", kind, aggregate, "increase", **given)


def true_figure(definition, answers_by_unit):
    values = [float(REDUCTIONS[definition["aggregate"]](answers)) for answers in answers_by_unit]
    if definition["aggregate"] == "each":
        values = np.ravel(answers_by_unit).astype(float)
    return np.quantile(values, 0.3) if definition["kind"] == "quantile" else np.mean(values)


def advised_edit(text, name, way):
    """Return the fields that the readout advises for a metric."""
    edits = re.findall(rf"(?:add|set) ((?:\w+: \w+(?: and )?)+) (?:to|in) the metric {name}\b", text)
    assert edits, f"{name} has no verdict and no advice"
    fields = re.findall(r"(\w+): (\w+)", edits[-1 if way.is_yes_enough else 0])
    return {key: int(value) if value.isdigit() else value for key, value in fields}


def play_way(root, way, metrics, units=300):
    """Return a release whose first metric is primary, and each variation's answers by unit."""
    play = Play(root, metrics=metrics, primaryMetric=next(iter(metrics)), guardrailMetrics=[])
    truth = {variation: [] for variation in RATES}
    for day, unit, variation in play.units(0, MINUTE, units):
        play.expose(day, unit, variation)
        answers = (play.rng.random(way.answers_per_unit) < RATES[variation]).tolist()
        truth[variation].append(answers)
        for number, fields in enumerate(event for answer in answers for event in way.events(answer)):
            play.send("outcomes", day + (number + 1) * MINUTE, unit, variation, event="done", **fields)
    play.expose(0.1, "last", "control")
    return play, truth


def test_the_table_has_every_aggregate_that_reads_values():
    assert {*REDUCTIONS} == {"each", *(name for name in AGGREGATES if aggregate_traits(name).reads_values)}


@pytest.mark.nightly
@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_a_metric_has_the_true_figure_or_advice_that_leads_to_it(tmp_path, monkeypatch, way):
    monkeypatch.setattr("readout.observe.candidates._TREND_POINTS", 2)  # charts would take half of the time
    meant = dict(all_metrics(way))
    play, truth = play_way(tmp_path, way, meant)

    metrics, wrong = meant, {}
    for _ in range(3):  # a metric may need both `missing` and `default`
        result = play.read(close=False)
        text = said(result) + str(result.proofs)
        unfit = [name for name in metrics if row(result, name).verdict == "unfit"]
        for name in metrics.keys() - unfit:
            shown = row(result, name).control_value, row(result, name).value
            if shown != pytest.approx([true_figure(meant[name], answers) for answers in truth.values()], abs=0.02):
                wrong[name] = shown
        metrics = {name: metrics[name] | advised_edit(text, name, way) for name in unfit}
        if not metrics:
            break
        play.edit(close=False, metrics=metrics, primaryMetric=next(iter(metrics)))
    assert (wrong, metrics) == ({}, {})


@pytest.mark.nightly
@pytest.mark.parametrize("aggregate", ["first", "last", "any"])
def test_a_share_of_units_who_say_yes_once_needs_no_edit(tmp_path, aggregate):
    metrics = {"ok": metric("ok", "proportion", aggregate, "increase", missing=0)}
    play, _ = play_way(tmp_path, WAYS["one yes among blanks"], metrics)
    assert row(play.read(), "ok").cause == "interval"


@pytest.mark.nightly
@pytest.mark.parametrize(("units", "answers", "aggregate"), [(150, 1, "any"), (600, 1, "any"), (600, 3, "sum")])
def test_only_yes_never_passes_nor_pauses_until_it_is_declared_a_sample(tmp_path, units, answers, aggregate):
    definition = metric("ok", "mean", aggregate, "increase", margin="30%", missing=None)
    way = WAYS["an event only for a yes"]._replace(answers_per_unit=answers)
    play, _ = play_way(tmp_path, way, {"ok": definition}, units)
    result = play.read()
    assert (row(result, "ok").verdict, result.proposal) == ("too_few" if units < 200 else "unfit", "continue")
    assert "add where: {ok: {not: null}}" in said(result) + str(result.proofs)

    play.edit(metrics={"ok": definition | {"where": {"ok": {"not": None}}}})
    assert row(play.read(), "ok").cause != "only_yes"
