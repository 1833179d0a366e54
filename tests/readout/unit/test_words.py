"""The texts of `evidence unit`."""

import pytest

from readout.show.unit_words import _details, metric_value
from readout.unit_result import MetricOfUnit, RecordOfUnit
from tests.support.readout.lakes import BEGIN


@pytest.mark.parametrize(
    ("kind", "value", "measured_in", "text"),
    [("quantile", 1364, "ms", "1,364 ms"), ("mean", 0.0161, "USD", "$0.0161"), ("proportion", 1, "ms", "yes")],
)
def test_a_metric_value_is_shown_with_its_unit_of_measurement(kind, value, measured_in, text):
    known = {"name": "m", "unit": None, "known": BEGIN, "is_known": True, "problem": None, "records": ()}
    assert metric_value(MetricOfUnit(kind=kind, value=value, measured_in=measured_in, **known)) == text


@pytest.mark.parametrize(("value", "text"), [(1_550_462, "tokens 1550462"), (0.00001, "tokens 0.00001")])
def test_a_value_of_a_record_has_no_exponent(value, text):
    place = {"time": BEGIN, "topic": "outcomes", "partition": 0, "offset": 0}
    assert [*_details(RecordOfUnit(fate="joined", kind="outcome", values={"tokens": value}, **place))][-1] == text
