"""Checkpoints: what they make durable, recovery after a crash, and fencing of other writers."""

import itertools
from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO

import pyarrow.parquet as pq
import pytest

from contracts.errors import DamagedFile, Fenced, StorageUnavailable
from pipeline.write.staging import ClosePostponed
from sinks.committing.archives import MAX_INLINE_ENTRIES, archive_long_lists
from sinks.committing.lineage import Lineage
from sinks.committing.manifest import RETIRED_FILE_GRACE, Close
from sinks.formats.segments import open_segment
from tests.support.lake.rows import stamp
from tests.support.pipeline.lab import HOUR, Lab, exposure, outcome

pytestmark = pytest.mark.nightly


class Died(Exception):
    """Raised where the process dies."""


def lab_with_a_day() -> Lab:
    lab = Lab()
    lab.publish("exposures", exposure("u1", 0), exposure("u2", 1), exposure("u3", 40))
    lab.publish("outcomes", outcome("u1", 2), outcome("u2", 3), outcome("nobody", 4))
    return lab


def test_a_checkpoint_without_close_keeps_events_in_a_segment() -> None:
    lab = lab_with_a_day()
    writer = lab.reader()
    lab.checkpoint(writer, close=False)
    (segment,) = writer.base.segments
    assert segment.rows == 6
    assert not lab.storage.list("tables")
    assert {topic.next_offset for topic in writer.base.topics.values()} == {3, 0}


@pytest.mark.parametrize(("part_events", "is_divided"), [(6, False), (5, True)])
def test_events_are_stored_by_hash_if_a_close_may_need_several_parts(monkeypatch, part_events, is_divided) -> None:
    monkeypatch.setattr("pipeline.write.staging.PART_EVENTS", part_events)
    monkeypatch.setattr("sinks.formats.segments._RANGE_ROWS", 1)
    lab = lab_with_a_day()
    writer = lab.reader()
    lab.checkpoint(writer, close=False)
    (segment,) = writer.base.segments
    assert (len(open_segment(segment, lab.storage.source(segment)).batches) > 1) == is_divided


def test_a_close_publishes_facts_and_keeps_open_events() -> None:
    lab = lab_with_a_day()
    writer = lab.reader()
    lab.checkpoint(writer, close=True)
    assert sorted(row["unit_id"] for row in lab.rows("facts")) == ["u1", "u2"]
    assert [row["reason"] for row in lab.rows("unjoined")] == ["no_exposure"]
    (segment,) = writer.base.segments
    assert segment.rows == 1
    assert writer.base.totals == {"facts": 2, "joined": 4, "unjoined.no_exposure": 1}


def test_a_close_that_does_not_fit_into_memory_publishes_the_same_rows_in_parts() -> None:
    whole, parts = lab_with_a_day(), lab_with_a_day()
    parts.memory = 1
    for lab in (whole, parts):
        writer = lab.reader()
        lab.checkpoint(writer, close=True, everything=True)
    for table in ("facts", "events", "unjoined"):
        assert sorted(parts.rows(table), key=str) == sorted(whole.rows(table), key=str)
    assert len(parts.storage.list("tables/facts")) > len(whole.storage.list("tables/facts"))
    assert [letter.value for letter in parts.sent] == [letter.value for letter in whole.sent]


def test_a_fact_names_the_partition_and_the_checkpoint_that_published_it() -> None:
    lab = lab_with_a_day()
    writer = lab.reader()
    lab.checkpoint(writer, close=True)
    lab.checkpoint(writer, close=True, everything=True)
    published = {row["unit_id"]: (row["partition"], row["checkpoint"]) for row in lab.rows("facts")}
    assert published == {"u1": (0, 1), "u2": (0, 1), "u3": (0, 2)}


def test_a_close_rewrites_only_segments_that_are_mostly_decided() -> None:
    lab = Lab()
    writer = lab.writer()
    for hours in ((0, 0, 20), (0, 20), (0,)):
        lab.publish("exposures", *(exposure(f"u{place}-{len(hours)}", hour) for place, hour in enumerate(hours)))
        lab.read_all(writer)
        lab.checkpoint(writer, close=False)
    lab.publish("exposures", exposure("last", 26))
    lab.read_all(writer)
    before = [segment.name for segment in writer.base.segments]
    lab.checkpoint(writer, close=True)
    assert len(lab.rows("facts")) == 4
    kept, rest = writer.base.segments
    assert (kept.name, kept.rows) == (before[1], 2)
    assert rest.rows == 2
    lab.checkpoint(writer, close=True, everything=True)
    assert len(lab.rows("facts")) == 7
    assert writer.base.segments == ()


