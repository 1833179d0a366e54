"""`factWindow` cuts the metrics of facts short, and changes no view that has a row per unit."""

from contextlib import closing

import pytest

from contracts.flag_files.checklist import find_violations
from operations.results.api import open_lake
from tests.support.readout.releases import BEGIN, Play, row
from tests.support.readout.units import read_unit_path
from unit_metrics.views import connect

pytestmark = pytest.mark.slow

REVENUE = {"event": "paid", "field": "amount", "kind": "mean", "aggregate": "sum", "window": "3d", "goal": "increase"}
PAYMENTS = {"control": (10, 6, 4), "candidate": (5, 20, 5)}
WHOLE, FIRST_DAY = {"control": 20, "candidate": 30}, {"control": 10, "candidate": 5}


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    """Users pay at once, on their second day, and on their third day, when the worker has forgotten them."""
    settings = {"metrics": {"revenue": REVENUE}, "primaryMetric": "revenue", "guardrailMetrics": []}
    play = Play(tmp_path_factory.mktemp("lake"), factWindow="1d", **settings)
    for number in range(40):
        day, variation = 1 + number / 5, [*PAYMENTS][number % 2]
        play.expose(day, f"u{number}", variation)
        for delay, amount in zip((0, 1.25, 2.5), PAYMENTS[variation], strict=True):
            if day + delay < 9:
                play.send("outcomes", day + delay, f"u{number}", variation, event="paid", amount=amount)
    play.work()
    return play


def distinct_values(rows):
    return {(each["variation"], each["revenue"]) for each in rows if each["revenue"] is not None}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("source", "values"),
    [
        ("units_route", WHOLE),
        ("comparison_route", WHOLE),
        ("metrics_route", FIRST_DAY),
        ("(SELECT variation, metrics['revenue'] AS revenue FROM facts)", FIRST_DAY),
    ],
)
def test_units_have_the_whole_window_and_facts_their_own(play, source, values):
    with closing(connect(play.root)) as connection:
        rows = connection.sql(f"FROM {source} SELECT variation, revenue").to_arrow_table().to_pylist()
    assert distinct_values(rows) == {*values.items()}


@pytest.mark.nightly
def test_the_readout_the_export_and_the_unit_command_have_the_whole_window(play):
    shown = row(play.read(), "revenue")
    assert (shown.control_value, shown.value) == pytest.approx([*WHOLE.values()])
    assert distinct_values(open_lake(play.root).units("route").to_pylist()) == {*WHOLE.items()}
    assert [metric.value for metric in read_unit_path(play.root, "u1").flags[0].metrics] == [30]


def test_the_check_names_a_metric_that_facts_cut_short(play):
    notes = [note for rule, *note in find_violations(play.contract(), BEGIN.date()) if rule == "fact-window"]
    [(path, text)] = notes
    assert path == ("experiment", "factWindow")
    assert "only the first 1d of revenue (3d)" in text
