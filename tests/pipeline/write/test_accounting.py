"""What a checkpoint records besides rows: lost and skipped offsets, times, and the origin of dead letters."""

import json
from collections import Counter

import pytest

from contracts.dead_letters import FALLBACK_PARTITION, ORIGIN_HEADER, DeadLetter
from contracts.flags import ALLOWED_EARLINESS
from contracts.times import MIN_TIME
from pipeline.write.dead_letters import CUT_BYTES, DeadLetterFactory
from pipeline.write.gaps import with_compacted_records
from pipeline.write.partition_buffer import PartitionBuffer
from sinks.committing.first_windows import read_first_windows
from sinks.committing.manifest import Close, Gap, LastRecord, PartitionLog
from tests.support.lake.rows import manifest, topic
from tests.support.pipeline.lab import HOUR, NOON, TOPICS, Lab, exposure

MIDNIGHT = NOON - 12 * HOUR
LOSS = {"generation": 1, "topic": "outcomes", "partition": 3, "kind": "outcome", "reason": "compacted"}
EARLIER = Gap(**LOSS, first_offset=50, next_offset=100, records=5, since=1, until=2, recorded_at=3)


def gaps_after_a_loss(*earlier, watermark=MIDNIGHT, newest=None):
    base = manifest(topics={"exposure": topic(), "outcome": topic("outcomes")}, gaps=earlier, watermark=watermark)
    unsaved = PartitionBuffer({"outcomes": 120}, compacted=Counter(outcomes=7), newest_times={"outcomes": newest})
    return with_compacted_records(base, unsaved, NOON)


@pytest.mark.parametrize(
    ("watermark", "newest", "since", "until"),
    [(None, None, MIN_TIME, NOON), (20, 30, 20, 30), (20, 10, 20, 20)],
)
def test_compacted_records_are_a_gap_from_the_watermark_to_the_newest_event(watermark, newest, since, until):
    gap = Gap(**LOSS, first_offset=100, next_offset=120, records=7, since=since, until=until, recorded_at=NOON)
    assert gaps_after_a_loss(watermark=watermark, newest=newest) == (gap,)


def test_a_loss_that_continues_extends_its_gap():
    gap = Gap(**LOSS, first_offset=50, next_offset=120, records=12, since=1, until=NOON, recorded_at=NOON)
    assert gaps_after_a_loss(EARLIER) == (gap,)


@pytest.mark.parametrize("change", [{"next_offset": 99}, {"reason": "expired"}, {"topic": "other"}, {"generation": 0}])
def test_any_other_loss_has_its_own_gap(change):
    other = EARLIER.model_copy(update=change)
    assert gaps_after_a_loss(other) == (other, *gaps_after_a_loss())


def test_offsets_without_rows_add_up_over_checkpoints():
    writer = Lab().writer()
    last = LastRecord(offset=1, checksum=2, leader_epoch=3)
    for first in (0, 5):
        unsaved = PartitionBuffer(dict.fromkeys(TOPICS, 0) | {"outcomes": first + 5}, last_records={"outcomes": last})
        unsaved.suppressed = {"forget": {"outcomes": [first + 1, first]}}
        unsaved.undelivered = {"outcomes": [(first + 2, first + 5)]}
        unsaved.compacted = Counter(outcomes=1)
        writer.commit(unsaved)

    base = writer.base
    state = base.topics["outcome"]
    assert (state.removed, state.undelivered, state.last_record) == (((0, 2), (5, 7)), ((2, 5), (7, 10)), last)
    assert (base.totals, base.open_events) == ({"removed": 4, "undelivered": 6}, 0)
    assert [(removal.rule, removal.rows) for removal in base.removals] == [("forget", {"open": 2})] * 2
    assert [gap.records for gap in base.gaps] == [2]


def test_a_manifest_keeps_the_times_that_the_next_owner_needs():
    lab = Lab()
    writer = lab.writer()

    def times_after(closes, copied_at):
        lab.now += 1
        writer.commit(PartitionBuffer(writer.base.next_offsets, NOON, idle_in=10, last_copy_time=copied_at), closes)
        return writer.base.closed_at - NOON, writer.base.idle_from - NOON, writer.base.last_copy_time

    assert times_after("nothing", None) == (1, 11, None)
    assert times_after("nothing", 7) == (1, 12, 7)
    assert times_after("due", 6) == (3, 13, 7)


@pytest.mark.parametrize(("limit", "closed_through"), [(0, None), (NOON - 1, NOON - 1), (NOON + 1, NOON)])
def test_a_close_waits_for_the_copies_of_other_partitions(limit, closed_through):
    writer = Lab().writer()
    writer.commit(PartitionBuffer(writer.base.next_offsets, NOON, close_limit=limit), "due")
    assert writer.base.closed_through == closed_through


def test_a_manifest_has_what_an_audit_needs_to_repeat_a_close():
    lab = Lab()
    writer = lab.writer()
    for hour in (1, 2):
        lab.publish("exposures", exposure(f"u{hour}", hour))
        lab.read(writer, "exposures")  # the other topics leave the watermark unknown
        lab.checkpoint(writer, close=False)
    lab.checkpoint(writer, close=True, everything=True)

    base = writer.base
    limits = {"closed_through": 0, "allowed_lateness": HOUR, "allowed_earliness": ALLOWED_EARLINESS}
    assert base.closes == (Close(seq=3, everything=True, next_offsets=base.next_offsets, **limits),)
    [(version, use)] = base.contracts.items()
    assert (use.flag_key, use.offsets) == ("route", {"exposures": (0, 1)})
    assert base.first_windows == {version: MIDNIGHT + HOUR}
    assert base.first_windows == read_first_windows(lab.storage, base.files_as_published())


def dead_letter(value=b"{}", header="trace"):
    """Return the dead letter of a late event that an earlier generation has read."""
    row = {"generation": 2, "topic": "old", "partition": 5, "offset": 9, "record_time": MIDNIGHT, "reason": "late"}
    row |= {"flag_key": "route", "variation": "control", "key": b"u1", "value": value}
    row["headers"] = [{"key": header, "value": b"t"}]
    return DeadLetterFactory("group", "1.2").for_unjoined(row, PartitionLog(3, "new", 1), NOON)


@pytest.mark.parametrize(("header", "details"), [("trace", []), (ORIGIN_HEADER, ["rerouted"])])
def test_a_dead_letter_goes_to_the_current_topic_and_names_its_origin(header, details):
    sent = dead_letter(header=header)
    assert (sent.topic, sent.partition, sent.fallback_partition) == ("new.dlq", 1, FALLBACK_PARTITION)
    assert (sent.timestamp, sent.fallback_timestamp) == (NOON // 1_000, MIDNIGHT // 1_000)
    assert (sent.key, sent.value, sent.headers[0]) == (b"u1", b"{}", (header, b"t"))

    letter = DeadLetter.from_record(sent.key, sent.value, sent.headers)
    assert (letter.position, letter.flag, letter.variation) == ((2, "old", 5, 9), "route", "control")
    assert (letter.reason, letter.stage, letter.group, letter.version) == ("late", "close", "group", "1.2")
    assert [problem["type"] for problem in json.loads(letter.details)] == details


def test_a_dead_letter_that_is_too_large_is_cut_and_keeps_its_destination():
    once = dead_letter(b"x" * 5 * CUT_BYTES).shrink()
    twice = once.shrink()
    assert (len(once.value), len(twice.value)) == (CUT_BYTES, CUT_BYTES // 4)
    assert (twice.topic, twice.partition) == ("new.dlq", 1)
