"""The status compares the rejected and the accepted records of the same ten minutes."""

import json

import pytest
from confluent_kafka import Producer

from contracts.durations import DAY, HOUR
from contracts.times import format_time
from operations.status import read_status
from runtime.clock import Clock

pytestmark = pytest.mark.nightly


def publish(deployment, count, event_time, published_at, variation="control"):
    producer = Producer({"bootstrap.servers": deployment.settings.bootstrap_servers})
    for number in range(count):
        event = {"event": "done", "flagKey": "route", "unitId": f"u{number}", "variation": variation}
        value = json.dumps(event | {"timestamp": format_time(event_time)})
        producer.produce(deployment.settings.outcomes_topic, value, event["unitId"], timestamp=published_at // 1_000)
    producer.flush(30)


def shares(deployment):
    deployment.read_to_end("--close-windows")
    return [rejected.share for rejected in read_status(deployment.settings, Clock().now()).rejected_shares]


def test_a_closed_batch_counts_whole_although_its_last_records_are_the_rejected_ones(apache, deploy, monkeypatch):
    monkeypatch.setattr("operations.recent_traffic.MAX_SAMPLE_ROWS", 200)
    deployment, now = deploy(apache.bootstrap, partitions=1), Clock().now()
    publish(deployment, 300, now - 2 * DAY, now - HOUR)
    publish(deployment, 90, now - DAY, now)
    publish(deployment, 10, now - DAY, now, "canddate")
    assert shares(deployment) == [0.1]


def test_earlier_records_do_not_dilute_the_share_on_the_embedded_broker(embedded, deploy):
    deployment, now = deploy(embedded, partitions=1), Clock().now()
    publish(deployment, 300, now - HOUR, now - HOUR)
    publish(deployment, 10, now, now, "canddate")
    assert shares(deployment) == [1]


def test_a_record_with_a_future_kafka_timestamp_does_not_dilute_the_share(apache, deploy):
    deployment, now = deploy(apache.bootstrap, partitions=1), Clock().now()
    publish(deployment, 1, now - HOUR, now + HOUR // 2)
    publish(deployment, 300, now - HOUR, now - HOUR)
    publish(deployment, 10, now, now, "canddate")
    [share] = shares(deployment)
    assert share > 0.9
