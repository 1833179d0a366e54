"""A round writes only what has changed. It survives failures and other exports, and follows deletions."""

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from contracts.durations import DAY, HOUR, MINUTE, SECOND
from contracts.errors import EvidenceError, SettingsError, StorageUnavailable
from contracts.flags import load_contract
from contracts.wire.markers import VERSION_MARKER
from export.comparisons.comparison_files import ComparisonTask
from export.comparisons.experiments import ExperimentReader
from export.comparisons.tables import ComparisonLane
from export.destination.delta_table import DeltaFiles
from export.export import PUBLISH_AFTER, TableExport
from export.hours import backlog
from export.lake_state import read_erasure
from operations.readout_jobs.freshness import MAX_QUICK_COST
from runtime.settings import Settings
from signals.store import SignalStore
from sinks.committing.commit import recover_partition
from sinks.committing.contract_store import ContractStore
from sinks.relay_losses import RelayLosses, write_relay_losses
from sinks.storage import LocalStorage
from sinks.worker_reports import write_report
from tests.support.exported_tables import Exported, expire, forget
from tests.support.pipeline.reports import worker_report
from tests.support.readout.releases import COST, SOLVED, Play, at
from tests.support.signals.example import SIGNAL

pytestmark = pytest.mark.slow

BOTH_FORMATS = pytest.mark.parametrize("table_format", ["parquet", "delta"])
COUNTS = "SELECT (FROM events_once SELECT count(*)), (FROM units SELECT count(*)), (FROM results SELECT count(*))"


def hour_of(day):
    return f"events_once/{at(day):dt=%Y-%m-%d/%H}"


def tables_of(written):
    return sorted({name.partition("/")[0] for name in written})


@pytest.fixture
def table_format():
    return "parquet"


@pytest.fixture
def exported(tmp_path, table_format):
    """Give an export of three users on three days, each with an order."""
    play = Play(tmp_path / "lake")
    for day, unit, variation in ((0.1, "ada_77", "control"), (1.1, "bob_88", "candidate"), (2.1, "cy_99", "control")):
        play.call(day, unit, variation, eventId=f"order of {unit}")
    play.work(close=False)
    exported = Exported(play, tmp_path / "tables", table_format)
    exported.run()
    return exported


def add_other_flag(play):
    text = play.contract(key="second").text.replace('"key": "route"', '"key": "other"')
    other = load_contract(text, "other.yaml")
    ContractStore(play.storage).backdate(other, 0, "here")
    play.lab.contracts += (other,)


def call_other_flag(play, day, unit, variation):
    play.expose(day, unit, variation, flagKey="other")
    play.send("outcomes", day, unit, variation, event="done", solved=True, cost=1, flagKey="other")


@pytest.mark.nightly
@BOTH_FORMATS
def test_a_round_writes_only_the_hours_that_have_changed(exported):
    play = exported.play
    assert exported.run() == exported.anew().run() == []

    play.work(close=True)
    play.lab.compactor(play.storage, fewest=1).compact(recover_partition(play.storage, 0))
    assert "events_once" not in tables_of(exported.run())

    play.call(2.3, "dan", "control", eventId="order of dan")
    play.send("outcomes", 2.3, "ada_77", "control", event="done", eventId="order of ada_77", **{VERSION_MARKER: 1})
    play.work()
    assert [name for name in exported.run() if name.startswith("events_once")] == [hour_of(0.1), hour_of(2.3)]

    play.call(2.3, "bob_88", "candidate")  # a returning user has other events without an ID
    play.work()
    assert [name for name in exported.run() if name.startswith("events_once")] == [hour_of(2.3)]


