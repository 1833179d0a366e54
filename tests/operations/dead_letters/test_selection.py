"""`evidence dlq` selects from the lake what the dead-letter topics lack."""

import json

import pytest

from contracts.dead_letters import DeadLetter, wrong_field
from contracts.durations import HOUR, MINUTE
from contracts.flags import ContractBook
from contracts.wire.positions import PositionSet
from operations.dead_letters import lake_letters
from operations.dead_letters.corrections import RecordCorrection
from operations.dead_letters.exposures import ExposureGap
from operations.dead_letters.reading import DeadLetterFilter
from operations.dead_letters.selection import select_letters
from readout.observe.data_quality.orphans import count_orphans
from runtime.settings import Settings
from sinks.replay_ledger import ReplayLedger
from tests.support.dead_letters.lakes import judge_of, lab_on_disk
from tests.support.dead_letters.letters import topics_with
from tests.support.pipeline.lab import FLAG, NOON, arrived, contract, exposure, outcome

LONG_METRIC = FLAG.replace("24h", "7d") + "  factWindow: 1d\n"
ORPHANS = DeadLetterFilter(reasons=["no_exposure"])
ALL = DeadLetterFilter()


def select(lab, chosen=ALL, in_kafka=(), starts=None):
    return [*select_letters(Settings(lake=lab.storage.root), topics_with(in_kafka), chosen, starts)]


def sent_letters(lab):
    return [DeadLetter.from_record(record.key, record.value, record.headers) for record in lab.sent]


@pytest.fixture
def lab(tmp_path):
    """Give a lab that has refused three exposures."""
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", b"{", exposure("ada", 0).replace(b"control", b"old"))
    lab.publish("exposures", exposure("bob", 0).replace(b'"unitId"', b'"user"'))
    lab.checkpoint(lab.reader(), close=False)
    return lab


def test_an_expired_letter_keeps_its_position_and_fault_but_cannot_be_replayed(lab):
    def fault(letter):
        return letter.position, letter.reason, letter.flag, letter.variation, wrong_field(letter.details)

    expired = select(lab)

    assert [*map(fault, expired)] == [*map(fault, sent_letters(lab))]
    assert [decision.code for decision in judge_of(lab).decide(expired, PositionSet(), NOON)] == ["expired"] * 3


def test_a_letter_that_kafka_still_has_is_selected_once_with_its_record(lab):
    letters = select(lab, in_kafka=sent_letters(lab)[1:])
    assert [(letter.offset, letter.is_expired) for letter in letters] == [(1, False), (2, False), (0, True)]


def test_a_letter_before_the_offsets_of_since_is_not_taken_for_expired(lab):
    letters = select(lab, DeadLetterFilter(since=0), sent_letters(lab), starts={("exposures.dlq", 0): 2})
    assert [letter.is_expired for letter in letters] == [False] * 3


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("chosen", "offsets"),
    [
        (DeadLetterFilter(reasons=["not_json"]), [0]),
        (DeadLetterFilter(flags=["route"], variations=["old"]), [1]),
        (DeadLetterFilter(fields=["unitId"]), [2]),
        (DeadLetterFilter(origins=["exposures/0/1"]), [1]),
        (DeadLetterFilter(until=1), []),
    ],
)
def test_filters_apply_to_expired_letters(lab, chosen, offsets):
    assert [letter.offset for letter in select(lab, chosen)] == offsets


@pytest.mark.slow
def test_a_dismissed_letter_that_has_expired_is_found_only_by_its_position_or_to_undo(lab):
    ReplayLedger(lab.storage, "a").dismiss(PositionSet(letter.position for letter in select(lab)), NOON)

    assert select(lab) == []
    assert len(select(lab, DeadLetterFilter(origins=["exposures/0/1"]))) == 1
    assert len(select(lab, DeadLetterFilter(is_undo=True))) == 3


