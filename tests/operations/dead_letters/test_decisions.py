"""Which records a replay sends; the decisions use a real lake."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest

from contracts.dead_letters import ORIGIN_HEADER, REPLAY_COUNT_HEADER, REPLAYED_HEADER, TIMESTAMP_HEADER, DeadLetter
from contracts.wire.partitioners import murmur2_partition
from operations.dead_letters.decisions import DecisionCode, ReplayDecision, replay_headers
from operations.forget.request import ErasureRequest
from tests.support.dead_letters.lakes import begin_at, judge_of, lab_on_disk
from tests.support.dead_letters.letters import letter
from tests.support.pipeline.lab import FLAG, NOON, Lab, contract, exposure, outcome

OTHER_FLAG: Final = FLAG.replace("route\n", "other\n").replace("route_test", "other_test")


@pytest.fixture(scope="module")
def busy(tmp_path_factory: pytest.TempPathFactory) -> Lab:
    """Give a lake with a fact of u1, an open window of u2, and five outcomes, whose offsets are named below."""
    lab = lab_on_disk(tmp_path_factory.mktemp("busy") / "lake")
    writer = lab.writer()
    lab.publish("exposures", exposure("u1", 0), exposure("u2", 70))
    lab.publish(
        "outcomes", outcome("u1", 2), outcome("nobody", 3), outcome("u2", 71), outcome("u2", 72, flagKey="other")
    )
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    lab.publish("outcomes", outcome("u1", 4))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    return lab


JOINED, NO_EXPOSURE, OPEN, REFUSED, LATE, UNREAD = range(6)


def decided(lab: Lab, *letters: DeadLetter, sent: frozenset = frozenset()) -> list[ReplayDecision]:
    return judge_of(lab).decide(letters, sent, NOON)


CASES: Final[Mapping[str, tuple[DeadLetter, DecisionCode]]] = {
    "a fact has it, because a close died after it sent the letter": (letter(outcome("u1", 2), JOINED), "joined"),
    "it had no exposure": (letter(outcome("nobody", 3), NO_EXPOSURE), "unjoined"),
    "its window is open": (letter(outcome("u2", 71), OPEN), "undecided"),
    "it came late": (letter(outcome("u1", 4), LATE), "late"),
    "no checkpoint has it yet": (letter(outcome("u2", 73), UNREAD), "undecided"),
    "it is valid now": (letter(outcome("u2", 72), REFUSED), "send"),
    "part of its value was cut off": (letter(outcome("u2", 72), REFUSED, cut=(10**6, "ab")), "truncated"),
    "it will never be valid": (letter(b"{", REFUSED), "refused"),
    "it has no value": (letter(None, REFUSED), "refused"),
    "its window is closed": (letter(outcome("u1", 5), REFUSED), "send"),
    "it is older than every open window": (letter(outcome("u9", 5), REFUSED), "send"),
}


def test_a_record_is_sent_only_if_the_lake_lacks_its_event(busy: Lab) -> None:
    decisions = decided(busy, *(made for made, _ in CASES.values()))
    found = {case: decision.code for case, decision in zip(CASES, decisions, strict=True)}
    assert found == {case: code for case, (_, code) in CASES.items()}


def test_a_record_is_sent_once_its_flag_file_exists(busy: Lab) -> None:
    unknown = letter(outcome("u2", 72, flagKey="other"), REFUSED)
    [decision] = decided(busy, unknown)
    assert decision == ReplayDecision("refused", "unknown_flag: flagKey: no contract has the flag 'other'")
    busy.contracts = (contract(), contract(OTHER_FLAG))
    try:
        [decision] = decided(busy, unknown)
    finally:
        busy.contracts = (contract(),)
    assert decision == ReplayDecision("send", "", 0)


def test_a_record_that_an_earlier_replay_sent_is_not_sent_again(busy: Lab) -> None:
    again = letter(outcome("u2", 72), REFUSED)
    assert [each.code for each in decided(busy, again, sent=frozenset({again.position}))] == ["sent"]


def test_dead_letters_are_not_replayed_before_their_partition_has_a_checkpoint(tmp_path: Path) -> None:
    lab = lab_on_disk(tmp_path / "lake")
    assert [each.code for each in decided(lab, letter(outcome("u1", 1)))] == ["undecided"]


def test_records_from_before_the_lake_began_are_sent(tmp_path: Path) -> None:
    lab = lab_on_disk(tmp_path / "lake")
    begin_at(lab, 1_000)
    decisions = decided(lab, letter(outcome("u1", 1), 999), letter(outcome("u1", 1), 1_000))
    assert [each.code for each in decisions] == ["send", "undecided"]


def test_a_record_goes_to_the_partition_of_its_unit(tmp_path: Path) -> None:
    """The old key is ignored, because a wrong key may be why the record was refused."""
    lab = lab_on_disk(tmp_path / "lake")
    begin_at(lab, 1_000, partitions=4)
    units = [f"u{number}" for number in range(8)]
    letters = [letter(outcome(unit, 1), number) for number, unit in enumerate(units)]
    found = [decision.partition for decision in judge_of(lab, 4).decide(letters, frozenset(), NOON)]
    assert found == murmur2_partition(units, 4).tolist()


def test_records_of_forgotten_ids_are_skipped_and_need_no_fix(tmp_path: Path) -> None:
    lab = lab_on_disk(tmp_path / "lake")
    values = [
        outcome("cust_0001", 1, flagKey="other"),
        outcome("u1", 1, flagKey="other", attributes={"customer": "cust_0001"}),
        outcome("u2", 1, flagKey="other", eventId="refund-cust_0001-7"),
        outcome("u3", 1, flagKey="other", attributes={"customer": "cust_00012"}),
    ]
    lab.publish("outcomes", *values)
    lab.checkpoint(lab.reader(), close=False)
    ErasureRequest(str(tmp_path / "lake"), ["cust_0001"], clock=lab.clock, new_id=lab.new_id).run(lambda: "")

    lab.contracts = (contract(), contract(OTHER_FLAG))
    decisions = decided(lab, *(letter(value, offset) for offset, value in enumerate(values)))
    assert [decision.code for decision in decisions] == ["removed", "removed", "removed", "send"]


def test_a_record_keeps_its_headers_and_event_time() -> None:
    own = [("trace", b"1"), (ORIGIN_HEADER, b"outcomes/3/1"), ("trace", None)]
    assert replay_headers(letter(original_headers=own, replay_count=1)) == [
        ("trace", b"1"),
        ("trace", None),
        (TIMESTAMP_HEADER, b"2026-06-07T12:00:00.000Z"),
        ("evidence.first_position", b"outcomes/3/1"),
        (REPLAY_COUNT_HEADER, b"2"),
        (REPLAYED_HEADER, b"outcomes/0/7"),
    ]
    marked = letter(original_headers=[(TIMESTAMP_HEADER, b"2026-06-01T00:00:00Z")])
    assert dict(replay_headers(marked))[TIMESTAMP_HEADER] == b"2026-06-01T00:00:00Z"