@pytest.mark.nightly
def test_a_running_experiment_follows_the_clock_and_a_finished_one_only_its_records(tmp_path):
    play = Play(tmp_path / "lake")
    play.traffic(0, 2, 10)
    play.edit(key="next", states=[("ab", 2)], prompt="p2")
    play.traffic(2, 9, 40)
    play.work()
    exported = Exported(play, tmp_path / "tables")

    def compared():
        return [name.removeprefix("units/").partition("-")[0] for name in exported.run() if name.startswith("units/")]

    assert compared() == ["first", "next"]
    assert exported.ask("SELECT DISTINCT experiment_key, state FROM results ORDER BY 1") == [
        ("first", "decision"),
        ("next", "ab"),
    ]
    exported.clock.ahead += HOUR - SECOND
    assert compared() == []
    exported.clock.ahead += SECOND
    assert compared() == ["next"]

    play.traffic(9, 9.1, 2)
    play.work()
    assert compared() == ["next"]
    play.call(0.5, "late", "control")
    play.work()
    assert compared() == ["first", "next"]


@pytest.mark.nightly
def test_a_finished_experiment_follows_a_much_later_version_of_its_row(tmp_path):
    play = Play(tmp_path / "lake")

    def send_version(day, version):
        play.send("outcomes", day, "ada", None, event="done", eventId="row", cost=version, **{VERSION_MARKER: version})
        play.work()

    play.expose(1, "ada", "control")
    send_version(1.01, 1)
    play.edit(key="next", states=[("ab", 2)], prompt="p2")
    for day in (2.1, 9):
        play.call(day, "bob", "candidate")
    play.work()
    exported = Exported(play, tmp_path / "tables")
    exported.run()

    send_version(9, 2)
    exported.run()
    assert exported.ask("SELECT value FROM unit_metrics WHERE unit_id = 'ada' AND metric = 'cost'") == [(2,)]


@pytest.mark.nightly
def test_a_running_experiment_follows_its_signals_and_the_relays_losses(exported):
    storage = exported.play.storage
    write_relay_losses(storage, RelayLosses(ends={0: 5}, sources=frozenset("ab")))
    assert tables_of(exported.run()) == ["results", "results_over_time", "segments", "unit_metrics", "units"]
    SignalStore(storage).add(SIGNAL.model_copy(update={"flag_key": "route"}))
    assert tables_of(exported.run()) == ["results", "results_over_time", "segments", "unit_metrics", "units"]
    assert (exported.anew().run(), exported.result.problems) == ([], [])


def test_results_are_complete_through_the_time_of_the_slowest_partition(exported):
    assert exported.ask("SELECT DISTINCT complete_through FROM results") == [(None,)]
    now = exported.clock.now()
    for minutes in (9, 7):
        write_report(exported.play.storage, worker_report(now, delay=minutes * MINUTE))
        exported.run()
        assert exported.ask("SELECT DISTINCT epoch_us(complete_through) FROM results") == [(now - minutes * MINUTE,)]


@pytest.mark.nightly
def test_a_flag_whose_file_no_worker_has_is_not_running(exported):
    now = exported.clock.now()

    def states(*without_file):
        for name, flags in zip("ab", without_file, strict=True):
            write_report(exported.play.storage, worker_report(now, id=name, flags_without_file=flags))
        exported.run()
        return exported.ask("SELECT DISTINCT state, next_step IS NULL, (FROM units SELECT count(*)) FROM results")

    assert states(["route"], []) == [("ab", False, 3)]
    assert states(["route"], ["route"]) == [("removed", True, 3)]
    assert states([], []) == [("ab", False, 3)]


@pytest.mark.nightly
@BOTH_FORMATS
def test_deleted_and_damaged_files_are_written_again(exported):
    right = exported.ask(COUNTS)
    next((exported.folder / "units").glob("first-*.parquet")).unlink()
    next((exported.folder / "events_once").glob("dt=*/*.parquet")).unlink()
    shutil.rmtree(exported.folder / "results")
    exported.run()
    assert exported.ask(COUNTS) == right == [(6, 3, 2)]

    if exported.format == "parquet":
        (exported.folder / f"{hour_of(1.1)}.parquet").write_bytes(b"PAR1")
        assert exported.run() == [hour_of(1.1)]


