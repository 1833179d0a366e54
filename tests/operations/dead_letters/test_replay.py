"""Replays over topics in memory: a replay sends each record once, even if it is killed."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.dlq.output import history_json, history_table
from contracts.dead_letters import REPLAYED_HEADER, DeadLetter
from contracts.errors import DamagedFile, EvidenceError, KafkaUnavailable, TopicsUnfit
from contracts.records import Record
from contracts.wire.positions import PositionSet
from operations.dead_letters.decisions import ReplayDecision
from operations.dead_letters.reading import DeadLetterFilter, read_letters
from operations.dead_letters.replay import find_replayed, replay_letters
from operations.dead_letters.summary import ReplaySummary
from runtime.kafka.producer import OutgoingRecord
from sinks.replay_ledger import ReplayLedger
from tests.support.dead_letters.letters import letter, topics_with
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import NOON, TOPICS, outcome
from tests.support.terminal import printed

ENDS = {"outcomes": {0: 0}}


@dataclass
class MemoryPost:
    """Appends to topics in memory. After `lives` records it fails, like a killed process."""

    topics: MemoryReader
    lives: int | None = None

    def send(self, letter: OutgoingRecord) -> None:
        self.flush(lambda: True)
        log = self.topics.logs[letter.topic][letter.partition]
        log.append(Record(len(log), letter.timestamp, 0, letter.key, letter.value, letter.headers))
        if self.lives is not None:
            self.lives -= 1

    def flush(self, give_up: Callable[[], bool]) -> None:
        if self.lives == 0 and give_up():
            raise KafkaUnavailable("the process is dead")


def valid(letters: Sequence[DeadLetter], sent: PositionSet, _now: int) -> list[ReplayDecision]:
    """Decide that all records are valid by now."""
    return [ReplayDecision("sent" if letter.position in sent else "send", "", 0) for letter in letters]


@dataclass
class Desk:
    """Topics, a ledger, and replays over them."""

    topics: MemoryReader
    storage: MemoryStorage = field(default_factory=MemoryStorage)

    def replay(self, lives: int | None = None, *, dry_run: bool = False) -> ReplaySummary:
        ledger = ReplayLedger(self.storage, "a")
        ends = {topic: {number: span.end for number, span in self.topics.spans(topic).items()} for topic in TOPICS}
        sent = ledger.read_sent(lambda since: find_replayed(self.topics, since), settle=not dry_run)
        letters = read_letters(self.topics, list(TOPICS), DeadLetterFilter())
        post = None if dry_run else MemoryPost(self.topics, lives)
        return replay_letters(letters, valid, ledger, sent, outbox=post, ends=ends, clock=lambda: NOON)

    def sent(self) -> list[Record]:
        return self.topics.logs["outcomes"][0]


def refused(count: int) -> list[DeadLetter]:
    """Return letters of outcomes that are valid by now."""
    return [letter(outcome(f"u{number}", 1), number) for number in range(count)]


def at(names):
    """Return a position for each character."""
    return PositionSet((1, "outcomes", 0, ord(name)) for name in names)


def origins(records: list[Record]) -> list[str]:
    return sorted((dict(record.headers)[REPLAYED_HEADER] or b"").decode() for record in records)


def test_a_replay_keeps_the_key_and_value_of_the_record() -> None:
    desk = Desk(topics_with(refused(1)))
    desk.replay()
    [again] = desk.sent()
    assert (again.key, again.value, again.timestamp) == (b"k", outcome("u0", 1), NOON // 1_000)


def test_a_second_replay_sends_nothing() -> None:
    desk = Desk(topics_with(refused(3)))
    assert desk.replay().as_json(dry_run=False)["sent"] == 3
    again = desk.replay()
    assert [(code, count) for (code, _), count in again.letters.items()] == [("sent", 3)]
    assert not again.has_unresolved
    assert len(desk.sent()) == 3


def test_a_duplicate_dead_letter_is_sent_once() -> None:
    """A worker that died before its checkpoint refuses the records again."""
    desk = Desk(topics_with(refused(2) * 2))
    desk.replay()
    assert origins(desk.sent()) == ["outcomes/0/0", "outcomes/0/1"]


def test_a_dry_run_sends_and_writes_nothing() -> None:
    desk = Desk(topics_with(refused(3)))
    with pytest.raises(KafkaUnavailable):
        desk.replay(lives=2)
    before = desk.storage.list("replays")
    summary = desk.replay(dry_run=True)
    assert {code: count for (code, _), count in summary.letters.items()} == {"sent": 2, "send": 1}
    assert summary.as_json(dry_run=True)["sent"] == 0
    assert (len(desk.sent()), desk.storage.list("replays")) == (2, before)


def test_sent_letters_are_counted_even_with_many_distinct_problems() -> None:
    summary = ReplaySummary()
    for number, each in enumerate(refused(200)):
        summary.add(each, ReplayDecision("refused", f"problem {number}"))
    summary.add(letter(outcome("u", 1), 200), ReplayDecision("send", "", 0))
    assert summary.as_json(dry_run=False)["sent"] == 1


@given(deaths=st.lists(st.integers(1, 8), max_size=6), batch=st.integers(1, 8))
def test_a_killed_replay_sends_each_record_exactly_once(deaths: list[int], batch: int) -> None:
    desk = Desk(topics_with(refused(7)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("operations.dead_letters.replay._MAX_BATCH_LETTERS", batch)
        for lives in deaths:
            with suppress(KafkaUnavailable):
                desk.replay(lives)
        desk.replay()
    assert origins(desk.sent()) == [f"outcomes/0/{number}" for number in range(7)]


def test_the_second_of_two_concurrent_replays_stops() -> None:
    storage = MemoryStorage()
    first, second = ReplayLedger(storage, "a"), ReplayLedger(storage, "b")
    for ledger in (first, second):
        ledger.read_sent(lambda _: frozenset(), settle=True)
    first.begin(at("a"), ENDS)
    with pytest.raises(EvidenceError, match="another replay is running"):
        second.begin(at("a"), ENDS)
    assert [*ReplayLedger(storage, "c").read_sent(lambda _: at("ab"), settle=True)] == [*at("a")]
    with pytest.raises(EvidenceError, match="another replay is running"):
        first.finish(at("a"))


def test_the_ledger_records_corrections_and_dismissals() -> None:
    storage = MemoryStorage()
    ledger = ReplayLedger(storage, "a")
    ledger.begin(at("a"), {}, NOON, {"set": {"flagKey": "route"}})
    ledger.finish(at("a"))
    ledger.dismiss(at("bc"), NOON)
    ledger.dismiss(at("c"), NOON, undo=True)
    again = ReplayLedger(storage, "b")
    assert ([*again.read_sent()], [*again.dismissed]) == ([*at("a")], [*at("b")])
    changed = {"set": {"flagKey": "route"}}
    assert again.entries == [(NOON, "replay", 1, changed), (NOON, "dismiss", 2, {}), (NOON, "restore", 1, {})]
    assert printed(history_table(again.entries)) == [
        "2026-06-07 12:00:00  replayed      1  flagKey=route",
        "2026-06-07 12:00:00  dismissed     2",
        "2026-06-07 12:00:00  listed again  1",
    ]


def test_a_ledger_of_an_earlier_version_is_read() -> None:
    storage = MemoryStorage()
    storage.create_once(
        "replays/000000001.begun.json", b'{"letters":["outcomes/0/97"],"ends":{"outcomes":{"0":7}},"replay":"x"}'
    )
    storage.create_once("replays/000000001.done.json", b'{"letters":["outcomes/0/97"]}')
    ledger = ReplayLedger(storage, "b")
    assert [*ledger.read_sent()] == [*at("a")]
    assert history_json(ledger.entries) == [{"at": None, "action": "replay", "letters": 1, "changed": {}}]


def test_a_replay_of_many_batches_has_small_files_and_one_line_of_history() -> None:
    storage = MemoryStorage()
    ledger = ReplayLedger(storage, "a")
    for partition in range(2):
        batch = PositionSet((1, "outcomes", partition, offset) for offset in range(0, 20_000, 2))
        ledger.begin(batch, ENDS, NOON)
        ledger.finish(batch)

    assert len(ledger.read_sent()) == 20_000
    assert ledger.entries == [(NOON, "replay", 20_000, {})]
    assert len(storage.read("replays/000000001.done.json")) < 20_000


@pytest.mark.parametrize("content", [b"{", b"[]", b'{"letters": 1}', b'{"letters": [], "ends": []}'])
def test_a_damaged_ledger_is_named(content: bytes) -> None:
    storage = MemoryStorage()
    storage.create_once("replays/000000001.begun.json", content)
    with pytest.raises(DamagedFile, match=r"replays/000000001\.begun\.json was changed"):
        ReplayLedger(storage, "c").read_sent(lambda _: frozenset(), settle=True)


def test_a_missing_dead_letter_topic_is_named() -> None:
    with pytest.raises(TopicsUnfit, match=r"the topic outcomes\.dlq does not exist; run: evidence topics create"):
        next(read_letters(MemoryReader({}), ["outcomes"], DeadLetterFilter()))


def test_foreign_records_in_a_dead_letter_topic_are_skipped() -> None:
    topics = topics_with(refused(1))
    topics.logs["outcomes.dlq"][0].append(Record(1, 0, 0, None, b"x", (("kafka_dlt-original-topic", b"outcomes"),)))
    assert len(list(read_letters(topics, ["outcomes"], DeadLetterFilter()))) == 1


def test_only_partitions_and_offsets_that_may_match_are_read() -> None:
    """Millions of old dead letters must not slow down a search of the last hour."""
    topics = topics_with(refused(5))
    topics.logs["outcomes.dlq"][1] = topics.logs["outcomes.dlq"][0]
    read = set[int]()

    def found(chosen: DeadLetterFilter, starts: dict[tuple[str, int], int] | None = None) -> list[str]:
        read.clear()
        letters = read_letters(topics, ["outcomes"], chosen, starts, lambda _done, total: read.add(total))
        return [letter.origin for letter in letters]

    assert (found(DeadLetterFilter(origins=["outcomes/0/2"])), read) == (["outcomes/0/2"], {5})
    assert (found(DeadLetterFilter(), {("outcomes.dlq", 1): 3}), read) == (["outcomes/0/3", "outcomes/0/4"], {2})
