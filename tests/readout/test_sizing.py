"""Plans and forecasts give no size where the data supports none."""

import pytest

from readout.decide.plan import plan, planning_inputs
from readout.observe.lake import observe
from readout.observe.rehearsal import rehearse
from readout.show import undecided_words
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row
from unit_metrics.tasks.engine import LocalEngine

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_begun", [True, False])
def test_a_metric_without_events_gets_no_size(tmp_path, has_begun):
    def share_with(event):
        return metric(None, "proportion", "happened", "decrease", event=event, margin=0.01)

    metrics = {"solved": SOLVED, "done": share_with("done"), "complaint": share_with("complaint")}
    states = [("ab", 0 if has_begun else 9)]
    play = Play(tmp_path, states=states, metrics=metrics, guardrailMetrics=["complaint"])
    play.traffic(0, 4, 200, None if has_begun else {"control": 1})
    play.work()

    contract = play.contract()
    if has_begun:
        inputs = planning_inputs(observe(tmp_path, "route", at(5)))
    else:
        inputs = rehearse(tmp_path, contract, LocalEngine)
    sized = plan(contract, inputs)
    assert [planned.name for planned in sized.metrics if planned.units] == ["solved", "done"]
    assert sized.bottleneck.name == "solved"


@pytest.mark.parametrize(("solved", "has_forecast"), [(121, False), (135, True)])
def test_a_change_within_its_standard_error_has_no_forecast(tmp_path, solved, has_forecast):
    play = Play(tmp_path, metrics={"solved": SOLVED}, guardrailMetrics=[])
    for number in range(200):
        for variation, count in (("control", 120), ("candidate", solved)):
            day, unit = number / 50, f"{variation} {number}"
            play.expose(day, unit, variation)
            play.send("outcomes", day + MINUTE, unit, variation, event="done", solved=number * 37 % 200 < count)

    result = play.read()
    assert row(result).verdict == "open"
    assert bool(row(result).units_needed) == bool(undecided_words.forecasts(result)) == has_forecast
