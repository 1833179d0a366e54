"""Readouts of outcomes from systems that do not know the flag."""

from dataclasses import replace
from datetime import timedelta

import pytest

from readout.observe.lake import observe
from tests.support.readout.lakes import BEGIN, FLAG, experiment, written

pytestmark = pytest.mark.slow


@pytest.mark.nightly
def test_outcomes_give_the_same_readout_with_and_without_a_flag(tmp_path):
    units = experiment(400)
    now = BEGIN + timedelta(days=20)
    known = observe(written(tmp_path / "known", units), "answers", now)
    found = observe(written(tmp_path / "found", [replace(unit, knows_flag=False) for unit in units]), "answers", now)
    assert resolved(found) == resolved(known)
    assert sum(read for _, read, _ in resolved(found)) == 400


def test_a_metric_per_customer_compares_customers(tmp_path):
    """Each plan is a customer here: two of them, however many conversations they have."""
    refunds = "    refunds: {event: refund, kind: mean, aggregate: count, window: 1h, goal: decrease, unit: plan}\n"
    flag = FLAG.replace("  primaryMetric", f"{refunds}  primaryMetric")
    found = observe(written(tmp_path / "lake", experiment(100), flag), "answers", BEGIN + timedelta(days=20))
    metrics = found.candidates["candidate"].metrics
    assert sum(sample.units for sample in metrics["refunds"].overall) == 2
    assert sum(sample.units for sample in metrics["resolved"].overall) == 100
    assert metrics["resolved"].segments == []


def resolved(observed):
    """Return units, units with a value, and the mean of each variation."""
    samples = observed.candidates["candidate"].metrics["resolved"].overall
    return [(sample.units, sample.units_with_rows, round(sample.summary.value, 9)) for sample in samples]
