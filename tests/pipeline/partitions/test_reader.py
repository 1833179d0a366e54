"""One partition between two checkpoints: the records it accepts, the letters it sends, and what `freeze` returns."""

from typing import Final

import pytest

from contracts.dead_letters import ORIGIN_HEADER, TIMESTAMP_HEADER
from contracts.flags import ContractBook
from contracts.records import Record
from contracts.wire.partitioners import crc32_partition, murmur2_partition
from pipeline.partitions.reader import PartitionOptions, PartitionReader
from pipeline.validate.decoder import BatchDecoder
from pipeline.write.dead_letters import DeadLetterFactory
from runtime.kafka.fetch import FetchPart
from runtime.kafka.producer import OutgoingRecord
from tests.support.pipeline.lab import FLAG, HOUR, NOON, TOPICS, arrived, contract, exposure, new_partition, outcome

PARTITIONS: Final = 4
HERE: Final = 1


def _unit(murmur2: int, crc32: int) -> str:
    names = (f"u{number}" for number in range(1_000))
    return next(
        name
        for name in names
        if murmur2_partition([name], PARTITIONS)[0] == murmur2 and crc32_partition(name.encode(), PARTITIONS) == crc32
    )


MINE: Final = _unit(HERE, 0)
MISPLACED: Final = _unit(2, HERE)


class Bench:
    """A partition that starts at offset 0 of each topic, and the letters that it sent."""

    def __init__(self, *, reroute: bool = True, decode_bytes: int = 0) -> None:
        self.sent: list[OutgoingRecord] = []
        self.partition = PartitionReader(
            new_partition(HERE, PARTITIONS),
            PartitionOptions(
                DeadLetterFactory("group", "1"), PARTITIONS, reroute, 0, 10 * HOUR, decode_bytes=decode_bytes
            ),
            BatchDecoder(ContractBook([contract()]), 1 << 20, HOUR),
            self.sent.append,
        )

    def letter(self) -> OutgoingRecord:
        """Return the one letter that was sent."""
        [letter] = self.sent
        return letter

    def read(self, topic: str, *records: Record, start: int | None = None, end: int | None = None) -> bool:
        """Accept a fetch of the offsets `[start, end)`; by default these are exactly those of the records."""
        begin = self.partition.next_offsets[topic] if start is None else start
        following = (records[-1].offset + 1 if records else begin) if end is None else end
        return self.partition.accept(topic, FetchPart(begin, following, records, following, at_end=False), NOON, 5)


def test_a_fetch_moves_the_next_offset() -> None:
    bench = Bench()
    assert bench.read("exposures", arrived(0, exposure(MINE, 0)), arrived(1, exposure(MINE, 1)))
    assert bench.partition.next_offsets == {"exposures": 2, "outcomes": 0, "guardrails": 0}
    assert bench.partition.unsaved.rows == 2
    assert bench.partition.unsaved.size > 0


def test_a_frozen_buffer_records_the_consumer_lag() -> None:
    bench = Bench()
    for topic, end in {"exposures": 70, "outcomes": 7}.items():
        bench.partition.accept(topic, FetchPart(0, 1, [], end, at_end=False), NOON, 5)
    assert bench.partition.freeze(0).unread == 69 + 6


def test_small_batches_are_buffered_but_guardrails_are_decoded_at_once() -> None:
    bench = Bench(decode_bytes=1_000)
    bench.read("exposures", arrived(0, b"{"))
    bench.read("guardrails", arrived(0, b"{"))
    assert [letter.topic for letter in bench.sent] == ["guardrails.dlq"]
    assert (bench.partition.undecoded_since, bench.partition.unsaved.rows) == (5, 1)

    bench.read("exposures", *(arrived(offset, b"{") for offset in range(1, 5)))
    assert len(bench.sent) == 6
    assert (bench.partition.undecoded_since, bench.partition.unsaved.rows, bench.partition.unsaved.size) == (None, 0, 0)


