"""Whole committed batches, and the records that are unpacked from them in parts of bounded size."""
# ruff: noqa: SLF001 - checks private members

import hashlib
import inspect
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import pytest
from aiokafka.consumer import fetcher
from aiokafka.errors import CorruptRecordException
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.structs import TopicPartition

from contracts.errors import TopicsUnfit
from contracts.records import MAX_VALUE_BYTES, Record, TruncatedValue
from runtime.kafka import fetch
from runtime.kafka.fetch import MAX_UNPACKED_BYTES, PART_BYTES, FetchPart, PartitionFetch, unpack
from tests.support.kafka.batches import CODECS, batch_of, marker, same, values
from tests.support.pipeline.lab import arrived

HERE: Final = TopicPartition("exposures", 0)
MIB: Final = 2**20

# committed batches

_THEIRS: Final[Any] = fetch._Batches.__base__


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        pytest.param(_THEIRS._unpack_records, "self", id="_unpack_records"),
        pytest.param(_THEIRS._consume_aborted_up_to, "self batch_offset", id="_consume_aborted_up_to"),
        pytest.param(_THEIRS._contains_abort_marker, "self next_batch", id="_contains_abort_marker"),
    ],
)
def test_private_members_have_the_expected_parameters(function: Callable[..., Any], arguments: str) -> None:
    assert list(inspect.signature(function).parameters) == arguments.split()


def test_aiokafka_looks_up_the_replaced_classes_for_each_response() -> None:
    assert {"PartitionRecords", "MemoryRecords"} <= set(fetcher.Fetcher._proc_fetch_request.__code__.co_names)


def _batches(data: bytes, start: int = 0, aborted: tuple[tuple[int, int], ...] = ()) -> fetch._Batches:
    response = fetch._Response(data)
    return fetch._Batches(HERE, response, aborted, start, None, None, True, fetcher.READ_COMMITTED)  # noqa: FBT003


def test_batches_are_the_bytes_of_the_response() -> None:
    first, second = batch_of(values(b"a", b"b", base=40)), batch_of(values(b"c", base=42), "lz4")
    assert [bytes(batch) for batch in _batches(first + second + first[:-1], 40)] == [first, second]


def test_the_position_moves_with_whole_batches() -> None:
    batches = _batches(batch_of(values(b"a", b"b", b"c", base=40)) + batch_of(values(b"d", base=43), end=50), 42)
    assert [next(iter(batches)) and batches.next_fetch_offset for _ in range(2)] == [43, 50]


def test_a_batch_with_a_wrong_checksum_is_refused() -> None:
    data = bytearray(batch_of(values(b"a")))
    data[-3] ^= 1
    with pytest.raises(CorruptRecordException):
        list(_batches(bytes(data)))


def test_aborted_records_are_left_out_as_by_aiokafka() -> None:
    data = b"".join(
        [
            batch_of(values(b"aborted"), producer=1),
            batch_of(values(b"committed", base=1), producer=2),
            batch_of(values(b"plain", base=2)),
            marker(3, producer=1, commits=False),
            batch_of(values(b"later", b"and more", base=4), producer=1),
            marker(6, producer=2, commits=True),
            marker(7, producer=1, commits=True),
        ]
    )
    theirs = _THEIRS(HERE, MemoryRecords(data), [(1, 0)], 0, None, None, True, fetcher.READ_COMMITTED)  # noqa: FBT003
    ours = _batches(data, aborted=((1, 0),))
    expected = [(1, b"committed"), (2, b"plain"), (4, b"later"), (5, b"and more")]
    assert [(record.offset, record.value) for record in theirs] == expected
    assert [(record.offset, record.value) for batch in ours for run, _ in unpack(batch) for record in run] == expected
    assert theirs.next_fetch_offset == ours.next_fetch_offset == 8


@pytest.mark.parametrize(("start", "deleted"), [(0, 5), (4, 3), (9, 0)])
def test_offsets_that_no_transaction_explains_count_as_deleted(start: int, deleted: int) -> None:
    """Compaction has removed the offsets 0, 1 and 6 to 8."""
    aborted = batch_of(values(b"a", b"b", base=3), producer=1)
    data = (
        batch_of(values(b"c", base=2)) + aborted + marker(5, producer=1, commits=False) + batch_of(values(b"d", base=9))
    )
    fetch = PartitionFetch(HERE, start, 10, [*_batches(data, aborted=((1, 3),))], 10, at_end=False)
    assert sum(part.deleted for part in fetch.parts()) == deleted


# records

RECORDS: Final = [
    arrived(40, b"first", key=b"k", timestamp=1_000, headers=[("traceparent", b"00-1"), ("empty", None)]),
    arrived(41, None, timestamp=900),
    arrived(47, b"", key=b"", timestamp=2**62),
    arrived(48, b"x" * 300, headers=[("é", b"\xff")]),
]


def records_in(batch: bytes) -> list[Record]:
    return [record for run, _ in unpack(memoryview(batch)) for record in run]


@pytest.mark.parametrize("codec", CODECS)
def test_records_are_what_the_producer_sent(codec: str) -> None:
    assert list(map(same, records_in(batch_of(RECORDS, codec)))) == list(map(same, RECORDS))


