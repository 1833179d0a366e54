"""All views count the same copy of an event, also for users who return or change their variation."""
# ruff: noqa: S608 - our own queries

import pytest

from contracts.durations import DAY, HOUR
from contracts.times import to_microseconds
from contracts.wire.markers import VERSION_MARKER
from signals.backtest import read_history
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from tests.support.readout.releases import BEGIN, MINUTE, SOLVED, Play, metric
from tests.support.readout.slicing import PartitionedPlay
from tests.support.readout.units import read_unit_path

pytestmark = pytest.mark.slow

PAID = metric("amount", "mean", "sum", "increase", "7d", event="paid")
FIELDS = {"metrics": {"solved": SOLVED, "paid": PAID}, "guardrailMetrics": [], "factWindow": "1d"}
ONCE = """
    SELECT unit_id, sum("values"['amount']) AS paid, bool_or(failed) IS TRUE AS failed FROM events_once
    WHERE unit_id LIKE 'user%' GROUP BY ALL ORDER BY ALL
"""


@pytest.fixture(scope="module", params=[True, False], ids=["closed", "open"])
def with_copies(request, tmp_path_factory):
    """Give a lake whose copies differ in their content, and in their time, window or version, or in none of these."""
    play = PartitionedPlay(tmp_path_factory.mktemp("copies"), partitions=2, **FIELDS)
    for number in range(20):
        unit = f"user{number}"
        variation = ("control", "candidate")[number % 2]
        play.expose(0, unit, variation)
        for failed in (True, False):
            play.expose(2, unit, variation, eventId="return", failed=failed)
        for copy in range(4):
            day = play.rng.choice([MINUTE, MINUTE, 1.5, 2.5])
            named = variation if number < 16 else None
            version = {VERSION_MARKER: 1 / copy - 1 / 3} if copy and number % 3 == 0 else {}
            play.send("outcomes", day, unit, named, event="paid", eventId="order", amount=2**copy, **version)
    play.traffic(9, 9.1, 12)
    play.work(close=request.param)
    return play


@pytest.mark.nightly
def test_sql_and_the_kernel_count_the_same_copy(with_copies):
    once = with_copies.ask(ONCE)
    assert {1, 2, 4} <= {paid for _, paid, _ in once} <= {1, 2, 4, 8}  # one copy counts, and not always the same
    for view, failed in [("units_route", "failed"), ("comparison_route", "failures > 0")]:
        query = f"SELECT unit_id, paid, {failed} FROM {view} WHERE unit_id LIKE 'user%' ORDER BY ALL"
        assert with_copies.ask(query) == once

    unit, paid, _ = once[0]
    assert read_unit_path(with_copies.root, unit).flags[0].metrics[-1].value == paid


@pytest.mark.nightly
def test_rules_and_their_queries_count_the_same_copy(with_copies):
    rules = {"threshold": {"metric": "paid", "above": 9, "window": "3d"}}
    metrics = {"solved": SOLVED, "paid": PAID | {"missing": 0}}
    [detector] = detectors_of(with_copies.contract(rollbackWhen=rules, metrics=metrics))
    start = to_microseconds(BEGIN)
    history = read_history(with_copies.root, [detector], with_copies.contract().version, 0, start + 4 * DAY)
    watches = detector.watch(history.observations[detector.name], TimeRange(start + 3 * DAY - HOUR, start + 3 * DAY))
    signal = next(watch for watch in watches if watch.variation == "candidate").signal(-1)

    [(mean,)] = with_copies.ask(f"SELECT avg(paid) FROM ({ONCE}) WHERE unit_id[-1]::INT % 2 = 1")
    assert signal.evidence.numbers["mean"] == pytest.approx(mean)
    assert with_copies.ask(detector.query(signal))[0] == ("candidate", 10, pytest.approx(mean))


@pytest.mark.nightly
def test_neither_a_filter_nor_the_size_of_the_lake_changes_which_copy_counts(with_copies, monkeypatch):
    query = 'SELECT unit_id, partition, topic, "offset", {} FROM events_once WHERE {} ORDER BY ALL'
    is_late = "event_time > (SELECT min(event_time) + INTERVAL 1 DAY FROM all_events)"
    conditions = [is_late, "unit_id = 'user3'", "event = 'paid'"]
    expected = [[row for row in with_copies.ask(query.format(each, "true")) if row[-1]] for each in conditions]
    units = with_copies.ask("SELECT unit_id, paid, failed FROM units_route ORDER BY ALL")

    monkeypatch.setattr("unit_metrics.views.surplus_copies.ROWS_PER_PART", 1)
    monkeypatch.setattr("unit_metrics.views.surplus_copies.ROWS_PER_PASS", 60)
    monkeypatch.setattr("unit_metrics.views.epoch_entries.CALLS_PER_CHUNK", 20)
    assert [with_copies.ask(query.format("true", condition)) for condition in conditions] == expected
    assert with_copies.ask("SELECT unit_id, paid, failed FROM units_route ORDER BY ALL") == units


def test_open_windows_show_what_their_facts_will_have(tmp_path):
    play = Play(tmp_path, **FIELDS)
    for _ in range(2):
        play.expose(0, "twice", "control", eventId="a", failed=True)
    play.expose(0, "returns", "control")
    play.expose(2, "returns", "control", failed=True, fallbackUsed=True)
    play.expose(0, "moved", "control")
    play.expose(1.5, "moved", "candidate", failed=True)
    play.expose(0, "too_late", "control")
    play.expose(7, "too_late", "control", failed=True)
    play.expose(0, "excluded", "control")
    play.send("exposures", 0.5, "excluded", "control", event="answer", assignmentUnit="team")
    play.expose(20, "later", "control")

    def ask(view, columns):
        firsts = f"SELECT DISTINCT ON (unit_id) unit_id, {columns} FROM {view} WHERE unit_id <> 'later'"
        return {unit: tuple(row) for unit, *row in play.ask(f"{firsts} ORDER BY window_start")}

    counts = "exposures, failures, fallbacks, variation, flags"
    marks = "failed, fallback, crossover"
    play.work(close=False)
    open_units = ask("open_units", counts)
    units = ask("units_route", marks)
    assert [open_units[unit][:2] for unit in ("twice", "returns", "moved")] == [(1, 1), (1, 0), (1, 0)]
    assert open_units == ask("live_facts", counts)
    assert units == {
        "twice": (True, False, False),
        "returns": (True, True, False),
        "moved": (False, False, True),
        "too_late": (False, False, False),
    }

    play.work()
    assert ask("facts", counts) == open_units
    assert ask("units_route", marks) == units
