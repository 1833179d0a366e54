"""A readout that takes longer than workers keep their files still gives the result of its snapshot."""

from contextlib import contextmanager
from functools import partial
from itertools import chain, repeat

import pytest
from msgspec import to_builtins

from contracts.durations import DAY, HOUR
from contracts.times import to_microseconds
from readout.observe.lake import observe
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.snapshot import take_snapshot
from tests.support.readout.ramp import nearly
from tests.support.readout.releases import COST, MINUTE, SOLVED, at, metric
from tests.support.readout.slicing import PartitionedPlay
from unit_metrics.tasks.engine import LocalEngine

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

METRICS = {
    "solved": SOLVED,
    "cost": COST | {"aggregate": "sum", "window": "1d"},
    "refunds": metric("amount", "mean", "sum", "decrease", "1d", event="refund", missing=0),
}


class SlowEngines:
    """Opens engines that call a function before one round of tasks, and counts how often a readout starts."""

    def __init__(self, meanwhile, before_round):
        self.starts = 0
        self._before_rounds = chain([None] * before_round, [meanwhile], repeat(None))

    @contextmanager
    def __call__(self):
        self.starts += 1
        with LocalEngine() as engine:
            engine.run = partial(self._run, engine.run)
            yield engine

    def _run(self, run, function, inputs):
        if meanwhile := next(self._before_rounds):
            meanwhile()
        return run(function, inputs)


def publish(play, since, until):
    """Publish calls of returning users, with refunds that name no flag, late outcomes and dead letters."""
    for day, unit, bucket in play.visits(100, since, until, 2):
        variation = "candidate" if bucket < 0.5 else "control"
        ran = {"segments": ["staff"] * (bucket > 0.95), "traceId": f"{unit} {day}"}
        play.call(day, unit, variation, cost=9 if variation == "candidate" else 1, ran=ran)
        play.send("outcomes", day + MINUTE, unit, None, event="refund", amount=bucket)
    play.send("outcomes", since - 1, "user2-1", "control", event="done", cost=100)
    play.send("exposures", since, "broken", "control", event="answer")
    play.work()


def play_three_days(root):
    play = PartitionedPlay(root, partitions=2, metrics=METRICS, exclusions=["staff"])
    for day in range(3):
        publish(play, day, day + 1)
    return play


def replace_all_files(play):
    """Let the workers close all open windows, read further days, and compact their files."""
    before = take_snapshot(play.storage, "route")
    for day in range(3, 6):
        for lab in play.labs:
            lab.now += HOUR
        publish(play, day, day + 1)
    for lab in play.labs:
        writer = lab.writer(play.storage)
        while manifest := lab.compactor(play.storage).compact(writer.base):
            writer.base = manifest

    assert not any(play.storage.exists(segment.name) for _, segment in before.segments)
    assert not all(play.storage.exists(file.name) for file in before.files if file.table == "unit_events")


@pytest.mark.parametrize("before_round", [0, 1])  # the survey, and the entries
def test_tasks_find_their_records_in_the_newer_files(tmp_path, monkeypatch, before_round):
    play = play_three_days(tmp_path)
    expected = observe(play.root, "route", at(3))
    assert expected.traces
    assert expected.losses.refused

    monkeypatch.setattr("unit_metrics.tasks.reader.ROWS_PER_PART", 1)
    monkeypatch.setattr("unit_metrics.lake.records.SMALL_FILE_ROWS", 0)
    engine = SlowEngines(lambda: replace_all_files(play), before_round)
    observed = observe(play.root, "route", at(3), open_engine=engine)

    assert engine.starts == 1
    assert to_builtins(observed) | {"right_now": None} == nearly(to_builtins(expected) | {"right_now": None})
    assert observe(play.root, "route", at(3)).candidates != expected.candidates


def test_a_readout_starts_again_if_retention_deletes_its_events(tmp_path, monkeypatch):
    play = play_three_days(tmp_path)

    def expire():
        policy = RetentionPolicy(events=DAY)
        enforcer = RetentionEnforcer(play.storage, policy, clock=lambda: to_microseconds(at(3)), new_id=lambda: "ab")
        for lab in play.labs:
            assert enforcer.expire(lab.writer(play.storage).base)

    monkeypatch.setattr("unit_metrics.tasks.reader.ROWS_PER_PART", 1)
    monkeypatch.setattr("unit_metrics.lake.retries.PAUSE_S", 0)
    engine = SlowEngines(expire, before_round=1)
    observed = observe(play.root, "route", at(3), open_engine=engine)

    assert engine.starts == 2
    assert to_builtins(observed) == nearly(to_builtins(observe(play.root, "route", at(3))))