@pytest.mark.nightly
@BOTH_FORMATS
def test_an_export_that_fails_at_any_write_leaves_readable_tables(exported, monkeypatch):
    exported.play.call(2.1, "dan", "candidate")
    exported.play.work()
    replace = LocalStorage.replace

    for table in ("events_once", "units", "unit_metrics", "results"):

        def fail(storage, name, data, table=table):
            if name.startswith(f"{table}/"):
                raise StorageUnavailable("no answer")
            replace(storage, name, data)

        with monkeypatch.context() as patch:
            patch.setattr(LocalStorage, "replace", fail)
            with pytest.raises(StorageUnavailable):
                exported.anew().run()
        [(event_count, unit_count, result_count)] = exported.ask(COUNTS)
        assert (event_count in {6, 8}, unit_count in {3, 4}, result_count) == (True, True, 2)

    exported.anew().run()
    assert exported.ask(COUNTS) == [(8, 4, 2)]


def test_a_half_written_file_of_a_killed_export_is_deleted(exported):
    old, recent = (exported.folder / f".first.parquet.{16 * digit}" for digit in "ab")
    old.touch(), recent.touch()
    os.utime(old, (0, 0))
    exported.run()
    assert (old.exists(), recent.exists()) == (False, True)


@pytest.mark.nightly
@BOTH_FORMATS
def test_no_half_written_file_is_in_a_tables_folder(exported, monkeypatch):
    """Polars would refuse to read that folder."""
    hidden = set()
    monkeypatch.setattr(os, "fsync", lambda _: hidden.update(exported.folder.rglob(".*")))
    exported.play.call(2.1, "dan", "candidate")
    exported.play.work()
    exported.run()
    assert {path.parent for path in hidden} == {exported.folder}


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["units/snapshot-202606011230", "events_once/dt=2020-01-01/00"])
def test_another_programs_file_with_a_name_like_ours_is_never_deleted(exported, name):
    file = exported.folder / f"{name}.parquet"
    file.parent.mkdir(exist_ok=True)
    pq.write_table(pa.table({"mine": [1]}), file)

    exported.export.update_events()  # as in a process that has started earlier
    assert Lanes(exported, 0).round() == []
    with pytest.raises(SettingsError, match=f"has a file that no export has written, {name}"):
        exported.run()
    assert file.exists()


@pytest.mark.parametrize("table_format", ["delta"])
def test_a_directory_that_delta_would_misread_is_refused(exported, tmp_path):
    with pytest.raises(SettingsError, match="has an escape such as %20 in its path"):
        exported.anew(tmp_path / "a%20b")


@pytest.mark.nightly
@pytest.mark.parametrize(("table_format", "name"), [("parquet", "a%20b"), ("delta", "Größe #1 (50%)")])
def test_a_directory_may_have_an_unusual_name(exported, tmp_path, name):
    elsewhere = exported.anew(tmp_path / "parent" / name)
    elsewhere.run()
    assert (elsewhere.run(), elsewhere.result.rows["events_once"]) == ([], 6)
    assert [path.name for path in (tmp_path / "parent").iterdir()] == [name]


@pytest.mark.nightly
@BOTH_FORMATS
def test_overlapping_exports_double_no_row(exported, tmp_path):
    both = [exported.anew(tmp_path / "new") for _ in range(2)]
    with ThreadPoolExecutor() as threads:
        [*threads.map(lambda each: each.export.run(), both)]
    assert both[0].ask(COUNTS) == [(6, 3, 2)]


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["delta"])
def test_a_commit_that_another_export_has_overtaken_replaces_its_file(exported, monkeypatch):
    exported.play.call(2.5, "dan", "candidate")
    exported.play.work()
    rivals = [exported.anew()]
    open_log = DeltaFiles._open_log  # noqa: SLF001

    def open_and_be_overtaken(table):
        log = open_log(table)
        if rivals and any(exported.folder.glob(f"{hour_of(2.5)}.*")):
            rivals.pop().export.update_events()
        return log

    monkeypatch.setattr(DeltaFiles, "_open_log", open_and_be_overtaken)
    exported.export.update_events()
    assert not rivals
    assert exported.ask("SELECT count(*) FROM events_once") == [(8,)]


