"""A gateway logs whole seconds, so steps begin at equal times. All readers order these steps alike."""

import gc
import random
from contextlib import closing
from itertools import count
from statistics import fmean

import duckdb
import numpy as np
import pytest

from contracts.durations import HOUR
from contracts.times import to_microseconds
from operations.audit.audit import audit
from signals.backtest import read_history
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from tests.support.lake.auditing import topics_of, wrong
from tests.support.readout.releases import BEGIN, MINUTE, SOLVED, Play, metric
from tests.support.signals.example import SIGNAL
from unit_metrics.views import connect

pytestmark = pytest.mark.slow

START = to_microseconds(BEGIN)
SECOND = MINUTE / 60
METRICS = {
    "cost": metric("estimatedCost", "mean", "mean", "decrease", event="ai_model_call"),
    "waited": metric("latencyMs", "mean", "mean", "decrease", event="ai_model_call"),
    "refused": metric("refused", "proportion", "each", "decrease", event="ai_model_call"),
}
RULES = {"waited": {"metric": "waited", "above": 1, "window": "2h"}, "gross": {"unusable": True}}


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    """Most outcomes have no IDs, and most traces span a conversation. The order of steps then changes requests."""
    rng = random.Random(1)  # noqa: S311
    play = Play(tmp_path_factory.mktemp("lake"), metrics={"solved": SOLVED} | METRICS, rollbackWhen=RULES)
    ids = map(str, count())
    for number in range(400):
        owner = f"u{number}", ("control", "candidate")[number % 2]
        suffix = rng.choice([None, None, ".call"])
        key = rng.choice(["traceId", "traceId", "userRequestId"])
        now = rng.randrange(60, 900)
        for _ in range(6):
            call, seconds = next(ids), rng.choice([1, 2, 4, 9])
            play.expose(now * SECOND, *owner, eventId=call, failed=rng.random() < 0.4, **{key: "shared"})
            values = {"latencyMs": 1_000 * seconds, "estimatedCost": rng.randint(1, 9), "refused": rng.random() < 0.2}
            values["eventId"] = suffix and call + suffix
            play.send("outcomes", (now + seconds) * SECOND, *owner, event="ai_model_call", **values)
            now += rng.choice([0, 0, seconds, seconds + 7])
    play.work(close=False)
    play.expose(200 * MINUTE, "much later", "control")
    play.work()
    return play


def observe(play, name):
    [rule] = (rule for rule in detectors_of(play.contract()) if rule.name == name)
    return rule, read_history(play.root, [rule], play.contract().version, 0, START + HOUR).observations[name]


@pytest.mark.nightly
@pytest.mark.parametrize("view", ["units_route", "comparison_route"])
def test_views_agree_with_the_facts(play, view):
    facts, units = (
        play.ask(f"FROM {name} SELECT unit_id, {', '.join(METRICS)} WHERE cost IS NOT NULL ORDER BY ALL")
        for name in ("metrics_route", view)
    )
    assert len(facts) == 400
    assert units == [*map(pytest.approx, facts)]


@pytest.mark.nightly
def test_the_audit_agrees_with_the_facts(play):
    assert wrong(audit(play.storage, topics_of(play.lab))) == {}


def test_a_rule_on_a_metric_and_its_query_agree_with_the_facts(play):
    rule, events = observe(play, "waited")
    watches = rule.watch(events, TimeRange(START + 2 * HOUR - HOUR // 12, START + 2 * HOUR))
    [signal] = (watch.signal(-1) for watch in watches if watch.variation == "candidate")
    waited = [value for (value,) in play.ask("SELECT waited FROM metrics_route WHERE variation = 'candidate'")]
    assert signal.evidence.numbers["mean"] == pytest.approx(fmean(waited), rel=1e-5)
    assert min(play.ask(rule.query(signal)))[2] == pytest.approx(fmean(waited))


def test_a_rule_on_requests_and_its_query_agree(play):
    rule, events = observe(play, "gross")
    seen = events.requests()
    expected = sorted(zip(seen.failed, np.nan_to_num(seen.latency), np.nan_to_num(seen.cost), strict=True))

    signal = SIGNAL.model_copy(update={"flag_key": "route"}).with_evidence(since=START, until=START + HOUR, numbers={})
    columns = "failed, coalesce(latency, 0), coalesce(cost, 0)"
    with closing(connect(play.root)) as connection, connection.cursor() as cursor:
        query = f"{rule.harm_sql(signal)[0]} FROM requests SELECT {columns} ORDER BY ALL"
        assert cursor.sql(query).fetchall() == expected


def test_a_query_without_events_finds_no_requests(play):
    rule, _ = observe(play, "gross")
    signal = SIGNAL.model_copy(update={"flag_key": "other"})
    assert play.ask(rule.query(signal)) == []


@pytest.mark.nightly
def test_a_cursor_outlives_its_connection(play):
    cursor = connect(play.root).cursor()
    gc.collect()
    call = f"source.requests(records, '{play.contract().version}', 'ai_model_call')"
    [(requests, steps)] = cursor.sql(
        f"FROM source.records SELECT len({call}), len(source.steps(records, 'UNDECLARED'))"
    ).fetchall()
    assert min(requests, steps) > 0
    assert all(cursor.sql(f"FROM {view} LIMIT 1").fetchall() for view in ("events", "facts", "comparison_route"))


def test_a_query_names_the_flag_file_that_its_lake_lacks(play):
    with pytest.raises(duckdb.Error, match="no flag file of the version 1234"):
        play.ask("SELECT source.requests(records, '1234', 'ai_model_call') FROM source.records")
