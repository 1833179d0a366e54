"""The relay learns where each source ends, also while another source fails."""

from types import SimpleNamespace

from contracts.errors import KafkaUnavailable
from contracts.records import TopicOffsets
from operations.relay import source_ends
from runtime.settings import Settings
from tests.support.waiting import until

OFFSETS = TopicOffsets("id", 1, {0: 0}, {0: 7})


def test_a_topic_without_a_leader_is_not_confirmed_and_delays_no_other(monkeypatch):
    def offsets_of(_client, topics):
        if "leaderless" in topics:
            raise KafkaUnavailable("no leader")
        return dict.fromkeys(topics, OFFSETS)

    monkeypatch.setattr(source_ends, "await_brokers", lambda _: SimpleNamespace(poll=lambda _: None))
    monkeypatch.setattr(source_ends, "offsets_of", offsets_of)
    ends = source_ends.SourceEnds(Settings(bootstrap_servers="127.0.0.1:1"), lambda: 5)
    with ends.following(lambda: ["leaderless", "tickets"], interval_s=60):
        assert until(ends.take, 10) == {"tickets": (5, OFFSETS)}
        assert not ends.take()
