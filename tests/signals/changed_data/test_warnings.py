"""Workers raise one warning for a change, whenever they restart, and end it with the change."""

from dataclasses import dataclass

import pytest

from cli.signals.questions import confirm_change
from contracts.times import to_microseconds
from readout.show.incident_words import next_actions
from readout.show.web.backtest import page
from signals.backtest import backtest, read_history, with_usual_past
from signals.evaluation.data_changes import DataChangeEvaluator
from signals.incident_status import IncidentStatus
from signals.incidents import Incident
from signals.rules.kinds import detectors_of
from signals.signal import SignalScope
from signals.store import Acknowledgement, SignalStore
from tests.support.readout.releases import MINUTE, Play, at

pytestmark = pytest.mark.slow


@dataclass
class Worker:
    """Looks for changes in a service that has run for a day."""

    play: Play
    restarts: bool = False

    def __post_init__(self):
        self.evaluator = None
        self.send(0, 1)

    def send(self, since, until, field="solved", cost=1, only=None):
        for day, unit, variation in self.play.units(since, until, round(200 * (until - since))):
            is_changed = only in {None, variation}
            self.play.expose(day, unit, variation)
            values = {field if is_changed else "solved": True, "cost": cost if is_changed else 1}
            self.play.send("outcomes", day + MINUTE, unit, variation, event="done", **values)
        return self

    def look(self, day=None, postponed=()):
        """Return the rule of each signal that begins or ends, and whether it is open."""
        self.play.work()
        if self.restarts or not self.evaluator:
            self.evaluator = DataChangeEvaluator(self.play.storage, SignalStore(self.play.storage))
        now = to_microseconds(at(day or self.play.now))
        self.signals = [*self.evaluator.evaluate([self.play.contract()], now, postponed)]
        return [(signal.rule, signal.ended is None) for signal in self.signals]


@pytest.fixture
def worker(tmp_path):
    return Worker(Play(tmp_path))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_warning_begins_once_and_ends_with_the_times_of_its_repair(tmp_path, restarts):
    worker = Worker(Play(tmp_path), restarts)
    assert worker.look() == []
    assert worker.send(1, 1.2, cost=100).look() == [("scale:done.cost", True)]
    [warning] = worker.signals
    assert (warning.severity, warning.variation, warning.asks_for_stop) == ("warning", None, False)
    assert warning.summary.endswith("--until TIME_OF_THE_FIX --scale cost=0.01 --why 'wrong unit'")
    assert worker.send(1.2, 1.5, cost=100).look() == []

    assert worker.send(1.5, 1.7).look() == [("scale:done.cost", False)]
    assert f"--since {at(1 + MINUTE):%FT%TZ} --until {at(1.495 + MINUTE):%FT%H:%M}" in worker.signals[0].summary
    assert worker.send(1.7, 2).look() == []

    # Later, the wrong values are the oldest that a worker reads, so the right ones look like a change.
    assert worker.send(11, 11.1).look() == []
    assert worker.send(11.1, 11.5, "is_solved").look() == [("field:done.solved", True)]


def test_a_warning_ends_a_day_after_its_last_event_or_with_its_metric(worker):
    assert worker.send(1, 1.1, "is_solved").look() == [("field:done.solved", True)]
    assert worker.look(day=2) == []
    assert worker.look(day=2.2) == [("field:done.solved", False)]

    assert worker.send(2.2, 2.5).send(2.5, 2.7, "is_solved").look() == [("field:done.solved", True)]
    worker.play.edit(metrics={"cost": worker.play.fields["metrics"]["cost"]}, primaryMetric="cost", guardrailMetrics=[])
    assert worker.look() == [("field:done.solved", False)]


def test_a_warning_ends_when_its_variation_is_rolled_back(worker):
    assert worker.send(1, 1.3, "is_solved", only="candidate").look() == [("field:done.solved", True)]
    assert "in done of candidate is absent" in worker.signals[0].summary
    worker.play.traffic(1.3, 2, 120, {"control": 1})
    assert worker.look() == [("field:done.solved", False)]