def test_many_letters_are_read_in_parts(tmp_path, monkeypatch):
    monkeypatch.setattr(lake_letters, "_MAX_QUERY_LETTERS", 100)
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", *[b"{"] * 130)
    lab.checkpoint(lab.reader(), close=False)
    assert [letter.offset for letter in select(lab)] == [*range(130)]


@pytest.mark.slow
def test_orphans_without_a_letter_are_selected_only_on_request_and_outcomes_that_count_never(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.contracts = (contract(LONG_METRIC),)
    lab.publish("exposures", exposure("ada", 6), exposure("bob", 6), exposure("today", 300))
    lab.publish("outcomes", outcome("ada", 1.5), outcome("bob", 78))  # five hours early; three days later
    lab.checkpoint(lab.reader(), close=True)

    assert lab.sent == []
    assert select(lab) == []
    [orphan] = select(lab, ORPHANS)
    assert (orphan.key, orphan.value) == (b"ada", outcome("ada", 1.5))

    ReplayLedger(lab.storage, "a").dismiss(PositionSet([orphan.position]), NOON)
    assert count_orphans(str(tmp_path), since=0) == []


@pytest.mark.slow
def test_the_early_outcome_of_a_returning_user_is_selected_although_an_earlier_visit_may_count_it(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.contracts = (contract(LONG_METRIC),)
    lab.publish("exposures", exposure("ada", 6), exposure("ada", 106), exposure("today", 300))
    lab.publish("outcomes", outcome("ada", 78), outcome("ada", 101.5))  # three days later; five hours early
    lab.checkpoint(lab.reader(), close=True)

    assert [orphan.value for orphan in select(lab, ORPHANS)] == [outcome("ada", 101.5)]
    assert count_orphans(str(tmp_path), since=0) == [], "nothing shows that it is wrong"


def test_a_replay_from_the_lake_keeps_the_id_and_time_that_were_in_headers(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.contracts = (contract(LONG_METRIC),)
    event = json.loads(outcome("ada", 1))
    attributes = {"specversion": "1.0", "id": "7", "source": "shop", "type": "done", "time": event.pop("timestamp")}
    headers = [(f"ce_{name}", value.encode()) for name, value in attributes.items()]
    lab.publish("exposures", exposure("today", 300))
    writer = lab.reader()
    writer.read("outcome", [arrived(0, json.dumps(event).encode(), headers=headers)], at_end=True)
    lab.checkpoint(writer, close=True)

    [orphan] = select(lab, ORPHANS)
    corrected = RecordCorrection.parse((), "5h", ContractBook(lab.contracts)).apply(orphan, "outcome")

    assert json.loads(corrected.value) == event | {"eventId": '["shop","7"]'}
    assert dict(corrected.original_headers)["evidence.timestamp"] == b"2026-06-07T06:00:00.000000Z"


@pytest.mark.parametrize(
    ("earliness", "hours"), [(5 * HOUR - MINUTE, 5), (14 * HOUR, 14), (14 * HOUR + 1, None), (-MINUTE, None)]
)
def test_a_shift_is_suggested_only_if_a_time_zone_explains_it(earliness, hours):
    assert ExposureGap(happened_at=NOON - earliness, exposed_at=NOON).hours_behind == hours


@pytest.mark.slow
def test_late_feedback_is_an_orphan_only_if_its_unit_has_no_earlier_exposure(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", exposure("ada", 0), exposure("today", 300))
    thumbs = [json.loads(outcome(unit, 200, userRequestId="r1")) | {"event": "thumb"} for unit in ("ada", "typo")]
    lab.publish("outcomes", *(json.dumps(thumb).encode() for thumb in thumbs))
    lab.checkpoint(lab.reader(), close=True)

    assert [(count.event, count.records) for count in count_orphans(str(tmp_path), since=0)] == [("thumb", 1)]
    assert [orphan.key for orphan in select(lab, ORPHANS)] == [b"typo"]
