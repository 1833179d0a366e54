"""Measures how long it takes to decode a batch from the consumer into columns.

A batch has 8,000 events, as many as a worker decodes at a time: divide the time of a round by that.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

import pytest
from aiokafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder
from pytest_benchmark.fixture import BenchmarkFixture

from benchmarks.stream import EXAMPLE, SHAPES, START, Stream
from contracts.columns import Kind
from contracts.flags import read_contracts
from contracts.partitioners import murmur2_partition
from pipeline.decode.decoder import BatchDecoder
from pipeline.runtime.kafka.fetch import PART_RECORDS
from tests.support.pipeline.envelope_forms import record_of

COUNT: Final = PART_RECORDS
MORE: Final = {"attributes": {"locale": "en", "plan": "enterprise"}, "segments": ["paid_support_chat"]}


@pytest.mark.parametrize(
    ("shape", "kind", "more", "envelope"),
    [
        pytest.param(None, "exposure", {}, "", id="exposures of 300 bytes"),
        pytest.param(None, "outcome", {}, "", id="outcomes of 260 bytes"),
        pytest.param(None, "guardrail", {}, "", id="guardrails of 230 bytes"),
        pytest.param(None, "exposure", MORE, "", id="exposures of 430 bytes with attributes, segments and IDs"),
        pytest.param("bytes", "exposure", {}, "", id="exposures of 2 KB"),
        pytest.param("metrics", "outcome", {}, "", id="outcomes of 40 metrics"),
        pytest.param(None, "outcome", {}, "CloudEvent in binary mode", id="CloudEvents in binary mode"),
    ],
)
def test_decode(
    benchmark: BenchmarkFixture, shape: str | None, kind: Kind, more: Mapping[str, Any], envelope: str
) -> None:
    stream = Stream(SHAPES[shape or "plain"], COUNT * 12, None if shape else EXAMPLE)
    values = [message.value or b"" for message in stream.messages(START) if message.kind == kind][:COUNT]
    builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 30)
    for offset, value in enumerate(values):
        event = json.loads(value) | more | ({"eventId": f"{offset:032x}"} if more else {})
        builder.append(offset, START, event["unitId"].encode(), json.dumps(event, separators=(",", ":")).encode(), [])
    records: list[Any] = list(DefaultRecordBatch(bytes(builder.build())))
    if envelope:
        records = [record_of(envelope, each.value, each.offset) for each in records]
    decoder = BatchDecoder(read_contracts(stream.flags), 1 << 20, 600_000_000)
    decoded = benchmark(decoder.decode, kind, "topic", records, 2 * START * 1000)
    assert (decoded.events.num_rows, decoded.refused) == (COUNT, ())


def test_placement(benchmark: BenchmarkFixture) -> None:
    """Unit IDs have 11 characters."""
    units = [f"{number:011}" for number in range(COUNT)]
    assert len(benchmark(murmur2_partition, units, 12)) == COUNT
