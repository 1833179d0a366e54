"""The relay's offsets, retries and dismissals outlast the offsets of its consumer groups."""

from contextlib import closing

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic

from operations.relay.retry import RelayRetry, dismiss_relay_letters, retire_relay
from operations.status import read_status
from runtime.clock import Clock
from runtime.kafka.group_offsets import committed_offsets
from runtime.kafka.ranges import new_consumer
from runtime.kafka.relay_progress import RelayWatch, relay_dead_letter_topic, relay_group, retry_group
from runtime.kafka.topics import offsets_of
from sinks.relay_losses import read_relay_losses
from sinks.storage import open_storage
from tests.support.relay.deployment import CALLS, call
from tests.support.waiting import until

pytestmark = pytest.mark.nightly


def lost_by_topic(relayed):
    """Run a worker, and return the losses that readouts see."""
    relayed.deployment.read_to_end()
    return {letter.topic: letter.records for letter in read_relay_losses(open_storage(relayed.settings.lake)).letters}


def commit(relayed, group, offsets):
    with closing(new_consumer(relayed.settings, group)) as consumer:
        consumer.commit(offsets=offsets, asynchronous=False)


def test_a_retry_lasts_as_long_as_its_dead_letters(relayed):
    topic = relayed.source("calls", CALLS, 1)
    relayed.publish(topic, [call(0, user=None, customer="u0")])
    relayed.relay_to_end()
    assert lost_by_topic(relayed) == {topic: 1}
    relayed.source("calls", CALLS.replace("unitId: user,", "unitId: [user, customer],"))
    RelayRetry(relayed.settings).run()

    relayed.lose_offsets(retry_group(relayed.settings))
    relayed.expire(topic, 1)
    again = RelayRetry(relayed.settings)
    again.run()
    assert (again.expired_letters, lost_by_topic(relayed)) == ({}, {})


def test_a_dismissal_lasts_as_long_as_its_dead_letters(relayed):
    topic = relayed.source("calls", CALLS, 1)
    relayed.publish(topic, [b"no JSON"])
    relayed.relay_to_end()
    dismiss_relay_letters(relayed.settings)
    relayed.lose_offsets(retry_group(relayed.settings))
    assert (lost_by_topic(relayed), relayed.memory().open_records) == ({topic: 1}, 0)

    RelayRetry(relayed.settings).run()
    assert relayed.memory().open_records == 1


def test_a_retry_and_a_dismissal_of_an_earlier_version_still_count(relayed):
    topic = relayed.source("calls", CALLS, 1)
    relayed.publish(topic, [b"retried", b"dismissed", b"open"])
    relayed.relay_to_end()
    letters = relay_dead_letter_topic(relayed.settings)
    commit(relayed, retry_group(relayed.settings), [TopicPartition(letters, 0, 1, "2")])
    relayed.deployment.read_to_end()

    relayed.lose_offsets(retry_group(relayed.settings))
    assert sorted((letter.is_dismissed, letter.records) for letter in relayed.memory().letters) == [
        (False, 1),
        (True, 1),
    ]


@pytest.mark.parametrize(("first", "lost"), [(2, 0), (5, 3)], ids=["relayed records expire", "unread records too"])
def test_records_that_expire_with_the_offsets_are_lost_unless_they_were_relayed(relayed, first, lost):
    topic = relayed.source("calls", CALLS, 1)
    relayed.relay_to_end()
    relayed.deployment.read_to_end()
    relayed.publish(topic, map(call, range(2)))
    relayed.relay_to_end()  # no worker sees this offset
    relayed.publish(topic, map(call, range(2, 6)))
    relayed.lose_offsets(relay_group(relayed.settings))
    relayed.expire(topic, first)

    relayed.relay_to_end()
    assert sum(lost_by_topic(relayed).values()) == lost
    RelayRetry(relayed.settings).run()
    assert sum(lost_by_topic(relayed).values()) == lost
    assert read_status(relayed.settings, Clock().now()).relay_dead_letters == lost


def test_the_offsets_of_one_source_topic_may_expire_alone(relayed):
    paused, other = relayed.source("paused", CALLS, 1), relayed.source("other", CALLS, 1)
    relayed.publish(other, map(call, range(3)))
    relayed.relay_to_end()
    relayed.publish(paused, map(call, range(3, 7)))
    for topic in (paused, other):
        relayed.expire(topic, 3)
    group = relay_group(relayed.settings)
    kept = [TopicPartition(*kept) for kept in committed_offsets(relayed.settings, group) if kept.topic == other]
    relayed.lose_offsets(group)
    commit(relayed, group, kept)

    relayed.relay_to_end()
    assert lost_by_topic(relayed) == {paused: 3}


def test_workers_wait_for_a_relay_without_offsets_until_it_is_retired(relayed):
    def waiting():
        watch = RelayWatch(relayed.settings, Clock().now, Clock().mono, lambda: relayed.memory().positions)
        sources = read_status(relayed.settings, Clock().now()).sources
        assert bool(watch.progress) == bool(sources)
        return [source.waiting for source in sources]

    topic = relayed.source("calls", CALLS, 1)
    relayed.relay_to_end()
    relayed.deployment.read_to_end()
    relayed.publish(topic, map(call, range(2)))
    relayed.lose_offsets(relay_group(relayed.settings))
    assert waiting() == [2]

    retire_relay(relayed.settings)
    assert waiting() == []


def test_a_first_start_and_a_start_after_retiring_count_no_loss(relayed):
    name = relay_dead_letter_topic(relayed.settings)  # an administrator may have created it
    relayed.admin.create_topics([NewTopic(name, 1, 1)])[name].result()
    until(lambda: offsets_of(relayed.admin, [name]))
    topic = relayed.source("calls", CALLS, 1)
    for first in (2, 5):
        relayed.publish(topic, map(call, range(3)))
        relayed.expire(topic, first)
        assert not relayed.relay_to_end()[topic].dead_letters
        assert lost_by_topic(relayed) == {}
        retire_relay(relayed.settings)
