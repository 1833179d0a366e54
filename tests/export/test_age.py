"""A round and a start read only the recent days. A sweep finds what is dated days from its original."""

import shutil

import pytest

from contracts.durations import DAY, HOUR
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.positions import PositionSet
from export.destination.cache_file import CACHE_FOLDER
from export.hours import backlog
from export.index import shards
from export.index.file_summaries import FileReader
from export.index.lake_index import SWEEP_PAUSE_FACTOR
from sinks.committing.commit import recover_partition
from sinks.committing.lineage import newest_manifests
from sinks.maintenance.generations import GenerationChange, NextGeneration
from sinks.replay_ledger import ReplayLedger
from sinks.storage.temporary import process_directory
from sinks.worker_reports import write_report
from tests.support.exported_tables import Exported, forget, new_id
from tests.support.pipeline.lab import TOPICS, new_partition
from tests.support.pipeline.reports import worker_report
from tests.support.readout.releases import Play, at

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

ORDERS = "SELECT event_id, values['cost'] FROM events_once WHERE event = 'ordered' ORDER BY ALL"


def order(play, day, number, cost=1, **more):
    play.send("outcomes", day, "ada_77", "control", event="ordered", eventId=f"order {number}", cost=cost, **more)


def orders(exported):
    return exported.ask(ORDERS, "events_once")


def lake_of(root, days):
    """Return a lake with a call on each day, and orders on the first day and on the last."""
    play = Play(root)
    order(play, 0.2, 1)
    for day in range(days):
        play.call(day + 0.1, "ada_77", "control")
    order(play, days - 0.8, 2)
    play.work()
    return play


@pytest.fixture
def exported(tmp_path):
    exported = Exported(lake_of(tmp_path / "lake", 12), tmp_path / "tables")
    exported.run()
    return exported.anew()


@pytest.fixture
def hashed(monkeypatch):
    """Give the names of the files whose events are read for the index."""
    names = []
    read_events = FileReader._read_events  # noqa: SLF001 - every way to the index passes here
    monkeypatch.setattr(
        FileReader,
        "_read_events",
        lambda reader, file, *more: names.append(file.name) or read_events(reader, file, *more),
    )
    return names


def test_a_start_and_a_round_read_and_keep_as_much_at_any_age(tmp_path, hashed):
    def cost(days):
        play = lake_of(tmp_path / f"lake {days}", days)
        Exported(play, tmp_path / f"tables {days}").run()
        restarted = Exported(play, tmp_path / f"tables {days}")
        stored_before = {*process_directory().glob("hashes-*/*")}
        reads = []
        for _ in range(2):
            hashed.clear()
            play.call(play.now + 0.001, "bob_88", "control")  # a variation's first answer would rewrite its day
            play.work(close=False)
            assert [name.partition("/")[0] for name in restarted.round()] == ["events_once", "model_calls", "requests"]
            reads.append(len(hashed))
        return reads, len({*process_directory().glob("hashes-*/*")} - stored_before), restarted.sweep()

    young, old = cost(6), cost(30)
    assert young == old
    assert young[0][1] == 1  # only the new segment


@pytest.mark.parametrize(("number", "day"), [(2, 13.2), (2, 9.2), (1, 2.2)], ids=["later", "earlier", "both are old"])
def test_a_round_finds_a_copy_that_is_two_days_from_its_original(exported, number, day):
    order(exported.play, day, number)
    exported.play.work()
    exported.round()
    assert orders(exported) == [("order 1", 1), ("order 2", 1)]


def test_a_distant_copy_waits_for_the_daily_sweep(exported):
    order(exported.play, 3.2, 1)
    exported.play.work()
    exported.clock.ahead += DAY - 1
    exported.round()
    assert (len(orders(exported)), exported.sweep()) == (3, False)

    exported.clock.ahead += 1
    exported.round()
    assert exported.sweep()
    exported.round()
    assert orders(exported) == [("order 1", 1), ("order 2", 1)]
    assert (exported.sweep(), exported.anew().round(), exported.anew().run()[:1]) == (False, [], ["results/results"])


def report(exported):
    """Let a worker say that the lake is complete, and return until when."""
    write_report(exported.play.storage, worker_report(exported.clock.now(), delay=0))
    return exported.clock.now()


def test_the_tables_are_not_complete_through_a_copy_that_waits_for_a_sweep(exported):
    daily = exported.export.daily
    before = report(exported)
    exported.round()
    assert daily.complete_through == before

    order(exported.play, 11.5, 1)
    exported.play.work()
    exported.clock.ahead += DAY
    after = report(exported)
    exported.round()
    assert (len(orders(exported)), daily.complete_through, daily.reflected.complete_through) == (3, before, after)

    assert exported.sweep()
    order(exported.play, 11.6, 2, cost=1)
    exported.play.work()
    report(exported)
    assert daily.complete_through == before
    exported.round()
    assert (len(orders(exported)), daily.complete_through) == (2, after)