def test_a_late_exposure_is_removed_from_its_segment_if_a_later_close_would_treat_it_as_open() -> None:
    """It is after all decided times, and in no closed window of its own variation."""
    lab = Lab()
    writer = lab.writer()
    lab.publish("exposures", exposure("u", 10), exposure("clock", 36))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    lab.publish("exposures", exposure("u", 30, "candidate"), exposure("other", 31), exposure("another", 37))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    lab.checkpoint(writer, close=True)
    assert writer.base.totals["unjoined.late"] == 1
    assert [segment.rows for segment in writer.base.segments] == [1, 2]
    lab.checkpoint(writer, close=True, everything=True)
    assert all(len(reasons) == 1 for reasons in lab.fates().values())


def test_recovery_continues_from_the_newest_manifest() -> None:
    lab = lab_with_a_day()
    first = lab.writer()
    lab.read(first, "exposures", 2)
    lab.checkpoint(first, close=False)
    lab.read_all(first)  # read, not committed: lost with the worker
    second = lab.writer()
    assert second.partition.next_offsets == {"exposures": 2, "outcomes": 0, "guardrails": 0}
    lab.read_all(second)
    lab.checkpoint(second, close=True, everything=True)
    assert {fate: reasons for fate, reasons in lab.fates().items() if len(reasons) != 1} == {}
    assert len(lab.fates()) == 6


@pytest.mark.parametrize("step", ["stage", "flush", "commit", "publish", "prune"])
def test_a_crash_before_any_step_causes_no_loss_or_duplicates(step: str) -> None:
    lab = lab_with_a_day()

    def die(reached: str) -> None:
        if reached == step:
            raise Died

    writer = lab.reader(on_step=die)
    with pytest.raises(Died):
        lab.checkpoint(writer, close=True)
    again = lab.reader()
    lab.checkpoint(again, close=True, everything=True)
    assert len(lab.fates()) == 6
    assert all(len(reasons) == 1 for reasons in lab.fates().values())
    assert sorted(row["unit_id"] for row in lab.rows("facts")) == ["u1", "u2", "u3"]


@pytest.mark.slow
def test_a_close_that_is_postponed_at_any_read_loses_and_doubles_nothing() -> None:
    for reads in range(1, 100):
        lab = lab_with_a_day()
        writer = lab.reader()
        lab.checkpoint(writer, close=False)
        lab.publish("outcomes", outcome("u3", 41))
        lab.read_all(writer)
        writer.checkpointer.must_postpone_close = itertools.chain(
            [False] * (reads - 1), itertools.cycle([True])
        ).__next__
        unsaved = writer.freeze()
        with suppress(ClosePostponed):
            writer.commit(unsaved, "due")
            break

        assert (lab.rows("facts"), lab.sent) == ([], [])
        writer.commit(unsaved, "nothing")
        lab.checkpoint(lab.reader(), close=True, everything=True)
        assert [len(reasons) for reasons in lab.fates().values()] == [1] * 7
        assert sorted(row["unit_id"] for row in lab.rows("facts")) == ["u1", "u2", "u3"]
    assert (reads > 3, len(lab.rows("facts")), len(lab.sent)) == (True, 2, 1)


@pytest.mark.slow
def test_a_storage_failure_at_any_call_causes_no_loss_or_duplicates() -> None:
    """The next attempt checks whether the failed one has committed."""
    for failing in range(1, 200):
        lab = lab_with_a_day()
        writer = lab.reader()
        calls = itertools.count(1)

        def fail(operation: str, name: str, calls: Iterator[int] = calls, failing: int = failing) -> None:
            if next(calls) == failing:
                raise StorageUnavailable(f"cannot {operation} {name}")

        lab.storage.on_call = fail
        lab.checkpoint(writer, close=True)
        if next(calls) <= failing:
            return
        lab.storage.on_call = lambda _operation, _name: None
        assert writer.base.seq == 1
        assert sorted(row["unit_id"] for row in lab.rows("facts")) == ["u1", "u2"], failing
        assert sum(facts.num_rows for facts in lab.published) == 2, "each fact is counted once"
    pytest.fail("a checkpoint makes more calls than that")


def test_a_writer_is_fenced_if_another_one_committed_during_its_storage_failure() -> None:
    lab = lab_with_a_day()
    writer = lab.reader()

    def fail(operation: str, _name: str) -> None:
        if operation == "copy":  # the manifest exists, its files are not in place
            lab.storage.on_call = lambda _operation, _name: None
            lab.checkpoint(lab.writer(), close=False)
            raise StorageUnavailable("the disk is not mounted")

    lab.storage.on_call = fail
    with pytest.raises(Fenced):
        lab.checkpoint(writer, close=True)
    assert sorted(row["unit_id"] for row in lab.rows("facts")) == ["u1", "u2"]