@pytest.mark.nightly
def test_a_backlog_is_published_in_steps_with_the_newest_hours_first(exported, tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "RECORDS_PER_QUERY", 1)
    new = exported.anew(tmp_path / "new")

    def take_long(_step, _share):
        new.clock.ahead += PUBLISH_AFTER

    assert not new.export.update_events(take_long)
    newest = [f"{hour_of(day)}.parquet" for day in (1.1, 2.1)]
    assert sorted(name for name in new.versions() if name.startswith("events_once")) == newest
    assert new.ask("SELECT unit_id FROM requests ORDER BY 1", "requests") == [("bob_88",), ("cy_99",)]
    assert new.export.update_events(take_long)
    assert len([name for name in new.versions() if name.startswith(("events_once", "requests"))]) == 6


@pytest.mark.nightly
def test_a_forget_ends_although_no_step_has_time_and_the_newest_hours_are_always_due(exported, monkeypatch):
    monkeypatch.setattr(backlog, "RECORDS_PER_QUERY", 1)
    play, daily = exported.play, exported.export.daily
    play.call(0.1, "stays", "control")
    play.work(close=False)
    exported.round()
    forget(play, "ada_77")

    rounds = 0
    for step in range(8):
        for hour in range(4):  # one trace has attempts in all of them
            play.expose(2.2 + hour / 24, "eve", "control", traceId="retried", eventId=f"{step} {hour}")
        play.work(close=False)
        rounds += daily.update(lambda: lambda: False)

    assert rounds
    assert daily.erasure == read_erasure(play.storage)
    assert exported.ask("SELECT count(*) FROM requests WHERE unit_id = 'ada_77'") == [(0,)]


@pytest.mark.nightly
@pytest.mark.parametrize("variation", ["control", None], ids=["with a flag", "without a flag"])
def test_only_the_windows_of_its_own_flag_rewrite_the_hours_of_a_correction(exported, variation):
    play = exported.play
    for day, version in ((2.2, 0), (2.3, 1)):
        play.send("outcomes", day, "cy_99", variation, event="done", eventId="order", **{VERSION_MARKER: version})
    play.work()
    exported.round()

    add_other_flag(play)
    call_other_flag(play, 2.5, "eve", "control")
    play.work(close=False)
    assert [name for name in exported.round() if name.startswith("events_once")] == [hour_of(2.5)]

    play.edit(metrics={"solved": SOLVED | {"window": "9d"}, "cost": COST})
    play.call(2.5, "dan", "control")
    play.work(close=False)
    assert [name for name in exported.round() if name.startswith("events_once")] == [*map(hour_of, (2.2, 2.3, 2.5))]


@pytest.mark.nightly
def test_the_traffic_of_another_flag_makes_a_flag_due_only_when_a_window_ends(tmp_path):
    play = Play(tmp_path / "lake", metrics={"solved": SOLVED | {"window": "6h"}, "cost": COST | {"window": "2d"}})
    add_other_flag(play)
    play.call(0, "ada", "control")
    exported = Exported(play, tmp_path / "tables")

    def compare_at(day):
        call_other_flag(play, day, "eve", "control")
        play.work(close=False)
        exported.clock.ahead = -round(play.now * DAY)  # or forecasts would follow the clock
        is_compared = any(name.startswith("units/first") for name in exported.run())
        return is_compared, exported.ask("SELECT metric FROM unit_metrics WHERE unit_id = 'ada' ORDER BY 1")

    assert [*map(compare_at, (0.15, 0.2))] == [(True, []), (False, [])]
    assert compare_at(1.5) == (True, [("solved",)])
    assert {compare_at(1.5 + step / 100)[0] for step in range(1, 12)} == {False}  # the worker merges segments
    assert compare_at(2.5) == (True, [("cost",), ("solved",)])