def test_the_buffer_for_a_checkpoint_includes_records_that_awaited_decoding() -> None:
    bench = Bench(decode_bytes=10_000)
    bench.read("exposures", arrived(0, exposure(MINE, 0)))
    bench.read("exposures", arrived(1, b"{"), arrived(2, exposure(MINE, 1)))
    assert bench.partition.age(50) == 45
    unsaved = bench.partition.freeze(50)
    assert [events["offset"].to_pylist() for events in unsaved.events] == [[0, 2]]
    assert (unsaved.rows, len(bench.sent), unsaved.next_offsets["exposures"]) == (2, 1, 3)


def test_the_watermark_does_not_pass_undecoded_records() -> None:
    bench = Bench(decode_bytes=10_000)
    bench.read("exposures", arrived(0, exposure(MINE, 5)))
    bench.partition.decode()
    bench.read("outcomes", arrived(0, outcome(MINE, 1)))
    bench.partition.mark_end(bench.partition.next_offsets, 5)
    assert bench.partition.advance(5) is None
    bench.read("outcomes", arrived(1, outcome(MINE, 1)))
    assert bench.partition.freeze(5).watermark == NOON - 11 * HOUR


@pytest.mark.parametrize("decode_bytes", [0, 10_000])
def test_a_fully_read_topic_does_not_delay_the_watermark_whenever_it_is_decoded(decode_bytes: int) -> None:
    bench = Bench(decode_bytes=decode_bytes)
    bench.read("exposures", arrived(0, exposure(MINE, 5)))
    bench.read("outcomes", arrived(0, outcome(MINE, 1)))
    bench.partition.mark_end(bench.partition.next_offsets, 5)
    assert bench.partition.freeze(5).watermark == NOON - 7 * HOUR


def test_a_fetch_that_starts_after_the_next_offset_is_rejected() -> None:
    """Records are missing in between, so the caller has to read again."""
    bench = Bench()
    assert not bench.read("exposures", arrived(3, exposure(MINE, 0)), start=3)
    assert bench.partition.next_offsets["exposures"] == 0
    assert bench.partition.unsaved.rows == 0


def test_records_that_were_read_before_are_ignored() -> None:
    bench = Bench()
    bench.read("exposures", arrived(0, exposure(MINE, 0)))
    assert bench.read("exposures", arrived(0, exposure(MINE, 0)), start=0)
    assert bench.partition.unsaved.rows == 1


def test_offsets_without_a_record_are_undelivered() -> None:
    """Control, aborted and compacted records may be anywhere in a fetch."""
    bench = Bench()
    bench.read("exposures", arrived(2, exposure(MINE, 0)), arrived(5, exposure(MINE, 0)), end=8)
    bench.read("outcomes", end=3)
    assert bench.partition.freeze(0).undelivered == {"exposures": [(0, 2), (3, 5), (6, 8)], "outcomes": [(0, 3)]}


def test_freeze_returns_the_buffered_events_and_resets_the_buffer() -> None:
    bench = Bench()
    bench.read("exposures", arrived(0, exposure(MINE, 0)), arrived(1, b"{"))
    unsaved = bench.partition.freeze(0)
    assert (unsaved.rows, [refused.reason for refused in unsaved.refused]) == (1, ["not_json"])
    assert unsaved.next_offsets["exposures"] == 2
    bench.read("exposures", arrived(2, exposure(MINE, 1)))
    assert unsaved.next_offsets["exposures"] == 2
    again = bench.partition.freeze(0)
    assert (again.rows, again.refused, again.next_offsets["exposures"]) == (1, [], 3)


def test_the_age_of_a_buffer_is_the_time_since_its_first_record() -> None:
    bench = Bench()
    assert bench.partition.age(50) == 0
    bench.read("exposures", arrived(0, b"{"))  # read at 5
    bench.read("exposures", arrived(1, b"{"))
    assert bench.partition.age(50) == 45
    bench.partition.freeze(60)
    assert bench.partition.age(70) == 0


