"""Reading topics outside of the worker."""

import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from contracts.errors import KafkaUnavailable, OffsetsLost
from contracts.records import Record
from operations.demo.broker import embedded_broker
from runtime.kafka.topic_reader import KafkaReader, OffsetSpan, TopicReader
from runtime.settings import Settings
from tests.support.kafka.batches import same
from tests.support.kafka.brokers import ApacheKafka
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline.lab import arrived
from tests.support.waiting import until

SettingsFor = Callable[..., Settings]


@pytest.fixture
def settings(bootstrap: str, settings_for: SettingsFor) -> Settings:
    """Give settings whose exposures have two partitions, with 10 records in the first."""
    made = settings_for(bootstrap)
    _make(made)
    _publish(made, *range(10))
    return made


def _make(settings: Settings) -> None:
    topic = NewTopic(settings.exposures_topic, 2, 1)
    client = AdminClient(settings.librdkafka())
    (future,) = client.create_topics([topic]).values()
    future.result()


def _publish(settings: Settings, *numbers: int, **more: str) -> None:
    # Records of a new topic are retried; `max.in.flight` keeps the order.
    producer = Producer({**settings.librdkafka(), "max.in.flight": 1, "compression.type": "lz4", **more})
    if more:
        producer.init_transactions()
        producer.begin_transaction()
    for number in numbers:
        headers = [("number", b"%d" % number)]
        producer.produce(settings.exposures_topic, b"%d" % number, b"k", 0, timestamp=1_000 + number, headers=headers)
    producer.flush()
    if more:
        producer.abort_transaction()


def _read(reader: TopicReader, spans: dict[tuple[str, int], OffsetSpan]) -> Iterator[Record]:
    for _, _, records in reader.read(spans):
        yield from records


def test_the_reader_returns_the_records_of_a_span(settings: Settings) -> None:
    topic = settings.exposures_topic
    reader = KafkaReader(settings)
    assert reader.spans(topic) == {0: OffsetSpan(0, 10), 1: OffsetSpan(0, 0)}
    records = list(_read(reader, {(topic, 0): OffsetSpan(3, 8), (topic, 1): OffsetSpan(0, 0)}))
    expected = [arrived(n, b"%d" % n, 1_000 + n, 0, b"k", [("number", b"%d" % n)]) for n in range(3, 8)]
    assert list(map(same, records)) == list(map(same, expected))


def test_a_reader_can_stop_early_and_read_again(settings: Settings) -> None:
    reader = KafkaReader(settings)
    spans = {(settings.exposures_topic, 0): OffsetSpan(0, 10)}
    assert next(_read(reader, spans)).offset == 0
    assert len(list(_read(reader, spans))) == 10


def test_a_reader_that_stays_connected_reads_any_span_next(settings: Settings) -> None:
    reader = KafkaReader(settings, stays_connected=True)
    partition = settings.exposures_topic, 0
    for first, end in [(0, 0), (3, 8), (8, 10), (10, 10), (1, 4), (1, 4)]:
        assert [record.offset for record in _read(reader, {partition: OffsetSpan(first, end)})] == [*range(first, end)]

    assert next(_read(reader, {partition: OffsetSpan(2, 10)})).offset == 2  # stopping early closes the connections


def test_a_process_that_exits_during_a_read_logs_no_error(settings: Settings) -> None:
    program = f"""if True:
        import logging
        from runtime.kafka.topic_reader import KafkaReader, OffsetSpan
        from runtime.settings import Settings

        logging.basicConfig()
        reader = KafkaReader(Settings(bootstrap_servers={settings.bootstrap_servers!r}), stays_connected=True)
        cycle = [reader.read({{({settings.exposures_topic!r}, 0): OffsetSpan(1, 10)}})]
        print(next(cycle[0])[2][0].offset)
        cycle.append(cycle)
        del cycle  # the last garbage collection finds the read
    """
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert (ended.stdout, ended.stderr) == ("1\n", "")


def test_a_partition_without_records_ends_at_once(settings: Settings) -> None:
    assert list(_read(KafkaReader(settings), {(settings.exposures_topic, 1): OffsetSpan(0, 0)})) == []


def test_a_topic_that_does_not_exist_has_no_spans(settings: Settings) -> None:
    reader = KafkaReader(settings)
    assert reader.topic_id(settings.exposures_topic) is not None
    assert (reader.topic_id("nothing"), reader.spans("nothing")) == (None, {})
    assert reader.topic_id("nothing") is None, "asking must not make it"


def test_aborted_records_are_left_out(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    """The span ends with aborted records, so no record marks its end."""
    settings = settings_for(apache.bootstrap)
    _make(settings)
    _publish(settings, 0, 1)
    _publish(settings, 2, 3, **{"transactional.id": settings.group})
    reader = KafkaReader(settings)
    until(lambda: reader.spans(settings.exposures_topic)[0] == OffsetSpan(0, 5), 10, "the transaction's end")
    assert [each.offset for each in _read(reader, {(settings.exposures_topic, 0): OffsetSpan(0, 5)})] == [0, 1]


def test_deleted_records_are_an_error(apache: ApacheKafka, settings_for: SettingsFor) -> None:
    settings = settings_for(apache.bootstrap)
    _make(settings)
    _publish(settings, *range(10))
    client = AdminClient(settings.librdkafka())
    (future,) = client.delete_records([TopicPartition(settings.exposures_topic, 0, 5)]).values()
    future.result()
    reader = KafkaReader(settings)
    assert reader.spans(settings.exposures_topic)[0] == OffsetSpan(5, 10)
    with pytest.raises(OffsetsLost, match=f"{settings.exposures_topic}/0: unread records were deleted; run"):
        list(_read(reader, {(settings.exposures_topic, 0): OffsetSpan(0, 10)}))


@pytest.mark.nightly
@pytest.mark.usefixtures("embedded")  # skipped without it
def test_an_unreachable_broker_is_an_error(settings_for: SettingsFor) -> None:
    with embedded_broker() as bootstrap:
        settings = settings_for(bootstrap)
        _make(settings)
        reader = KafkaReader(settings)
    with pytest.raises(KafkaUnavailable, match="check that the brokers are up"):
        list(_read(reader, {(settings.exposures_topic, 0): OffsetSpan(0, 1)}))


def test_the_in_memory_reader_behaves_like_the_kafka_reader() -> None:
    log = [arrived(offset, b"") for offset in range(5)]
    reader = MemoryReader({"t": {0: log, 1: []}}, first={("t", 0): 2}, batch=2)
    assert (reader.topic_id("t"), reader.topic_id("u"), reader.spans("u")) == ("t", None, {})
    assert reader.spans("t") == {0: OffsetSpan(2, 5), 1: OffsetSpan(0, 0)}
    assert [[each.offset for each in records] for *_, records in reader.read({("t", 0): OffsetSpan(2, 5)})] == [
        [2, 3],
        [4],
    ]
