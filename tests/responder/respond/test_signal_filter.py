"""A signal is a responder's own only if its lake and its topics both are, also around a move to other topics."""

import pytest

from contracts.durations import HOUR
from contracts.errors import StorageUnavailable
from responder.rollbacks.signal_feed import SignalFilter
from runtime.settings import Settings
from signals.signal import OffsetRange
from tests.support.kafka.memory_cluster import World
from tests.support.pipeline.lab import NOON, exposure
from tests.support.signals.example import SIGNAL

BEFORE, AFTER = NOON - HOUR, NOON + HOUR


def is_own(world, responder_prefix, topic, cited, time):
    names = {f"{kind}_topic": responder_prefix + kind for kind in ("exposures", "outcomes", "guardrails")}
    signal = SIGNAL.with_evidence(offsets=(OffsetRange(topic=cited, partition=0, first=1, last=1),))
    signal = signal.model_copy(update={"lake_id": "lake", "exposures_topic": topic, "time": time})
    return bool(SignalFilter(Settings(**names), world.storage).keep_own([signal]))


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path, 1)
    world.publish(exposure("chat_1", 0))
    world.work()
    return world


def test_the_topics_of_the_settings_and_of_the_lake_are_ours(world):
    assert is_own(world, "", "exposures", "guardrails", AFTER)
    assert is_own(world, "new.", "exposures", "guardrails", AFTER)  # the responder has moved first
    assert not is_own(world, "", "staging.exposures", "staging.guardrails", AFTER)
    assert not is_own(world, "", "exposures", "staging.guardrails", AFTER)


def test_former_topics_are_ours_only_until_the_move(world):
    world.replace_cluster(1, mirror=True, prefix="new.")
    world.adoption().apply()

    assert is_own(world, "", "new.exposures", "new.guardrails", AFTER)  # the responder moves last
    assert is_own(world, "new.", "new.exposures", "guardrails", AFTER)
    assert is_own(world, "new.", "exposures", "guardrails", BEFORE)
    assert not is_own(world, "new.", "exposures", "guardrails", AFTER)  # production, as its copy sees it


@pytest.mark.parametrize(("topic", "count"), [("new.exposures", 1), ("staging.exposures", 0)])
def test_a_signal_of_other_topics_waits_for_a_lake_that_does_not_answer(world, monkeypatch, topic, count):
    def fail(_name):
        raise StorageUnavailable("no answer")

    signal = SIGNAL.with_evidence(offsets=()).model_copy(update={"lake_id": "lake", "exposures_topic": topic})
    usual = signal.model_copy(update={"exposures_topic": "exposures"})
    own = SignalFilter(Settings(), world.storage)
    own.keep_own([])
    world.replace_cluster(1, mirror=True, prefix="new.")
    world.adoption().apply()

    with monkeypatch.context() as patch:
        patch.setattr(world.storage, "read", fail)
        assert own.keep_own([signal, usual]) == [usual]
    assert own.keep_own([]) == [signal] * count
    assert own.keep_own([]) == []