@pytest.mark.nightly
def test_the_comparison_that_is_due_longest_comes_first(exported):
    play = exported.play
    add_other_flag(play)
    call_other_flag(play, 2.2, "eve", "control")
    compared = []
    lane = ComparisonLane("quick", lambda task: compared.append(task.experiment.key) or task())
    for _ in range(4):
        play.call(play.now + 0.01, "dan", "control")
        call_other_flag(play, play.now, "eve", "control")
        play.work(close=False)
        lane.tried.clear()  # as after a restart
        exported.export.comparisons.update(lane, lambda: lambda _: False)
    assert compared == ["second", "first", "second", "first"]


@pytest.mark.nightly
def test_a_slow_look_at_all_flags_leaves_a_step_its_time_for_comparisons(exported, monkeypatch):
    play = exported.play
    add_other_flag(play)
    call_other_flag(play, 2.2, "eve", "control")
    play.call(2.2, "dan", "control")
    play.work(close=False)
    of_flag = ExperimentReader.of_flag

    def list_slowly(*arguments):
        exported.clock.ahead += PUBLISH_AFTER
        return of_flag(*arguments)

    monkeypatch.setattr(ExperimentReader, "of_flag", list_slowly)
    assert exported.export.update_comparisons(ComparisonLane("quick", lambda task: task()))


@pytest.mark.nightly
def test_a_flag_that_fails_keeps_its_rows_and_holds_up_no_other(exported, monkeypatch):
    play = exported.play
    add_other_flag(play)
    call_other_flag(play, 2.2, "eve", "control")
    play.call(2.2, "dan", "candidate")
    play.work()
    compute = ComparisonTask.__call__
    monkeypatch.setattr(
        ComparisonTask,
        "__call__",
        lambda task, *more: compute(task, *more) if task.experiment.key == "second" else 1 / 0,
    )
    exported.run()

    assert exported.ask("SELECT flag_key, count(*) FROM units GROUP BY ALL ORDER BY 1") == [("other", 1), ("route", 3)]
    assert exported.ask("SELECT count(*) FROM events_once") == [(10,)]
    [problem] = exported.result.problems
    assert problem.startswith("first of route keeps its earlier rows: an internal error")

    forget(play, "ada_77")
    exported.run()
    assert exported.files_with("ada_77") == []
    assert exported.ask("SELECT DISTINCT flag_key FROM results WHERE flag_key = 'route'") == [("route",)]
    assert "the units of first are removed until its next comparison" in exported.result.problems[-1]

    monkeypatch.undo()
    exported.run()
    assert exported.ask("SELECT count(*) FROM units WHERE flag_key = 'route'") == [(3,)]


@pytest.mark.nightly
def test_a_damaged_file_of_the_lake_holds_only_the_events_of_its_flags(exported):
    play = exported.play
    [segment] = play.root.glob("segments/*/*.arrow")
    add_other_flag(play)
    call_other_flag(play, 2.1, "eve", "control")
    play.work(close=False)
    content = segment.read_bytes()
    segment.write_bytes(content[::-1])

    counts = "SELECT flag_key, count(*) FROM events_once GROUP BY ALL ORDER BY 1"
    exported.run()
    assert exported.ask(counts) == [("other", 2), ("route", 6)]
    assert [segment.name in problem for problem in exported.result.problems] == [True]

    segment.write_bytes(content)
    exported.run()
    assert (exported.ask(counts), exported.result.problems) == ([("other", 2), ("route", 6)], [])


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["relay/losses.json", "imports/000000.json"])
def test_a_damaged_file_that_all_comparisons_read_holds_up_no_deletion(exported, name):
    play = exported.play
    forget(play, "ada_77")
    play.storage.replace(name, b"{")
    exported.run()
    assert exported.result.problems[0].startswith(f"route keeps its earlier rows: {name} is damaged")
    assert exported.files_with("ada_77") == []

    play.storage.delete(name)
    exported.run()
    assert (exported.ask("SELECT count(*) FROM units"), exported.result.problems) == ([(2,)], [])