def test_a_young_lake_is_complete_after_each_round(tmp_path):
    exported = Exported(lake_of(tmp_path / "lake", 2), tmp_path / "tables")
    for number in (3, 4):
        order(exported.play, exported.play.now + 0.1, number)
        exported.play.work()
        now = report(exported)
        exported.round()
        assert exported.export.daily.complete_through == now


@pytest.mark.parametrize("has_cache", [True, False])
def test_records_from_a_pause_of_the_export_are_written_before_it_claims_their_time(exported, has_cache):
    for day in range(12, 20):
        order(exported.play, day + 0.5, day)
    exported.play.work()
    now = report(exported)
    if not has_cache:
        shutil.rmtree(exported.folder / CACHE_FOLDER)

    daily = exported.export.daily
    exported.export.open()
    while not daily.reflected:
        assert daily.complete_through is None
        daily.update(lambda: lambda: False)
        exported.sweep()
    assert (len(orders(exported)), daily.reflected.complete_through) == (10, now)


def test_a_round_does_not_end_without_the_old_hours_that_one_step_could_not_judge(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "RECORDS_PER_QUERY", 1)
    play = Play(tmp_path / "lake")
    for number in range(24):
        order(play, number / 2, number)
        if number % 4 == 3:
            play.work()
    exported = Exported(play, tmp_path / "tables")
    daily = exported.export.daily
    exported.export.open()
    daily.sweep()

    assert not daily.update(lambda: lambda: False)
    compact(play)
    while not daily.update(lambda: lambda: False):
        pass
    assert len(orders(exported)) == 24


def test_a_distant_correction_makes_a_sweep_due_at_once_but_not_within_its_pause(exported):
    play = exported.play

    def correct(version):
        order(play, play.now, 1, cost=10 * version, **{VERSION_MARKER: version})
        play.work()
        exported.round()

    def take_an_hour(task):
        state = task()
        state.sweep_cost = HOUR
        return state

    correct(1)
    assert exported.export.daily.sweep_with(take_an_hour)
    exported.round()
    assert orders(exported) == [("order 1", 10), ("order 2", 1)]

    exported.clock.ahead += SWEEP_PAUSE_FACTOR * HOUR
    correct(2)
    assert not exported.sweep()
    exported.clock.ahead += HOUR
    exported.round()
    assert exported.sweep()
    exported.round()
    assert orders(exported) == [("order 1", 20), ("order 2", 1)]


def test_new_traffic_does_not_read_the_distant_day_of_a_correction_again(exported, hashed):
    play = exported.play
    order(play, play.now, 1, cost=10, **{VERSION_MARKER: 1})
    play.work()
    exported.run()

    hashed.clear()
    play.call(play.now + 0.1, "bob_88", "candidate")
    play.work(close=False)
    assert {name.split("/")[1] for name in exported.round()} == {f"dt={at(play.now).date()}"}
    assert [name.partition("/")[0] for name in hashed] == ["segments"]


def compact(play):
    play.lab.compactor(play.storage).compact(recover_partition(play.storage, 0))


def dismiss_a_letter(play):
    ledger = ReplayLedger(play.storage, "command")
    ledger.read_sent()
    ledger.dismiss(PositionSet(play.ask('SELECT generation, topic, partition, "offset" FROM unjoined')[:1]), 1)


@pytest.fixture
def corrected(tmp_path):
    """Give the tables of a lake whose first day has only two late orders. One was corrected twelve days later."""
    play = Play(tmp_path / "lake")
    play.call(3, "ada_77", "control")
    play.work()
    order(play, 0.2, 1)
    play.send("outcomes", 0.3, "bob_88", "control", event="viewed")
    play.work()
    order(play, 0.4, 2)
    play.work()
    order(play, 12.1, 1, cost=10, **{VERSION_MARKER: 1})
    play.work()
    exported = Exported(play, tmp_path / "tables")
    exported.run()
    return exported


@pytest.mark.parametrize("has_time", [True, False], ids=["with time", "without time"])
@pytest.mark.parametrize(
    "change",
    [lambda _: None, compact, dismiss_a_letter, lambda play: forget(play, "bob_88")],
    ids=["nothing", "compaction", "dismissal", "forget"],
)
def test_a_distant_correction_stays_applied_when_the_files_of_its_original_are_read_again(corrected, change, has_time):
    play = corrected.play
    change(play)
    for is_first in (True, False):
        play.call(play.now + 0.001, "cy_99", "control")  # in the hour of the correction
        play.work(close=False)
        corrected.export.daily.update(lambda is_first=is_first: lambda: has_time or not is_first)
        assert orders(corrected) == [("order 1", 10), ("order 2", 1)]


def test_a_dismissal_rewrites_only_the_hour_of_its_letter(corrected):
    dismiss_a_letter(corrected.play)
    assert [name.partition("/")[0] for name in corrected.round()] == ["record_problems"]


