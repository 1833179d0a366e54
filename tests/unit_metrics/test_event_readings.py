"""An event adds the same to a metric in a readout, which uses arrays, as in the SQL views."""

import json
import math
from itertools import product

import pytest

from contracts.flags import Metric
from tests.support.readout.releases import Play, metric
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.lake.metrics import group_by_source
from unit_metrics.lake.record_selection import OUTCOME_KINDS, RecordSelection
from unit_metrics.lake.templates import _ENVIRONMENT
from unit_metrics.views import read_experiment

TIERS = [None, "", "pro", "free", "5", "5.0", "yes", 5, 1.1, "1.10", True, False]
CONDITIONS = ["pro", ["pro", 5], "5", 1.1, "1.10", True, None, [None, "free"], {"not": "pro"}, {"not": [None, 5]}]
AGGREGATES = [("v", "sum"), ("v", "count"), (None, "count"), (None, "happened")]
COLUMNS = ["unit_id", "kind", "event", "guardrail", "severity", "confirmed", "values", "attributes"]


def draw_metrics():
    wheres = [{}, *({"tier": wanted} for wanted in CONDITIONS), {"tier": "pro", "size": 1}]
    for (field, aggregate), where in product(AGGREGATES, wheres):
        kind = "proportion" if aggregate == "happened" else "mean"
        yield metric(field, kind, aggregate, "increase", **({"where": where} if where else {}))
    for where in ({"severity": "severe"}, {"confirmed": True}, {"confirmed": {"not": True}}):
        fields = {"kind": "mean", "aggregate": "count", "goal": "decrease", "window": "1h"}
        yield {"guardrail": "done", "where": where, **fields}


def publish_events(play):
    """Publish each event for a unit of its own. A guardrail has the same name as the outcome."""
    for tier, size, value, event in product(TIERS, [None, 1, 2], [None, 3], ["done", "other"]):
        fields = {name: value for name, value in {"tier": tier, "size": size, "v": value}.items() if value is not None}
        play.send("outcomes", 0, json.dumps([event, fields]), "control", event=event, **fields)
    for severity, confirmed in product(["low", "severe"], [True, False]):
        fields = {"guardrail": "done", "severity": severity, "confirmed": confirmed, "value": 1}
        play.send("guardrails", 0, json.dumps(fields), "control", event="review", **fields)


def comparable(readings):
    return ["unknown" if reading is not None and math.isnan(reading) else reading for reading in readings]


@pytest.mark.slow
def test_readings_equal_those_of_a_signals_query_for_any_condition(tmp_path):
    metrics = {f"m{number}": fields for number, fields in enumerate(draw_metrics())}
    play = Play(tmp_path, metrics=metrics, primaryMetric="m0", guardrailMetrics=None)
    publish_events(play)
    play.work(close=False)
    contract = play.contract()
    by_name = {metric.name: metric for metric in contract.all_metrics if isinstance(metric, Metric)}
    [source] = group_by_source(by_name, [contract], flagless_events=())

    def compare(records):
        [(_, events)] = records.read(RecordSelection("route", OUTCOME_KINDS, COLUMNS))
        event_reading = _ENVIRONMENT.get_template("lake/rule_readings.sql").module.event_reading
        columns = ", ".join(f"{event_reading(column, has_maps=False)} AS {column.name}" for column in source.columns)
        sql = f"SELECT unit_id, {columns} FROM source.records"  # noqa: S608 - our own query
        in_views = records.connection.sql(sql).to_arrow_table().sort_by("unit_id")
        events = events.sort_by("unit_id")
        for column in source.columns:
            readings = NamedEvents(events).readings(column.metric).to_pylist()
            assert comparable(readings) == comparable(in_views[column.name].to_pylist()), column.metric
        return {*comparable(reading for column in source.columns for reading in in_views[column.name].to_pylist())}

    assert read_experiment(tmp_path, "route", lambda reader, _: reader.map(compare)) == [{None, "unknown", 0, 1, 3}]