def test_the_buffer_records_the_offsets_that_each_contract_version_validated() -> None:
    bench = Bench()
    bench.read("exposures", arrived(0, b"{"), arrived(1, exposure(MINE, 0)), arrived(2, exposure(MINE, 0)))
    changed = contract(FLAG.replace("24h", "12h"))
    bench.partition.decoder = BatchDecoder(ContractBook([changed]), 1 << 20, HOUR)
    bench.read("exposures", arrived(3, exposure(MINE, 0)))
    bench.read("outcomes", arrived(0, outcome(MINE, 0)))
    assert bench.partition.freeze(0).versions == {
        contract().version: {"exposures": (1, 2)},
        changed.version: {"exposures": (3, 3), "outcomes": (0, 0)},
    }


def test_a_refused_record_is_sent_as_a_dead_letter_and_recorded() -> None:
    bench = Bench()
    bench.read("exposures", arrived(0, b"{", timestamp=77))
    letter = bench.letter()
    assert (letter.topic, letter.partition, letter.value) == ("exposures.dlq", HERE, b"{")
    [refused] = bench.partition.freeze(0).refused
    assert (refused.reason, refused.stage, refused.topic, refused.offset) == ("not_json", "decode", "exposures", 0)
    assert refused.record_time == 77_000


def test_a_misplaced_record_is_copied_to_its_partition() -> None:
    bench = Bench()
    record = arrived(4, exposure(MISPLACED, 0), timestamp=77, key=b"key", headers=[("trace", b"1")])
    bench.read("exposures", arrived(3, exposure(MINE, 0)), record)
    letter = bench.letter()
    assert (letter.topic, letter.partition) == ("exposures", 2)
    assert (letter.key, letter.value, letter.timestamp) == (record.key, record.value, record.timestamp)
    assert letter.headers == [
        ("trace", b"1"),
        (TIMESTAMP_HEADER, b"1970-01-01T00:00:00.077Z"),
        (ORIGIN_HEADER, b"exposures/1/4"),
    ]
    unsaved = bench.partition.freeze(0)
    assert (unsaved.rows, [(refused.reason, refused.offset) for refused in unsaved.refused]) == (1, [("rerouted", 4)])
    assert unsaved.misplaced == {"crc32": 1}


def test_rerouting_an_already_copied_record_keeps_its_original_event_time() -> None:
    bench = Bench()
    time = (TIMESTAMP_HEADER, b"2026-06-07T11:00:00Z")
    bench.read("exposures", arrived(0, exposure(MISPLACED, 0), headers=[time]))
    assert [header for header in bench.letter().headers if header[0] == TIMESTAMP_HEADER] == [time]


@pytest.mark.parametrize(
    ("reroute", "headers"),
    [
        pytest.param(True, [(ORIGIN_HEADER, b"exposures/0/9")], id="misplaced again"),
        pytest.param(False, [], id="rerouting is off"),
    ],
)
def test_a_misplaced_record_becomes_a_dead_letter(reroute: bool, headers: list[tuple[str, bytes | None]]) -> None:  # noqa: FBT001
    bench = Bench(reroute=reroute)
    bench.read("exposures", arrived(0, exposure(MISPLACED, 0), headers=headers))
    letter = bench.letter()
    assert letter.topic == "exposures.dlq"
    [refused] = bench.partition.freeze(0).refused
    assert (refused.reason, refused.stage) == ("misplaced", "placement")


def test_only_valid_records_in_their_partition_move_the_watermark() -> None:
    bench = Bench()
    for topic in TOPICS:
        bench.read(topic, arrived(0, b"{"), arrived(1, (exposure if topic == "exposures" else outcome)(MISPLACED, 0)))
    assert bench.partition.advance(0) is None


def test_refused_records_do_not_stop_reading() -> None:
    """A typo in the events of one flag must not delay other flags."""
    bench = Bench()
    bench.read("exposures", *(arrived(offset, b"{") for offset in range(500)))
    bench.read("exposures", arrived(500, exposure(MINE, 0)))
    unsaved = bench.partition.freeze(0)
    assert (len(unsaved.refused), unsaved.rows, unsaved.next_offsets["exposures"]) == (500, 1, 501)
    assert len(bench.sent) == 500