def test_log_append_time_overrides_record_times() -> None:
    records = records_in(batch_of(RECORDS, appended_at=7_000))
    assert {(record.timestamp, record.timestamp_type) for record in records} == {(7_000, 1)}


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("appended_at", [None, 7_000])
def test_the_streaming_parser_agrees_with_aiokafka(
    codec: str, appended_at: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch = batch_of(RECORDS, codec, appended_at=appended_at)
    fast = records_in(batch)
    monkeypatch.setattr(fetch, "MAX_UNPACKED_BYTES", 10)
    assert list(map(same, records_in(batch))) == list(map(same, fast))
    assert type(records_in(batch)[0]) is Record is not type(fast[0])


def test_a_header_name_that_is_not_utf_8_is_read_with_replacement() -> None:
    records = [arrived(0, b"a"), arrived(1, b"b", headers=[("caf_", b"\xe9"), ("x", b"y")]), arrived(2, b"c")]
    read = records_in(batch_of(records).replace(b"caf_", b"caf\xe9"))
    assert [record.value for record in read] == [b"a", b"b", b"c"]
    assert read[1].headers == [("caf\N{REPLACEMENT CHARACTER}", b"\xe9"), ("x", b"y")]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("codec", ["gzip", "lz4", "zstd"])
def test_a_small_batch_with_gigabytes_in_it_takes_little_memory(codec: str) -> None:
    """A broker accepts such a batch, because it is small while compressed."""
    count = 64
    batch = batch_of([arrived(offset, bytes(MIB)) for offset in range(count)], codec)
    assert len(batch) < 2 * MIB
    tracemalloc.start()
    offsets = []
    for run, size in unpack(memoryview(batch)):
        assert size <= MAX_UNPACKED_BYTES
        offsets += [record.offset for record in run if record.value == bytes(MIB)]
        del run
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert offsets == list(range(count))
    assert peak < 3 * MAX_UNPACKED_BYTES


@pytest.mark.slow
def test_a_value_that_is_too_long_is_cut() -> None:
    """Its size and digest are kept for the dead letter; the other records are complete."""
    long = b"0123456789" * (MAX_VALUE_BYTES // 4)
    first, cut, last = records_in(batch_of([arrived(0, b"a"), arrived(1, long), arrived(2, b"c")], "zstd"))
    assert (first.value, last.value) == (b"a", b"c")
    assert isinstance(cut.value, TruncatedValue)
    assert cut.value == long[: MAX_VALUE_BYTES + 1]
    assert cut.value.whole == (len(long), hashlib.sha256(long).hexdigest())


def test_a_batch_that_compaction_emptied_has_no_records() -> None:
    batch = bytearray(batch_of([arrived(0, b"a")]))[:61]
    batch[57:61] = bytes(4)
    assert list(unpack(memoryview(batch))) == [([], 0)]


@pytest.mark.parametrize(
    ("place", "byte"),
    [pytest.param(22, 3, id="not compressed as it says"), pytest.param(16, 1, id="an old format")],
)
def test_a_damaged_batch_raises(place: int, byte: int) -> None:
    batch = bytearray(batch_of(RECORDS))
    batch[place] = byte
    with pytest.raises((OSError, ValueError)):
        records_in(bytes(batch))


# parts

FEW: Final = [arrived(offset, b"{}") for offset in (10, 11, 14, 15, 19)]


def fetched(*batches: list[Record]) -> PartitionFetch:
    return PartitionFetch(HERE, 9, 21, [memoryview(batch_of(each)) for each in batches if each], 30, at_end=True)


def parts(of: PartitionFetch) -> list[FetchPart]:
    """Return the parts, with records as `Record`, so that they can be compared."""
    return [replace(each, records=[Record(*same(record)) for record in each.records]) for each in of.parts()]


def part(start: int, next_offset: int, records: list[Record], *, at_end: bool = False) -> FetchPart:
    return FetchPart(start, next_offset, [Record(*same(record)) for record in records], 30, at_end=at_end)


@pytest.mark.parametrize("cut", range(6))
def test_splitting_a_fetch_into_parts_keeps_all_records_and_offsets(cut: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch, "PART_RECORDS", 2)
    assert parts(fetched(FEW[:cut], FEW[cut:])) == [
        part(9, 12, FEW[:2]),
        part(12, 16, FEW[2:4]),
        part(16, 21, FEW[4:], at_end=True),
    ]


def test_a_small_fetch_has_one_part() -> None:
    assert parts(fetched(FEW[:3], FEW[3:])) == [part(9, 21, FEW, at_end=True)]
    assert parts(fetched()) == [part(9, 21, [], at_end=True)]


def test_records_before_the_start_are_left_out() -> None:
    """A broker sends whole batches, from the one that holds the requested offset."""
    assert parts(replace(fetched(FEW), start=12)) == [part(12, 21, FEW[2:], at_end=True)]


def test_large_records_make_small_parts() -> None:
    """In one batch, or in a batch each."""
    large = [arrived(9 + place, bytes([place]) * MIB) for place in range(40)]
    for batches, most in (([large], MAX_UNPACKED_BYTES), ([[record] for record in large], PART_BYTES)):
        sizes, offsets = [], []
        for each in replace(fetched(*batches), next_offset=49).parts():
            sizes.append(sum(len(record.value or b"") for record in each.records))
            offsets += [record.offset for record in each.records]
        assert offsets == list(range(9, 49))
        assert max(sizes) <= most


def test_the_error_for_a_corrupt_batch_names_its_position() -> None:
    data = bytearray(batch_of([arrived(7, b"not lz4")]))
    data[22] |= 3  # the codec in the attributes
    broken = replace(fetched(), batches=[memoryview(data)])
    with pytest.raises(TopicsUnfit, match=r"^exposures/0: the batch at offset 7 cannot be unpacked \(.*\); look"):
        list(broken.parts())