def test_a_lake_that_has_vanished_empties_no_table(exported, tmp_path):
    exported.play.root.rename(tmp_path / "unmounted")
    for update in (exported.export.update_events, lambda: exported.export.update_comparisons(ComparisonLane("any", 0))):
        with pytest.raises(EvidenceError, match=r"lake\.json is missing"):
            update()
    assert exported.ask(COUNTS) == [(6, 3, 2)]


@pytest.mark.nightly
@BOTH_FORMATS
@pytest.mark.parametrize("keep_facts", [False, True])
def test_a_forgotten_id_is_in_no_file_after_the_next_export(exported, keep_facts):
    play = exported.play
    play.call(2.2, "dan", "control", ran={"attributes": {"invited_by": "ada_77"}})
    play.work()
    exported.run()
    assert len(exported.files_with("ada_77")) >= 4

    forget(play, "ada_77", keep_facts=keep_facts)
    assert hour_of(1.1) not in exported.run()
    assert exported.files_with("ada_77") == []
    assert exported.files_with("bob_88")


@pytest.mark.nightly
@BOTH_FORMATS
def test_a_deletion_in_the_middle_of_an_export_is_followed_too(exported):
    exported.play.call(0.1, "ada_77", "control")
    exported.play.work()
    waiting = ["ada_77"]

    def forget_once(step, _share):
        if "Exporting units" in step and waiting:
            forget(exported.play, waiting.pop())

    assert exported.export.run(forget_once).problems == []
    assert (waiting, exported.files_with("ada_77")) == ([], [])


@pytest.mark.nightly
def test_expired_days_disappear_and_a_table_without_rows_keeps_its_columns(exported):
    exported.play.work()
    expire(exported.play, events=2 * DAY, facts=2 * DAY)
    exported.run()
    assert exported.files_with("ada_77") == []
    assert not any((exported.folder / hour_of(0.1)).parent.iterdir())

    exported.play.now += 9
    expire(exported.play, events=2 * DAY, facts=2 * DAY)
    exported.run()
    assert exported.ask(COUNTS) == [(0, 0, 0)]


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["delta"])
def test_delta_keeps_a_replaced_file_for_running_queries_but_not_for_an_hour(exported):
    def replace_an_hour(minutes_ago):
        exported.play.call(2.1, f"user {minutes_ago}", "control")
        exported.play.work()
        exported.clock.ahead += (
            time.time_ns() // 1_000 - minutes_ago * MINUTE - exported.clock.now()
        )  # Delta's own clock
        before = {*exported.folder.glob(f"{hour_of(2.1)}.*")}
        exported.run()
        return before - {*exported.folder.glob(f"{hour_of(2.1)}.*")}

    assert len(replace_an_hour(minutes_ago=40)) == 0
    assert len(replace_an_hour(minutes_ago=50)) == 1


class Lanes:
    """A quick and a slow lane, whose comparisons run here, and claim to take `cost` of CPU time."""

    def __init__(self, exported, cost, duration=0):
        self.exported = exported
        self._duration = duration
        self.computed = []
        self.lanes = {speed: ComparisonLane(speed, self._computer(speed, cost)) for speed in ("quick", "slow")}

    def _computer(self, speed, cost):
        def compute(task):
            self.computed.append(speed)
            self.exported.clock.ahead += self._duration
            return replace(task, settings=self.exported.settings)()._replace(cpu=cost)

        return compute

    def after_a_call(self):
        """Return the lanes that compare the experiment after a new record."""
        play = self.exported.play
        play.call(play.now, "cy_99", "control")
        play.work(close=False)
        return self.round()

    def round(self):
        self.computed = []
        for lane in self.lanes.values():
            assert self.exported.export.update_comparisons(lane)
        return self.computed


@pytest.mark.nightly
def test_a_quick_comparison_follows_each_new_record(exported):
    lanes = Lanes(exported, MAX_QUICK_COST)
    assert [lanes.after_a_call(), lanes.after_a_call(), lanes.round()] == [["quick"], ["quick"], []]


