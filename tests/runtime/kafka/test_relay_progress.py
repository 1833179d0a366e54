"""A partition's watermark never passes the relayed events that the partition has read."""

from itertools import count
from types import SimpleNamespace

from contracts.errors import KafkaUnavailable
from contracts.records import TopicOffsets
from runtime.kafka import relay_progress
from runtime.kafka.relay_progress import RelayLimit, RelayProgress, RelayWatch, SourceProgress
from runtime.kafka.topics import await_brokers
from runtime.settings import Settings


def progress(through, end):
    sources = (SourceProgress("tickets", 1, through), SourceProgress("logs", 0, 10_000))
    return RelayProgress(sources, {"outcomes": TopicOffsets("id", 1, {0: 0}, {0: end})})


def test_the_watermark_is_not_limited_without_a_relay():
    limit = RelayLimit(0, 10)
    limit.follow(progress(100, 0))
    limit.follow(None)
    assert limit.apply(900, None, {"outcomes": 0}) == 900


def test_the_slowest_source_limits_the_watermark():
    limit = RelayLimit(0, 10)
    limit.follow(progress(100, 5))
    assert limit.apply(900, None, {"outcomes": 5}) == 90
    assert limit.apply(50, None, {"outcomes": 5}) == 50


def test_relay_progress_advances_the_watermark_only_after_the_relayed_events_are_read():
    limit = RelayLimit(0, 10)
    limit.follow(progress(100, 5))
    assert limit.apply(900, None, {"outcomes": 4}) is None

    limit.follow(progress(200, 9))  # a worker that is always a little behind still advances
    assert limit.apply(900, None, {"outcomes": 6}) == 90
    limit.follow(progress(300, 12))
    assert limit.apply(900, 90, {"outcomes": 11}) == 190
    assert limit.apply(900, 90, {"outcomes": 12}) == 290


def test_the_watermark_does_not_reverse():
    limit = RelayLimit(0, 10)
    limit.follow(progress(0, 0))
    assert limit.apply(900, 500, {"outcomes": 0}) == 500


def test_a_worker_sees_progress_again_after_the_broker_was_away(monkeypatch):
    """A client that has lost the group's coordinator may never find it again."""
    clients = []

    def connect(_):
        clients.append(SimpleNamespace(poll=lambda _: None, is_lost=False))
        return clients[-1]

    def read(client, _settings, now, _remembered):
        if client.is_lost:
            raise KafkaUnavailable("timed out")
        return progress(now, 0)

    monkeypatch.setattr(relay_progress, "await_brokers", connect)
    monkeypatch.setattr(relay_progress, "read_relay_progress", read)
    watch = RelayWatch(Settings(), count(1).__next__, count(1).__next__)
    clients[0].is_lost = True
    assert [(watch.refresh().through, watch.failing_since) for _ in range(2)] == [(1, 2), (3, None)]


def test_without_a_relay_no_offsets_are_asked_for(embedded, settings_for):
    """The embedded broker garbles its answer to that request."""
    settings = settings_for(embedded)
    assert relay_progress.read_relay_progress(await_brokers(settings.librdkafka()), settings, 0) is None
