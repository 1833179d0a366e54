"""The texts of `evidence unit`."""

import pytest

from readout.show.unit_words import metric_value
from readout.unit_result import MetricOfUnit
from tests.support.readout.lakes import BEGIN


@pytest.mark.parametrize(
    ("kind", "value", "measured_in", "text"),
    [("quantile", 1364, "ms", "1,364 ms"), ("mean", 0.0161, "USD", "$0.0161"), ("proportion", 1, "ms", "yes")],
)
def test_a_metric_value_is_shown_with_its_unit_of_measurement(kind, value, measured_in, text):
    known = {"name": "m", "unit": None, "known": BEGIN, "is_known": True, "problem": None, "records": ()}
    assert metric_value(MetricOfUnit(kind=kind, value=value, measured_in=measured_in, **known)) == text