@pytest.mark.nightly
def test_a_failure_is_a_problem_during_its_retry_and_until_one_succeeds(exported):
    known_problems = []

    def compute(task):
        known_problems.append(len(lane.problems))
        if len(known_problems) < 3:
            raise EvidenceError("no memory")
        return task()

    lane = ComparisonLane("quick", compute)
    exported.play.call(exported.play.now, "cy_99", "control")
    exported.play.work(close=False)
    for _ in range(3):
        assert exported.export.update_comparisons(lane)
    assert (known_problems, lane.problems) == ([0, 1, 1], {})


@pytest.mark.nightly
def test_a_slow_comparison_follows_each_new_record_and_deletion_in_its_own_lane(exported):
    lanes = Lanes(exported, MAX_QUICK_COST + 1)
    assert [lanes.after_a_call(), lanes.after_a_call(), lanes.round()] == [["quick"], ["slow"], []]

    forget(exported.play, "ada_77")
    assert lanes.round() == ["slow"]


@pytest.mark.nightly
def test_on_dask_a_slow_comparison_pauses_by_itself_and_uses_none_of_the_lanes_share(exported):
    duration = MAX_QUICK_COST + 1
    on_dask = Settings(lake=str(exported.play.root), dask_scheduler="tcp://scheduler.invalid:8786")
    exported.export = TableExport(on_dask, str(exported.folder), exported.format, exported.clock)
    lanes = Lanes(exported, SECOND, duration)
    assert [lanes.after_a_call(), lanes.after_a_call()] == [["quick"], []]
    exported.clock.ahead += 10 * duration
    assert lanes.round() == ["slow"]
    assert lanes.lanes["slow"].cpu == SECOND

    forget(exported.play, "ada_77")
    assert lanes.round() == ["slow"]


@pytest.mark.nightly
def test_a_comparison_returns_to_the_quick_lane_once_its_store_is_filled(exported):
    Lanes(exported, 10 * MAX_QUICK_COST).after_a_call()
    lanes = Lanes(exported, MAX_QUICK_COST)
    assert [lanes.after_a_call(), lanes.after_a_call()] == [["slow"], ["quick"]]


@pytest.mark.nightly
def test_a_folder_that_is_emptied_during_a_round_is_claimed_again(exported):
    exported.export.open()
    shutil.rmtree(exported.folder)
    exported.export.update_events()

    exported.run()
    assert exported.anew().run() == []


@pytest.mark.nightly
@pytest.mark.parametrize("is_damaged", [True, False])
def test_a_file_of_the_lake_that_is_damaged_after_an_export_holds_up_no_new_events(exported, is_damaged):
    play = exported.play
    play.work()
    exported.run()
    facts = min(play.root.glob("tables/facts/*/*.parquet"))
    if is_damaged:
        facts.write_bytes(facts.read_bytes()[::-1])
    shutil.rmtree(exported.folder / "facts")
    play.call(2.11, "dan", "candidate")
    play.work(close=False)

    restarted = exported.anew()
    restarted.run()
    assert restarted.ask("SELECT count(*) FROM events_once") == [(8,)]
    assert any(facts.name in problem for problem in restarted.result.problems) == is_damaged


@pytest.mark.nightly
@BOTH_FORMATS
@pytest.mark.parametrize("is_damaged", [True, False])
def test_events_with_damaged_pages_are_written_again_when_requests_need_them(exported, is_damaged):
    [file] = exported.folder.glob(f"{hour_of(1.1)}.*parquet")
    if is_damaged:
        with file.open("r+b") as stream:
            stream.write(b"PAR1" + bytes(300))
    shutil.rmtree(exported.folder / "requests")

    assert (hour_of(1.1) in exported.round()) == is_damaged
    assert exported.ask("SELECT count(*) FROM requests JOIN events_once USING (flag_key, unit_id)") == [(6,)]
