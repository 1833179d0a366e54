"""Rollback signals in the lake: each is stored once, and is unsent until a broker has acknowledged it."""

from signals.store import Acknowledgement, SignalStore
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.signals.example import SIGNAL

HOUR = 3_600_000_000


def test_a_signal_raised_by_several_workers_is_stored_once() -> None:
    storage = MemoryStorage()
    repeated = SIGNAL.model_copy(update={"summary": "seen again by another worker"})
    assert [SignalStore(storage).add(signal) for signal in (SIGNAL, repeated)] == [True, False]
    assert SignalStore(storage).all() == [SIGNAL]


def test_a_signal_raised_by_two_threads_is_stored_once(monkeypatch) -> None:
    store = SignalStore(MemoryStorage())
    next_name = store._next_name  # noqa: SLF001 - the moment of the race

    def overtaken(scope):
        name = next_name(scope)
        monkeypatch.undo()
        assert store.add(SIGNAL)
        return name

    monkeypatch.setattr(store, "_next_name", overtaken)
    assert not store.add(SIGNAL)
    assert store.all() == [SIGNAL]


def test_new_harm_is_a_new_signal_once_the_last_one_has_ended() -> None:
    storage, later = MemoryStorage(), SIGNAL.model_copy(update={"id": "later", "time": SIGNAL.time + HOUR})
    store, other = SignalStore(storage), SignalStore(storage)
    assert [store.add(SIGNAL), other.add(later)] == [True, False]
    ended = SIGNAL.model_copy(update={"ended": SIGNAL.time + HOUR // 2})
    assert [store.end(ended), other.end(ended)] == [True, False]
    assert [other.add(later), store.add(later)] == [True, False]
    assert SignalStore(storage).all() == [ended, later]
    assert SignalStore(storage).unsent() == [SIGNAL, ended, later]


def test_a_signal_of_an_earlier_version_lasts_a_day() -> None:
    storage = MemoryStorage()
    storage.create_once(f"signals/{SIGNAL.id}.json", SIGNAL.to_bytes())
    storage.create_once(f"signals/{SIGNAL.id}.sent", b"")
    store = SignalStore(storage)
    assert store.all() == [SIGNAL.model_copy(update={"ended": SIGNAL.time + 24 * HOUR})]
    assert store.unsent() == []


def test_a_signal_is_unsent_until_a_broker_has_it() -> None:
    store = SignalStore(MemoryStorage())
    store.add(SIGNAL)
    assert store.unsent() == [SIGNAL]
    store.mark_sent(SIGNAL)
    assert (store.unsent(), store.all()) == ([], [SIGNAL])


ISSUE = SIGNAL.model_copy(update={"kind": "severe_issue"})
SEEN = Acknowledgement(time=ISSUE.time + HOUR, why="a test of the reviewers", by="kim")


def test_a_severe_issue_awaits_acknowledgement_after_it_has_ended() -> None:
    storage = MemoryStorage()
    store = SignalStore(storage)
    ended = ISSUE.model_copy(update={"ended": ISSUE.time + HOUR})
    store.add(ISSUE)
    store.end(ended)
    assert SignalStore(storage).reviews(ISSUE.flag_key) == {ISSUE.id: (ended, None)}
    store.acknowledge(ended, SEEN)
    assert SignalStore(storage).reviews(ISSUE.flag_key) == {ISSUE.id: (ended, SEEN)}
    assert SignalStore(storage).reviews("another flag") == {}


def test_an_acknowledgement_does_not_cover_later_reports() -> None:
    store = SignalStore(MemoryStorage())
    store.add(ISSUE)
    store.acknowledge(ISSUE, SEEN)
    store.end(ISSUE.model_copy(update={"ended": SEEN.time + HOUR}))
    assert store.reviews()[ISSUE.id].acknowledgement is None


def test_an_issue_that_an_earlier_version_has_ended_needs_no_acknowledgement() -> None:
    storage = MemoryStorage()
    storage.create_once("signals/0123456789abcdef-000001.json", ISSUE.to_bytes())
    assert [*SignalStore(storage).reviews(ISSUE.flag_key)] == [ISSUE.id]
    ended = ISSUE.model_copy(update={"ended": ISSUE.time + HOUR})
    storage.create_once("signals/0123456789abcdef-000001.ended", ended.to_bytes())
    assert SignalStore(storage).reviews(ISSUE.flag_key) == {}


def test_a_signal_that_is_over_when_it_is_found_is_published_only_as_ended() -> None:
    storage, ended = MemoryStorage(), SIGNAL.model_copy(update={"ended": SIGNAL.time + HOUR})
    store = SignalStore(storage)
    assert [store.record(ended), store.unsent(), store.all()] == [True, [ended], [ended]]
    store.mark_sent(ended)
    assert SignalStore(storage).unsent() == []


def test_a_severe_issue_that_is_over_when_it_is_found_awaits_its_acknowledgement() -> None:
    store = SignalStore(MemoryStorage())
    store.record(ISSUE.model_copy(update={"ended": ISSUE.time + HOUR}))
    assert [*store.reviews()] == [ISSUE.id]
