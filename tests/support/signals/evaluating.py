"""Runs a worker's evaluation of rules on the lake of a `Play`."""

from contracts.records import TopicOffsets
from contracts.times import to_microseconds
from signals.evaluation.comparisons import ComparisonEvaluator
from signals.evaluation.windows import WindowEvaluator
from signals.store import SignalStore
from tests.support.readout.releases import at


def fired(play, day, *, close=False):
    """Return the signals of a worker that evaluates the rules at a time."""
    play.work(close=close)
    now = to_microseconds(at(day))
    offsets = {topic: TopicOffsets(topic, 1, {0: 0}, {0: len(log)}) for topic, log in play.lab.logs.items()}
    signals = SignalStore(play.storage)
    evaluator = WindowEvaluator(play.storage, signals, topics=lambda: offsets, clock=lambda: now, out_of_orderness=0)
    found = [*evaluator.evaluate([play.contract()])]
    assert not any(evaluator.problems.values()), evaluator.problems
    return [*found, *ComparisonEvaluator(play.storage, signals).evaluate([play.contract()], evaluator.read_through)]
