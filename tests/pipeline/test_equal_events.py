"""Equal events without an ID and a timestamp are never copies of each other; our own copies of them are."""

import json

import pytest

from contracts.dead_letters import DeadLetter
from contracts.flags import ContractBook
from operations.dead_letters.corrections import RecordCorrection
from operations.dead_letters.decisions import replay_headers
from pipeline.validate.decoder import BatchDecoder
from tests.support.pipeline.lab import HOUR, NOON, Lab, arrived, contract, exposure, outcome

BOOK = ContractBook([contract()])
ITEM = json.dumps({"event": "done", "flagKey": "route", "unitId": "ada", "variation": "control", "amount": 10}).encode()


def key(offset, partition=0, value=ITEM, **record):
    decoded = BatchDecoder(BOOK, 1 << 20, HOUR).decode(
        "outcome", "outcomes", [arrived(offset, value, **record)], NOON, partition
    )
    [event] = decoded.events.to_pylist()
    return event["event_time"], event["checksum"]


def letter(offset, partition, headers=()):
    position = {"generation": 1, "topic": "outcomes", "partition": partition, "offset": offset}
    cause = {"reason": "unknown_flag", "stage": "validate", "message": "", "details": "[]", "group": "", "version": ""}
    times = {"failed_at_us": NOON, "timestamp_us": NOON, "replay_count": 0}
    return DeadLetter(**position, **cause, **times, key=b"ada", value=ITEM, original_headers=tuple(headers))


@pytest.mark.parametrize(
    ("item", "counted"), [(ITEM, 3), (outcome("ada", 12), 1), (ITEM[:-1] + b', "eventId": "e"}', 1)]
)
def test_equal_outcomes_are_copies_only_with_a_timestamp_or_an_id(item, counted):
    lab = Lab()
    lab.publish("exposures", exposure("ada", 11))
    lab.publish("outcomes", item, item, item)
    lab.checkpoint(lab.reader(), close=True, everything=True)
    assert [fact["outcomes"] for fact in lab.rows("facts")] == [counted]


def test_equal_outcomes_differ_by_partition_and_offset():
    assert len({key(offset, partition) for offset in range(30) for partition in range(12)}) == 360


def test_a_rerouted_record_stays_a_copy_through_replays():
    rerouted = [("evidence.origin", b"outcomes/3/7")]
    replayed = replay_headers(letter(20, 0, rerouted))
    replayed_again = replay_headers(letter(21, 0, replayed))
    copies = {key(20 + n, headers=headers) for n, headers in enumerate([rerouted, replayed, replayed_again])}
    assert copies == {key(7, partition=3)}


def test_equal_outcomes_stay_apart_in_a_replay_that_shifts_them():
    shifted = [RecordCorrection.parse((), "-1h", BOOK).apply(letter(offset, 0), "outcome") for offset in (1, 1, 2)]
    first, again, second = (
        key(10 + n, value=each.value, headers=replay_headers(each)) for n, each in enumerate(shifted)
    )
    assert first == again != second
