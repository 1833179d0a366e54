"""`evidence_pipeline.open_lake` gives a readout's figures as Arrow tables."""

import html

import numpy as np
import pytest

import evidence_pipeline
from evidence_pipeline import EvidenceError, open_lake
from tests.support.readout.lakes import FLAG, Unit, written


@pytest.mark.slow
def test_the_weighted_means_of_the_units_are_the_readouts_figures(lake):
    opened = open_lake(lake)
    readout = opened.readout("answers")
    [metric] = readout.metrics.to_pylist()
    units = opened.units("answers").to_pandas()
    assert opened.flags == ["answers"]
    assert units.groupby("variation").size().to_dict() == readout.to_dict()["units"]

    for variation, value in (("control", metric["control_value"]), ("candidate", metric["value"])):
        known = units[units["variation"] == variation].dropna(subset="resolved")
        assert np.average(known["resolved"], weights=known["weight"]) == pytest.approx(value)
        assert abs(known["resolved"].mean() - value) > 0.01


@pytest.mark.slow
def test_a_readout_has_a_readable_representation(lake):
    readout = open_lake(lake).readout("answers")
    assert readout.headline in repr(readout)
    assert readout.headline in html.unescape(readout._repr_html_())
    assert readout.next_step == readout.to_dict()["next_step"] == readout.metrics["next_step"][0].as_py()


@pytest.mark.slow
def test_a_flag_with_nothing_to_compare_has_the_same_columns(lake, tmp_path):
    without_metrics = FLAG.partition("experiment:")[0]
    alone = open_lake(written(tmp_path / "lake", [Unit("first", "control", 1, resolved=True)], without_metrics))
    metrics = alone.readout("answers").metrics
    assert (len(metrics), metrics.schema) == (0, open_lake(lake).readout("answers").metrics.schema)


@pytest.mark.slow
def test_a_query_takes_parameters(lake):
    found = open_lake(lake).sql("SELECT variation FROM comparison_answers WHERE unit_id IN (?, ?)", ["silent", "'"])
    assert found.to_pylist() == [{"variation": "candidate"}]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("ask", "said"),
    [
        (lambda lake: open_lake(lake.parent), "lake"),
        (lambda lake: open_lake(lake).readout("answer"), "no flag answer; it has: answers"),
        (lambda lake: open_lake(lake).units("answer"), "no flag answer; it has: answers"),
        (lambda lake: open_lake(lake).units("answers", experiment="first"), "answers_test"),
        (lambda lake: open_lake(lake).sql("FROM fact"), "fact does not exist"),
        (lambda lake: open_lake(lake).sql(f"COPY (FROM facts) TO '{lake}/copy.csv'"), "would write into the lake"),
    ],
)
def test_errors_say_what_is_wrong(lake, ask, said):
    with pytest.raises(EvidenceError, match=said):
        ask(lake)


def test_unknown_names_raise_attribute_error():
    assert "open_lake" in dir(evidence_pipeline)
    assert not hasattr(evidence_pipeline, "connect")