def test_the_slower_of_two_writers_is_fenced_and_publishes_nothing() -> None:
    lab = lab_with_a_day()
    zombie, owner = lab.writer(), lab.writer()
    for writer in (zombie, owner):
        lab.read_all(writer)
    lab.checkpoint(owner, close=True)
    before = lab.storage.list("tables")
    with pytest.raises(Fenced):
        lab.checkpoint(zombie, close=True)
    assert lab.storage.list("tables") == before


def test_a_stale_writer_is_fenced_even_if_its_manifest_number_was_pruned() -> None:
    """The zombie hung while another writer committed many checkpoints and deleted old manifests."""
    lab = lab_with_a_day()
    zombie = lab.reader()
    owner = lab.writer()
    for _ in range(5):
        lab.read(owner, "exposures", 1)
        lab.checkpoint(owner, close=True)
    assert 1 not in Lineage(lab.storage, 0).seqs()
    before = lab.storage.list("tables")
    with pytest.raises(Fenced):
        lab.checkpoint(zombie, close=True)
    assert lab.storage.list("tables") == before
    assert Lineage(lab.storage, 0).newest() == owner.base


def test_an_interrupted_publish_is_finished_by_the_next_writer() -> None:
    lab = lab_with_a_day()
    writer = lab.writer()
    copies = 0

    def die_at_the_second_copy(operation: str, _name: str) -> None:
        nonlocal copies
        copies += operation == "copy"
        if copies == 2:
            raise Died

    lab.read_all(writer)
    lab.storage.on_call = die_at_the_second_copy
    with pytest.raises(Died):
        lab.checkpoint(writer, close=True)
    lab.storage.on_call = lambda _operation, _name: None
    assert len(lab.storage.list("tables")) == 1
    lab.writer()
    assert len(lab.rows("facts")) == 2
    assert len(lab.rows("events")) == 4


def test_recovery_keeps_staged_files_of_a_writer_that_may_still_commit() -> None:
    lab = lab_with_a_day()

    def recover_meanwhile(step: str) -> None:
        if step == "commit":
            lab.writer()

    other = lab.reader(on_step=recover_meanwhile)
    lab.checkpoint(other, close=True)
    assert len(lab.rows("facts")) == 2


def test_files_of_a_dead_writer_are_deleted_once_its_checkpoint_number_is_taken() -> None:
    lab = lab_with_a_day()

    def die(step: str) -> None:
        if step == "commit":
            raise Died

    dead = lab.reader(on_step=die)
    with pytest.raises(Died):
        lab.checkpoint(dead, close=True)
    assert lab.storage.list("staging")
    owner = lab.reader()
    lab.checkpoint(owner, close=True)
    assert not lab.storage.list("staging")
    assert set(lab.storage.list("segments")) == owner.base.state_file_names()


def test_archives_are_kept_while_a_manifest_may_refer_to_them() -> None:
    """An archive is deleted once another writer has taken its checkpoint number."""
    lab = lab_with_a_day()
    writer = lab.writer()
    many = tuple(
        Close(seq=seq, closed_through=0, allowed_lateness=0, next_offsets={})
        for seq in range(MAX_INLINE_ENTRIES["closes"] + 1)
    )
    writer.base = writer.base.model_copy(update={"closes": many})
    for seq, dead in (1, "dead"), (2, "beef"):
        archive_long_lists(lab.storage, writer.base, stamp(seq, partition=0, writer=dead))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    [named] = [archive.name for archive in writer.base.archives]
    assert set(lab.storage.list("archives")) == {named, "archives/p00000/000000000002-beef.closes.parquet"}
    lab.checkpoint(writer, close=True)
    assert lab.storage.list("archives") == [named]


def test_a_replaced_segment_is_kept_for_running_queries() -> None:
    lab = Lab()
    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 0))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    (segment,) = writer.base.segments
    lab.checkpoint(writer, close=True, everything=True)
    assert segment.name in lab.storage.list("segments")
    lab.now += RETIRED_FILE_GRACE
    lab.checkpoint(writer, close=False)
    assert segment.name not in lab.storage.list("segments")
    lab.checkpoint(writer, close=False)
    assert not writer.base.retired


def test_a_missing_segment_is_an_error() -> None:
    lab = Lab()
    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 0))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    (segment,) = writer.base.segments
    lab.storage.delete(segment.name)
    with pytest.raises(DamagedFile, match=segment.name):
        lab.checkpoint(writer, close=True)


