"""The trace, the burst and the unit's records that explain a figure come from the readings that the figure counts."""

import pytest

from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row, said
from tests.support.readout.units import read_unit_path

pytestmark = pytest.mark.slow

HOUR = 60 * MINUTE
WRONG_COSTS = {
    "none": [],
    "corrected": [{"cost": 500}, {"cost": 5, "evidence.version": 1}],
    "corrected by its ID": [{"cost": 500, "eventId": "3"}, {"cost": 5, "eventId": "3", "evidence.version": 1}],
    "a later copy": [{"cost": 5, "eventId": "3"}, {"cost": 500, "eventId": "3", "after": 1}],
}


@pytest.mark.nightly(except_for=["corrected-candidate"])
@pytest.mark.parametrize("named", ["candidate", None])
@pytest.mark.parametrize("wrong_cost", WRONG_COSTS)
def test_a_cost_that_does_not_count_is_no_example(tmp_path, wrong_cost, named):
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": metric("cost", "mean", "sum", "decrease", "1d")})
    play.traffic(0, 1, 400, cost=4)
    for hour in range(1, 21):
        day = 0.1 + hour * HOUR
        play.expose(day, "heavy", "candidate", traceId=f"trace {hour}")
        for fields in (WRONG_COSTS[wrong_cost] if hour == 3 else []) or [{"cost": 9 if hour == 12 else 5}]:
            sent = {name: value for name, value in fields.items() if name != "after"}
            play.send("outcomes", day + fields.get("after", 0) * MINUTE, "heavy", named, event="done", **sent)
    play.traffic(3, 4, 20, cost=4)

    result = play.read()
    assert row(result, "cost").verdict == "worse"
    assert [(trace.trace_id, trace.value) for trace in result.traces] == [("trace 12", 104)]
    assert "The unit 'heavy' has" in said(result)
    assert "most of it at" not in said(result)

    [under] = read_unit_path(play.root, "heavy").flags
    costs = {record.place: record.values["cost"] for record in under.records if record.kind == "outcome"}
    [cost] = [metric for metric in under.metrics if metric.name == "cost"]
    assert sum(costs[place] for place in cost.records) == cost.value == 104


def test_a_burst_has_the_time_of_the_corrected_outcome(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": metric("cost", "mean", "sum", "decrease", "1d")})
    play.traffic(0, 1, 400)
    play.call(0.25, "heavy", "candidate")
    for cost in ({"cost": 1}, {"cost": 90, "evidence.version": 1}):
        play.send("outcomes", 0.5, "heavy", "candidate", event="done", **cost)
    play.traffic(3, 4, 20)
    assert f"most of it at {at(0.5):%-d %B %H:%M} UTC" in said(play.read())
