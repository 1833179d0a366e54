"""The query of a signal about gross harm counts the same requests as the rule."""

import json
from contextlib import closing

import pytest

from contracts.durations import HOUR, SECOND
from contracts.times import format_time
from signals.backtest import backtest, read_history
from signals.signal import Signal
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import Lab
from tests.support.signals.incidents import BEGIN, CONTRACT, DETECTORS
from unit_metrics.views import connect

ANSWERED = {}, {"latencyMs": 100}


def write_lake(lake, requests):
    """Write four minutes of traffic. Each request is a variation, with fields of its exposure and of its call."""
    storage, lab = LocalStorage(lake), Lab(contracts=(CONTRACT,))
    open_lake(storage, lambda: "lake")
    for second in range(240):
        variation, marks, values = requests[second % len(requests)]
        time = format_time(BEGIN + second * SECOND)
        shared = {"flagKey": CONTRACT.flag_key, "unitId": f"unit_{second}", "variation": variation, "timestamp": time}
        exposure = {"event": "exposed", "assignmentUnit": "conversation", "fallbackUsed": False}
        lab.publish("exposures", json.dumps(shared | exposure | marks).encode())
        lab.publish("outcomes", json.dumps(shared | {"event": "ai_model_call"} | values).encode())

    writer = lab.writer(storage)
    for topic in lab.logs:
        lab.read(writer, topic, most=len(lab.logs[topic]) + 1, at_end=True)
    lab.checkpoint(writer, close=False)


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("left_out", "harmed"),
    [
        (({}, {"latencyMs": 2, "modelCalls": 0}), ({}, {"latencyMs": 900})),
        (({"cancelled": True}, {"latencyMs": 2}), ({"failed": True}, {"latencyMs": 2})),
    ],
    ids=["cache hits", "cancelled requests"],
)
def test_the_query_leaves_out_what_the_rule_leaves_out(left_out, harmed, tmp_path):
    requests = [("control", *ANSWERED), ("control", *left_out), ("candidate", *harmed), ("candidate", *left_out)]
    write_lake(tmp_path, requests)
    [detector] = [detector for detector in DETECTORS if detector.kind == "gross_harm"]
    result = backtest([detector], read_history(tmp_path, [detector], CONTRACT.version, BEGIN, BEGIN + HOUR))
    [signal] = map(Signal.model_validate, result["rules"][0]["fired"])

    with closing(connect(tmp_path)) as connection:
        variation, _, request_count, harmed_count = connection.sql(detector.query(signal)).fetchall()[0]
    assert variation == "candidate"
    assert request_count == harmed_count == signal.evidence.numbers["requests"]
