"""The page that lists all flags."""

import json
import re
from datetime import UTC, datetime, timedelta

import pytest

from contracts.flags import load_contract
from pipeline.validate.validator import RecordValidator
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observe.release.gate_results import gate_directory
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import BEGIN, FLAG, joined
from tests.support.web_server import overview

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def lake_with_cost(tmp_path, monkeypatch, too_large, of_eight):
    """Return a lake of an earlier version. The cost of one flag is so large that its variance or mean overflows."""
    monkeypatch.setattr(RecordValidator, "_check_numbers", lambda *_: None)
    cost = "    cost: {event: done, field: cost, kind: mean, aggregate: last, window: 1h, goal: decrease}\n  primary"
    text = FLAG.replace("  primary", cost) + "  offlineGate: {correct: {goal: increase, margin: 0.05}}\n"
    flags = [load_contract(text.replace("answers", key), f"{key}.yaml") for key in ("broken", "sound")]
    lab = Lab(contracts=tuple(flags), lateness=0)
    for number in range(80):
        at = (BEGIN + timedelta(hours=number)).isoformat()
        for key, largest in (("broken", too_large), ("sound", 1)):
            of = {"flagKey": key, "unitId": f"{key}{number}", "variation": ("control", "candidate")[number % 2]}
            route = {"modelRoute": "ab"[number % 2], "promptVersion": "p", "retrievalProfile": "r"}
            shown = {"event": "shown", "assignmentUnit": "conversation", "fallbackUsed": False, **route}
            done = {"event": "done", "resolved": True, "cost": largest if number % 8 < of_eight else 0.1}
            lab.publish("exposures", json.dumps({**of, **shown, "timestamp": at}).encode())
            lab.publish("outcomes", json.dumps({**of, **done, "timestamp": at}).encode())
    return joined(tmp_path, lab)


@pytest.mark.parametrize(("too_large", "of_eight"), [(1e300, 2), (1.7e308, 8)])
def test_a_stored_absurd_number_costs_only_the_verdict_of_its_metric(tmp_path, monkeypatch, too_large, of_eight):
    lake = lake_with_cost(tmp_path, monkeypatch, too_large, of_eight)
    rows = {row.name: row for row in readout(observe(lake, "broken", datetime.now(UTC))).metrics}
    assert re.match(rf"the values of the unit 'broken\d+' and {10 * of_eight - 1} more are too", rows["cost"].problem)
    assert (rows["cost"].verdict, rows["resolved"].problem) == ("open", None)


def test_a_flag_that_cannot_be_read_does_not_hide_the_others(tmp_path, monkeypatch):
    lake = lake_with_cost(tmp_path, monkeypatch, 1, 0)
    LocalStorage(lake).replace(f"{gate_directory('broken')}/result.json", b"{")
    shown = overview(lake)
    assert re.findall('href="[.]/([a-z]+)"', shown) == ["broken", "sound"], "what needs somebody comes first"
    assert "Cannot be read" in shown
    assert "was changed after it was written" in shown
    assert "Continue the test" in shown
