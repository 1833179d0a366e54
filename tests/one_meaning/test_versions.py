"""Versions, deletions and unreadable values of the relay mean the same to rules as to the readout."""

import pytest

from contracts.durations import DAY, HOUR
from contracts.times import to_microseconds
from contracts.wire.markers import (
    DELETED_MARKER,
    INSERTED_MARKER,
    SEQUENCE_MARKER,
    TABLE_MARKER,
    UNREADABLE_PREFIX,
    VERSION_MARKER,
)
from signals.backtest import read_history
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from tests.support.readout.releases import BEGIN, MINUTE, Play, metric

pytestmark = pytest.mark.slow

OUTCOMES = [
    ("updated", None, "a", {"v": 1_000}),
    ("updated", None, "a", {"v": 1, VERSION_MARKER: 5, SEQUENCE_MARKER: 2}),
    ("updated", None, "a", {"v": 2_000, VERSION_MARKER: 5, SEQUENCE_MARKER: 1}),
    ("deleted", None, "b", {"v": 4_000, VERSION_MARKER: 5, SEQUENCE_MARKER: 3}),
    (DELETED_MARKER, None, "b", {DELETED_MARKER: 1, VERSION_MARKER: 6, SEQUENCE_MARKER: 4}),
    ("retried", "candidate", "c", {"v": 8_000}),
    ("retried", "candidate", "c", {"v": 8, VERSION_MARKER: 7}),
    ("unreadable", None, "d", {f"{UNREADABLE_PREFIX}v": 1}),
]


def change(unit, row, version, values):
    return unit, None, row, {VERSION_MARKER: version, SEQUENCE_MARKER: version, **values}


OF_TWO_TABLES = [
    change("updated", "a", 1, {"v": 1_000}),
    change("updated", "a", 2, {"v": 1, TABLE_MARKER: 1}),
    change("retried", "a", 3, {"v": 8, TABLE_MARKER: 2, INSERTED_MARKER: 1}),
    change("deleted", "b", 4, {"v": 4_000}),
    change(DELETED_MARKER, "b", 5, {DELETED_MARKER: 1, TABLE_MARKER: 1}),
    OUTCOMES[-1],
]


@pytest.mark.nightly
@pytest.mark.parametrize("outcomes", [OUTCOMES, OF_TWO_TABLES])
def test_rules_queries_and_readouts_count_only_the_latest_version_of_an_event(tmp_path, outcomes):
    rules = {
        "threshold": {"metric": "m", "above": 9, "window": "2h"},
        "worse": {"metric": "m", "worseBy": 1},
        "segment": {"metric": "m", "worseBy": 1, "attribute": "plan", "segments": ["team"]},
    }
    metrics = {"m": metric("v", "mean", "sum", "decrease", missing=0)}
    play = Play(tmp_path, metrics=metrics, primaryMetric="m", guardrailMetrics=[], rollbackWhen=rules)
    for unit in ("updated", "deleted", "retried", "unreadable"):
        play.expose(0, unit, "candidate", attributes={"plan": "team"})
    for unit, variation, event_id, values in outcomes:
        play.send("outcomes", MINUTE, unit, variation, event="done", eventId=event_id, **values)
    play.expose(0, "other", "control")
    play.expose(1, "later", "control")
    play.work()
    assert play.ask("SELECT count(m), avg(m) FROM comparison_route WHERE variation = 'candidate'") == [(3, 3)]

    start, detectors = to_microseconds(BEGIN), detectors_of(play.contract())
    history = read_history(tmp_path, detectors, play.contract().version, 0, start + DAY)
    for detector in detectors:
        watches = detector.watch(history.observations[detector.name], TimeRange(start, start + 2 * HOUR))
        signal = next(watch for watch in watches if watch.variation == "candidate").signal(-1)
        assert signal.evidence.numbers["mean" if detector.kind == "metric" else "value"] == 3
        assert play.ask(detector.query(signal))[0] == ("candidate", 3, 3)


def test_a_relayed_row_without_a_table_marker_counts_once(tmp_path):
    play = Play(tmp_path)
    inserted = {TABLE_MARKER: 1, INSERTED_MARKER: 1}
    changes = [change("old", row, 1, {}) for row in ("moved", "replayed", "same ID")]
    changes += [change("new", "moved", 2, {TABLE_MARKER: 1}), change("old", "replayed", 1, inserted)]
    for unit, _, row, values in (*changes, change("new", "same ID", 2, inserted)):
        play.send("outcomes", MINUTE, unit, None, event="done", eventId=row, **values)
    play.work()
    rows = play.ask("SELECT event_id, unit_id FROM source.current_unit_events ORDER BY ALL")
    assert rows == [("moved", "new"), ("replayed", "old"), ("same ID", "new"), ("same ID", "old")]