def test_an_acknowledgement_ends_a_warning_but_covers_no_later_change(worker):
    worker.send(1, 1.2, cost=100).look()
    acknowledgement = Acknowledgement(time=to_microseconds(at(1.3)), why="a new price", by="me")
    confirm_change(worker.play.storage, worker.signals[0], acknowledgement)
    assert worker.send(1.2, 1.4, cost=100).look() == [("scale:done.cost", False)]
    assert worker.play.read().questions == []

    assert worker.send(1.4, 2).send(2, 2.2, cost=100).look() == [("scale:done.cost", True)]
    assert len(worker.play.read().questions) == 1


def test_a_field_that_may_have_become_text_waits_for_that_warning(worker):
    scope = SignalScope("route", "field:done.solved", None, None)
    assert worker.send(1, 1.1, "is_solved").look(postponed=[scope]) == []
    assert worker.look() == [("field:done.solved", True)]


@pytest.mark.parametrize(("since", "rules"), [(1, ["field:done.solved"]), (1.5, [])])
def test_a_backtest_sees_a_change_with_the_past_before_its_start(tmp_path, since, rules):
    play = Play(tmp_path, rollbackWhen={"missing_telemetry": {"for": "1d"}})
    Worker(play).send(1, 1.1, "is_solved").send(1.1, 2).play.work()
    detectors = detectors_of(play.contract())
    history = read_history(
        play.root, detectors, play.contract().version, *(to_microseconds(at(day)) for day in (since, 3))
    )
    report = backtest(detectors, with_usual_past(play.root, detectors, history))
    assert [warning["rule"] for warning in report["changed_data"]] == rules
    assert ("is_solved comes instead" in page(report)) == bool(rules)


def test_a_warning_says_how_to_acknowledge_it_and_not_how_to_stop(worker):
    worker.send(1, 1.2, cost=100).look()
    [warning] = worker.signals
    [(title, action)] = next_actions(warning, IncidentStatus(Incident(warning.id, [warning])), plan=None).items()
    assert title == "What to do"
    assert action.endswith(f"run evidence signals ack {warning.id[:8]} --why REASON")


@pytest.mark.nightly
@pytest.mark.parametrize("field", ["price", "cost"])
def test_a_field_that_is_lost_after_the_test_holds_the_rollout_while_its_warning_is_open(tmp_path, field):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 4)])
    worker = Worker(play)
    play.traffic(1, 5, 1_000, gain=0.3)
    for day, unit, variation in play.units(5, 6, 300):  # the checks of recent traffic cannot see the renamed cost
        play.expose(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, variation, event="done", solved=True, **{field: 1})
    worker.look()
    assert (play.read().next_step == "make_default") == (field == "cost")

    for warning in worker.signals:
        confirm_change(play.storage, warning, Acknowledgement(time=to_microseconds(at(6)), why="known", by="me"))
    worker.look(6.01)
    play.now = 6.02
    assert play.read().next_step == "make_default"


@pytest.mark.nightly
@pytest.mark.parametrize("field", ["price", "cost"])
def test_a_field_that_was_lost_during_the_test_holds_the_finish_while_its_warning_is_open(tmp_path, field):
    play = Play(tmp_path)
    worker = Worker(play)
    play.traffic(1, 3, 400, gain=0.3)
    for day, unit, variation in play.units(3, 4, 200):
        play.expose(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, variation, event="done", solved=True, **{field: 1})
    worker.look()

    play.edit(states=[("ab", 0), ("decision", 4)])  # the owner expands without the readout's advice
    play.now = 4.01
    assert any(signal.holds_release for signal in play.read().signals) == (field == "price")

    for warning in worker.signals:
        confirm_change(play.storage, warning, Acknowledgement(time=to_microseconds(at(4.01)), why="known", by="me"))
    worker.look(4.02)
    play.now = 4.03
    assert not any(signal.holds_release for signal in play.read().signals)
