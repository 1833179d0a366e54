"""librdkafka's built-in mock cluster: a broker on loopback that refuses requests on demand."""

import ctypes
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import confluent_kafka.cimpl

PRODUCER: Final = 0  # of `rd_kafka_type_t`
PRODUCE, INIT_PRODUCER_ID = 0, 22
"""API keys of requests."""


@contextmanager
def mock_brokers(
    topics: Sequence[str],
    refusals: Sequence[int] | Mapping[int, Sequence[int]],
    answer_ms: int,
    without_leader: Sequence[str] = (),
) -> Iterator[str]:
    """Give the address of one broker with these topics, each with one partition.

    The broker answers after `answer_ms`. It answers the first produce requests with the errors in `refusals`, and
    does not store their records; a mapping has the errors by API key.
    """
    library = ctypes.CDLL(confluent_kafka.cimpl.__file__)
    for name in ("rd_kafka_conf_new", "rd_kafka_new", "rd_kafka_mock_cluster_new"):
        getattr(library, name).restype = ctypes.c_void_p
    library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
    error = ctypes.create_string_buffer(512)
    client = library.rd_kafka_new(PRODUCER, ctypes.c_void_p(library.rd_kafka_conf_new()), error, len(error))
    assert client, error.value
    handle = ctypes.c_void_p(client)
    cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(handle, 1))
    try:
        for topic in topics:
            assert library.rd_kafka_mock_topic_create(cluster, topic.encode(), 1, 1) == 0
        for topic in without_leader:
            assert library.rd_kafka_mock_partition_set_leader(cluster, topic.encode(), 0, -1) == 0
        for api, codes in (refusals if isinstance(refusals, Mapping) else {PRODUCE: refusals}).items():
            library.rd_kafka_mock_push_request_errors_array(
                cluster, ctypes.c_int16(api), ctypes.c_size_t(len(codes)), (ctypes.c_int * len(codes))(*codes)
            )
        library.rd_kafka_mock_broker_set_rtt(cluster, ctypes.c_int32(1), answer_ms)
        yield library.rd_kafka_mock_cluster_bootstraps(cluster).decode()
    finally:
        library.rd_kafka_mock_cluster_destroy(cluster)
        library.rd_kafka_destroy(handle)