@pytest.mark.parametrize("changes_topics", [True, False])
def test_a_change_of_topics_makes_a_sweep_due_that_finds_distant_copies_again(exported, changes_topics):
    play = exported.play
    order(play, play.now, 1)
    play.work()
    exported.run()
    if changes_topics:
        change = GenerationChange(play.storage, play.lab.clock, new_id(), allowed_lateness=0)
        change.start(change.seal(newest_manifests(play.storage), 1), NextGeneration([new_partition().topics]))
        play.lab.logs = {topic: [] for topic in TOPICS}

    assert exported.round() == []

    order(play, play.now, 3)  # in the hour of the copy
    play.work()
    exported.round()
    assert exported.sweep() == changes_topics
    exported.round()
    assert orders(exported) == [("order 1", 1), ("order 2", 1), ("order 3", 1)]
    assert exported.export.daily.reflected


@pytest.mark.parametrize("damage", [shutil.rmtree, lambda folder: (folder / "index.zlib").write_bytes(b"x")])
def test_without_its_cache_an_export_writes_new_events_first_and_undoes_no_correction(exported, hashed, damage):
    play = exported.play
    order(play, play.now, 1, cost=10, **{VERSION_MARKER: 1})
    play.work()
    exported.run()
    damage(exported.folder / CACHE_FOLDER)

    hashed.clear()
    restarted = exported.anew()
    play.call(play.now + 0.1, "bob_88", "candidate")
    play.work(close=False)
    assert restarted.round() == [
        f"{table}/{at(play.now):dt=%Y-%m-%d/%H}" for table in ("events_once", "model_calls", "requests")
    ]
    assert not any(f"dt={at(1).date()}" in name for name in hashed)
    assert (orders(exported), restarted.export.daily.reflected) == ([("order 1", 10), ("order 2", 1)], None)

    assert restarted.sweep()
    assert [name for name in restarted.round() if not name.startswith(("model_calls", "requests"))] == []
    assert restarted.export.daily.reflected


def test_recent_hours_follow_new_events_and_a_forget_while_the_first_sweep_runs(exported):
    play = exported.play
    play.call(play.now - 0.1, "bob_88", "candidate")
    play.work()
    exported.run()
    shutil.rmtree(exported.folder / CACHE_FOLDER)
    restarted = exported.anew()
    assert restarted.round() == []

    order(play, play.now, 3)
    play.work(close=False)
    forget(play, "bob_88")
    restarted.round()
    assert orders(exported) == [("order 1", 1), ("order 2", 1), ("order 3", 1)]
    assert exported.ask("SELECT DISTINCT unit_id FROM requests", "requests") == [("ada_77",)]


def test_a_large_backfill_is_compared_in_several_steps(exported, monkeypatch):
    monkeypatch.setattr(shards, "RECORDS_PER_COMPARISON", 1)
    for day in range(1, 11, 2):
        for distance in (0.3, 1.3):
            order(exported.play, day + distance, f"of day {day}")
    exported.play.work()

    def take_long(_step, _share):
        exported.clock.ahead += HOUR

    steps = 1
    while not exported.export.update_events(take_long):
        assert len(orders(exported)) == len({*orders(exported)})  # no hour is written before its links are known
        steps += 1
    assert (steps > 2, len(orders(exported))) == (True, 7)


def test_a_round_removes_a_forgotten_id_that_a_distant_correction_has_brought_to_an_old_hour(exported):
    play = exported.play
    play.call(play.now, "bob_88", "candidate")
    order(play, play.now, 1, attributes={"gift_for": "bob_88"}, **{VERSION_MARKER: 1})
    play.work()
    exported.run()
    [(day,)] = exported.ask("SELECT dt FROM events_once WHERE attributes['gift_for'] = 'bob_88'")
    assert day == at(0).date()

    forget(play, "bob_88")
    exported.round()
    assert exported.ask("SELECT count(*) FROM events_once WHERE events_once::TEXT LIKE '%bob_88%'") == [(0,)]


@pytest.mark.parametrize("minute", [0, 30], ids=["across midnight", "within an hour"])
def test_a_request_has_one_row_if_it_began_before_the_days_that_a_first_round_knows(tmp_path, minute):
    play = Play(tmp_path / "lake")
    for day in range(1, 8):
        for second in (-1, 1):
            play.expose(day + (60 * minute + second) / 86400, "ada_77", "control", userRequestId=f"r{day}")
    play.work()
    exported = Exported(play, tmp_path / "tables")
    totals = "SELECT count(*), sum(attempts) FROM requests"

    assert exported.round()
    assert exported.round() == []
    assert exported.sweep()
    exported.round()
    assert exported.ask(totals, "requests") == [(7, 14)]

    shutil.rmtree(exported.folder / CACHE_FOLDER)
    shutil.rmtree(exported.folder / "requests")
    exported.anew().round()
    assert exported.ask("SELECT DISTINCT attempts FROM requests", "requests") == [(2,)]