def test_the_two_newest_manifests_are_kept() -> None:
    lab = Lab()
    writer = lab.writer()
    for _ in range(5):
        lab.checkpoint(writer, close=False)
    assert Lineage(lab.storage, 0).seqs() == [4, 5]


def test_table_files_name_their_checkpoint() -> None:
    lab = lab_with_a_day()
    writer = lab.reader()
    lab.checkpoint(writer, close=True)
    (name, *_) = lab.storage.list("tables/facts")
    metadata = pq.read_metadata(BytesIO(lab.storage.read(name))).metadata
    assert metadata[b"evidence.seq"] == b"1"
    assert metadata[b"evidence.lake_id"] == b"lake"


def test_a_late_event_read_by_a_checkpoint_without_close_is_decided_by_the_next_close() -> None:
    lab = Lab()
    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 0), exposure("u2", 60))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    lab.publish("outcomes", outcome("u1", 1))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    assert ("outcomes", 0) not in lab.fates()
    lab.checkpoint(writer, close=True)
    assert lab.fates()["outcomes", 0] == ["late"]
    lab.checkpoint(writer, close=True, everything=True)
    assert lab.fates()["outcomes", 0] == ["late"]


def test_dead_letters_of_a_close_are_sent_before_its_commit() -> None:
    lab = lab_with_a_day()
    seen: list[tuple[str, int]] = []
    writer = lab.reader(on_step=lambda step: seen.append((step, len(lab.sent))))
    lab.checkpoint(writer, close=True)
    assert dict(seen) == {"stage": 0, "flush": 0, "commit": 1, "publish": 1, "prune": 1}
    (letter,) = lab.sent
    headers = dict(letter.headers)
    assert letter.topic == "outcomes.dlq"
    assert letter.value == outcome("nobody", 4)
    assert headers["evidence.dlq.reason"] == b"no_exposure"
    assert headers["__dlq.errors.offset"] == b"2"


def test_a_dead_letter_of_a_close_names_the_flag_as_the_decoder_read_it() -> None:
    """The record names the experiment."""
    lab = Lab()
    writer = lab.writer()
    lab.publish("outcomes", outcome("nobody", 0).replace(b'"flagKey": "route"', b'"experimentKey": "route_test"'))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)
    headers = dict(lab.sent[0].headers)
    assert (headers["evidence.dlq.flag"], headers["evidence.dlq.variation"]) == (b"route", b"control")


def test_refused_records_are_rows_and_dead_letters() -> None:
    lab = Lab()
    writer = lab.writer()
    lab.publish("outcomes", b"{", None, outcome("u", 1, variation="nope"))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    assert {offset: reasons for (_, offset), reasons in lab.fates().items()} == {
        0: ["not_json"],
        1: ["tombstone"],
        2: ["unknown_variation"],
    }
    assert [letter.topic for letter in lab.sent] == ["outcomes.dlq"] * 3
    assert writer.base.totals == {"refused.not_json": 1, "refused.tombstone": 1, "refused.unknown_variation": 1}
    rows = sorted(lab.rows("refused"), key=lambda row: row["offset"])
    named = [(row["flag_key"], row["variation"], row["unit_id"]) for row in rows]
    assert named == [(None, None, None), (None, None, None), ("route", "nope", "u")]


def test_the_lake_keeps_old_contract_versions() -> None:
    """A worker can close events of an old version although it only has the new flag file."""
    lab = lab_with_a_day()
    first = lab.reader()
    lab.checkpoint(first, close=False)
    lab.contracts = ()
    second = lab.writer()
    lab.checkpoint(second, close=True, everything=True)
    assert len(lab.rows("facts")) == 3


def test_events_left_open_are_decided_after_allowed_lateness_is_reduced() -> None:
    """A worker restarts with a shorter setting. The events that the last close left open must still get a fate."""
    lab = Lab(lateness=10 * HOUR)
    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 0), exposure("u2", 29))
    lab.publish("outcomes", outcome("nobody", 0))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    assert not lab.fates()
    lab.lateness = 0
    lab.checkpoint(lab.writer(), close=True, everything=True)
    assert [row["unit_id"] for row in lab.rows("facts")] == ["u1", "u2"]
    assert lab.fates()["outcomes", 0] == ["no_exposure"]


def test_the_watermark_survives_a_restart() -> None:
    lab = lab_with_a_day()
    first = lab.reader()
    lab.checkpoint(first, close=True)
    second = lab.writer()
    assert second.partition.advance(0) == first.base.watermark
    assert first.base.closed_through == first.base.watermark
    assert first.base.watermark is not None
    assert first.base.watermark % HOUR == 0
