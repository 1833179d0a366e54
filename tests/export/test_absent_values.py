"""A fact without a metric's event has the metric's own value for that, in the export and in the views."""

import pytest

from contracts.durations import DAY
from tests.support.exported_tables import Exported, expire
from tests.support.readout.releases import MINUTE, SOLVED, Play, metric

pytestmark = pytest.mark.slow

METRICS = {
    "solved": SOLVED,
    "bought": metric(None, "proportion", "happened", "increase", event="purchase"),
    "refunds": metric("amount", "mean", "sum", "decrease", event="refund"),
}
FACTS = "SELECT unit_id, metrics FROM {} ORDER BY unit_id"


@pytest.fixture
def exported(tmp_path):
    return Exported(Play(tmp_path / "lake", metrics=METRICS, guardrailMetrics=None), tmp_path / "tables")


def visit(play, day, unit, event=None, *, variation="control", **values):
    play.expose(day, unit, "control")
    if event:
        play.send("outcomes", day + MINUTE, unit, variation, event=event, **values)


def facts_of(exported):
    """Return the metrics of the closed windows, which are the same everywhere."""
    play = exported.play
    visit(play, play.now + 0.5, "open")
    play.work()
    exported.export.daily.sweep()
    exported.round()
    rows = exported.ask(FACTS.format("facts"), "facts")
    assert rows == play.ask(FACTS.format("facts")) == play.ask(FACTS.format("live_facts WHERE is_final"))
    return {unit: metrics for unit, metrics in rows if unit != "open"}


def test_a_window_without_the_event_has_zero_but_a_rating_and_an_unknown_amount_stay_absent(exported):
    visit(exported.play, 1, "buyer", "purchase")
    visit(exported.play, 1, "refunded", "refund", amount=5)
    visit(exported.play, 1, "unknown", "refund")
    assert facts_of(exported) == {
        "buyer": {"bought": 1, "refunds": 0},
        "refunded": {"bought": 0, "refunds": 5},
        "unknown": {"bought": 0},
    }
    assert exported.play.ask("SELECT avg(bought) FROM metrics_route") == [(pytest.approx(1 / 3),)]
    assert exported.play.ask(FACTS.format("live_facts WHERE NOT is_final")) == [("open", {"bought": 0, "refunds": 0})]


@pytest.mark.nightly
@pytest.mark.parametrize("names", [{"userRequestId": "r1"}, {"traceId": "r1"}], ids=["request", "trace"])
def test_feedback_on_a_request_without_a_user_leaves_the_zero_even_after_it_expires(exported, names):
    visit(exported.play, 1, "ada")
    exported.play.send("outcomes", 1, "request:r1", None, event="purchase", **names)
    visit(exported.play, 9, "bob")
    assert facts_of(exported)["ada"]["bought"] == 0
    expire(exported.play, events=5 * DAY)
    assert facts_of(exported)["ada"]["bought"] == 0


@pytest.mark.nightly
def test_a_metric_has_no_zero_once_any_of_its_events_joins_no_fact(exported):
    visit(exported.play, 1, "ada")
    assert facts_of(exported) == {"ada": {"bought": 0, "refunds": 0}}
    visit(exported.play, 4, "bob", "purchase", variation=None)
    assert facts_of(exported) == {"ada": {"refunds": 0}, "bob": {"refunds": 0}}
    visit(exported.play, 8, "cy", "purchase")
    assert facts_of(exported) == {"ada": {"refunds": 0}, "bob": {"refunds": 0}, "cy": {"bought": 1, "refunds": 0}}


@pytest.mark.nightly
def test_an_unknown_amount_does_not_become_zero_when_its_event_expires(exported):
    visit(exported.play, 1, "unknown", "refund")
    visit(exported.play, 1, "none")
    visit(exported.play, 9, "recent")
    assert facts_of(exported)["none"] == {"bought": 0, "refunds": 0}
    expire(exported.play, events=3 * DAY)
    assert facts_of(exported) == {
        "none": {"bought": 0},
        "recent": {"bought": 0, "refunds": 0},
        "unknown": {"bought": 0},
    }


@pytest.mark.nightly
def test_the_error_rate_of_exposures_counts_those_that_do_not_say_failed(exported):
    visit(exported.play, 1, "ada", "purchase")
    exported.play.expose(1, "bob", "control", failed=True)
    exported.play.work(close=False)
    exported.round()
    rates = "SELECT avg(failed::INT), avg(cancelled::INT) FROM events_once"
    assert exported.ask(rates, "events_once") == exported.play.ask(rates) == [(0.5, 0)]
