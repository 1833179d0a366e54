"""A chart's axis covers its values and its threshold, whatever their sign and size."""

import pytest

from contracts.durations import MINUTE
from contracts.times import to_datetime
from readout.show.web.backtest import _HEIGHT, _y_position
from readout.show.web.signals import _chart
from tests.support.signals.example import SIGNAL


@pytest.mark.parametrize(
    ("limit", "values"), [(0.05, [0, 0.5]), (-0.002, [-0.001, -0.004]), (0, [-0.001, -0.004]), (-10, [-20, -15])]
)
def test_the_values_and_the_threshold_of_a_rule_fill_its_charts(limit, values):
    points = [
        {"at": to_datetime(SIGNAL.time + number * MINUTE).isoformat(), "value": value}
        for number, value in enumerate(values)
    ]
    rule = {"measure": "mean", "limit": limit, "interval_minutes": 1, "curves": [{"points": points}]}
    in_incident = [*map(_chart(rule, SIGNAL, [], None).y, [limit, *values])]
    in_backtest = [100 * _y_position(rule, value) / _HEIGHT for value in (limit, *values)]
    for places in in_incident, in_backtest:
        assert all(0 <= place <= 100 for place in places)
        assert max(places) - min(places) >= 50
