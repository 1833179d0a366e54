"""`evidence export tables`: its output, its refusals, its process, and what other commands say of it."""

import json
import signal
import threading
import time
import urllib.request
from contextlib import contextmanager

import pyarrow as pa
import pytest
from deltalake import DeltaTable

from contracts.durations import DAY, HOUR, MINUTE, SECOND
from contracts.errors import ReadoutAborted
from export import process as export_process
from export.erasure import ERASURE_DEADLINE
from export.metrics import EXPORT_METRICS, monitor_of
from export.process import ExportProcess
from operations.forget.external_data import copies_outside
from runtime.settings import Settings
from sinks.exports import MAX_DELAY, TablesExport, read_exports, record_export
from sinks.maintenance.delta_log import STORAGE_OPTIONS
from sinks.storage import open_storage
from tests.support.commands import run_here, running
from tests.support.exported_tables import Exported, forget, old_marker
from tests.support.ports import free_port
from tests.support.readout.releases import Play, at
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def play(tmp_path):
    play = Play(tmp_path / "lake")
    play.call(0.1, "ada_77", "control")
    play.call(1.1, "bob_88", "candidate")
    play.call(2.1, "cy_99", "control")
    play.work()
    return play


def export(play, *options):
    return run_here({"EVIDENCE_LAKE": str(play.root)}, "export", "tables", *map(str, options))


def advice(play):
    copies = copies_outside(Settings(lake=str(play.root), sources=play.root / "none"), (), {})
    return [copy.what_to_do for copy in copies if copy.place.startswith(("the tables in", "the results in"))]


def test_it_prints_the_rows_of_each_table(play, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert export(play, "--to", "out/").stdout.splitlines()[:2] == ["6 rows  out/events_once", "3 rows  out/units"]
    assert json.loads(export(play, "--to", "out", "--json").stdout) == {
        "directory": "out",
        "format": "parquet",
        "rows": {"events_once": 6, "units": 3, "unit_metrics": 4, "results": 2}
        | {"requests": 3, "model_calls": 3, "facts": 2, "record_problems": 0, "segments": 0}
        | {"results_over_time": 0},
        "complete_through": None,
        "problems": [],
    }


@pytest.mark.parametrize(
    ("name", "content", "error"),
    [
        ("notes.txt", "", "has other files, such as notes.txt; name an empty folder"),
        ("units/results.parquet", "", "has other files, such as units; name an empty folder"),
        ("_evidence.json", '{"lake_id": "other", "format": "parquet"}', "has the tables of another lake"),
        (
            "_evidence.json",
            '{"lake_id": "lake", "format": "delta"}',
            "has tables in the format delta; add --format delta",
        ),
    ],
)
def test_a_folder_of_others_is_refused_and_stays_as_it_is(play, tmp_path, name, content, error):
    file = tmp_path / "out" / name
    file.parent.mkdir(parents=True)
    file.write_text(content)
    done = export(play, "--to", tmp_path / "out")

    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert error in done.stderr
    assert [path for path in (tmp_path / "out").rglob("*") if path.is_file()] == [file]
    assert read_exports(play.storage) == []


def test_files_beside_the_tables_are_left_alone_but_a_file_among_their_rows_is_refused(play, tmp_path):
    out = tmp_path / "out"
    (out / "lost+found").mkdir(parents=True)
    (out / ".DS_Store").touch()
    assert export(play, "--to", out).returncode == 0
    for name in ("notebook.ipynb", "units/_SUCCESS"):
        (out / name).touch()
    assert export(play, "--to", out).returncode == 0

    (out / "units/mine.parquet").touch()
    assert "has a file that no export has written, units/mine.parquet" in export(play, "--to", out).stderr
    assert all((out / name).exists() for name in ("notebook.ipynb", "units/_SUCCESS", "units/mine.parquet"))


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["parquet", "delta"])
@pytest.mark.parametrize(
    "path",
    [
        "requests/mine.parquet",
        "model_calls/mine.csv",
        "facts/year=2026/mine.parquet",
        "record_problems/dt=2026-06-07/00.parquet",
        "facts",
    ],
)
def test_a_user_s_folder_with_the_name_of_a_new_table_stops_only_that_table(play, tmp_path, path, table_format, caplog):
    out, name = tmp_path / "out", path.partition("/")[0]
    (out / path).parent.mkdir(parents=True)
    (out / path).write_text("mine")
    (out / "_evidence.json").write_bytes(old_marker(table_format))
    before = [*out.glob(f"{name}/**/*")]
    options = "--to", out, "--format", table_format, "--json"
    assert export(play, *options).returncode == 0
    forget(play, "ada_77")

    done = export(play, *options)
    rows = json.loads(done.stdout)["rows"]
    assert (done.returncode, len(rows), rows["events_once"], name in rows) == (0, 9, 4, False)
    assert f"skipped the table {name}" in caplog.text
    assert ([*out.glob(f"{name}/**/*")], (out / path).read_text()) == (before, "mine")

    (out / name).rename(out / "mine")
    for _ in range(2):
        assert json.loads(export(play, *options).stdout)["rows"].keys() == {name, *rows}


def test_a_running_export_claims_its_tables_in_a_marker_that_an_older_version_has_written(play, tmp_path):
    service = Exported(play, tmp_path / "out")
    service.run()
    (service.folder / "_evidence.json").write_bytes(old_marker())
    service.export.update_events()

    assert json.loads(export(play, "--to", service.folder, "--json").stdout)["rows"]["requests"] == 3


def test_a_running_export_takes_over_a_skipped_table_that_another_export_has_claimed(play, tmp_path):
    service = Exported(play, tmp_path / "out")
    (service.folder / "requests").mkdir(parents=True)
    (service.folder / "requests/mine.csv").touch()
    (service.folder / "_evidence.json").write_bytes(old_marker())
    service.run()
    (service.folder / "requests/mine.csv").unlink()
    export(play, "--to", service.folder)

    forget(play, "ada_77")
    service.run()
    assert service.ask("SELECT unit_id FROM requests ORDER BY ALL") == [("bob_88",), ("cy_99",)]


def test_a_file_among_the_rows_of_a_new_table_is_refused(play, tmp_path):
    """If the export skipped that table, its own files would keep forgotten IDs."""
    export(play, "--to", tmp_path / "out")
    (tmp_path / "out/requests/mine.parquet").touch()
    done = export(play, "--to", tmp_path / "out")
    assert done.returncode == 2
    assert "has a file that no export has written, requests/mine.parquet" in done.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["parquet", "delta"])
def test_a_bucket_gets_the_tables_once(play, bucket_lake, table_format):
    options = ["--to", bucket_lake, "--format", table_format, "--json"]
    assert json.loads(export(play, *options).stdout)["rows"]["events_once"] == 6
    written = open_storage(bucket_lake).versions("events_once")
    assert json.loads(export(play, *options).stdout)["rows"]["events_once"] == 6
    assert open_storage(bucket_lake).versions("events_once") == written

    first = "READ-THIS-TABLE-AS-DELTA" if table_format == "delta" else "dt="
    assert f"has other files, such as {first}" in export(play, "--to", f"{bucket_lake}/events_once").stderr
    if table_format == "delta":
        assert len(pa.table(DeltaTable(f"{bucket_lake}/units", storage_options=STORAGE_OPTIONS).scan())) == 3


def test_forget_names_the_folders_that_export_results_wrote(play, tmp_path):
    play.storage.replace("exports/oldest.txt", bytes(tmp_path))
    for name, place in {"same": tmp_path, "other": "s3://results"}.items():
        record = {"type": "results", "place": str(place), "calls": {"route": "none"}}
        play.storage.replace(f"exports/{name}.json", json.dumps(record).encode())
    assert advice(play) == ["delete the flags' folders, which no command updates"] * 2


@pytest.mark.parametrize(("to", "said"), [("lake/../lake/tables", "inside the lake"), ("file", "is a file")])
def test_a_destination_in_the_lake_or_a_file_is_refused(play, tmp_path, to, said):
    (tmp_path / "file").touch()
    assert said in export(play, "--to", tmp_path / to).stderr


@pytest.mark.nightly
def test_forget_says_whether_an_export_will_follow(play, tmp_path):
    export(play, "--to", tmp_path / "out", "--format", "delta")
    assert advice(play) == [f"no export is running; run: evidence export tables --to {tmp_path}/out --format delta"]

    [once] = read_exports(play.storage)
    for seen_at, answer in ((once.seen_at, "nothing: its export is running"), (once.seen_at - HOUR, "no export is")):
        record_export(play.storage, TablesExport(once.place, "delta", seen_at, every=DAY))
        assert advice(play)[0].startswith(answer)


def test_the_process_follows_the_lake_serves_its_metrics_and_stops(play, tmp_path):
    exported = Exported(play, tmp_path / "out")
    port = free_port()
    variables = {"EVIDENCE_LAKE": str(play.root), "EVIDENCE_WEB_PORT": str(port)}

    def get(path):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=30) as response:
            return response.read().decode()

    with running(
        variables, "export", "tables", "--to", str(exported.folder), "--every", "1s", log=tmp_path / "log"
    ) as child:
        until(lambda: exported.folder.is_dir() and len(exported.files_with("cy_99")) == 4, 120)
        play.call(2.2, "dan_11", "candidate")
        play.work()
        until(lambda: len(exported.files_with("dan_11")) == 4, 120)
        assert json.loads(get("livez"))["live"]
        assert "evidence_export_problems 0.0" in get("metrics")
        assert advice(play)[0].startswith("nothing")

        child.send_signal(signal.SIGTERM)
        assert child.wait(60) == 0
    assert advice(play)[0].startswith("no export is running")
    assert "Traceback" not in (tmp_path / "log").read_text()


@contextmanager
def process_of(exported, monkeypatch, compute=lambda _children, task: task()):
    """Run an export with a round per day in threads. It polls at once, and its clock stands still."""
    monkeypatch.setattr(export_process, "POLL_INTERVAL", SECOND // 20)
    monkeypatch.setattr(export_process, "_compute_in_child", compute)
    process = ExportProcess(exported.settings, exported.export, DAY)
    stop = threading.Event()
    thread = threading.Thread(target=process.run, args=(stop,))
    thread.start()
    try:
        until(lambda: any(exported.folder.glob("results/*.parquet")))
        yield process
    finally:
        stop.set()
        thread.join()
        assert process.await_lanes(60)


@pytest.mark.nightly
def test_a_deletion_does_not_wait_for_the_next_round(play, tmp_path, monkeypatch):
    exported = Exported(play, tmp_path / "out")
    with process_of(exported, monkeypatch):
        until(lambda: len(exported.files_with("ada_77")) == 6)
        forget(play, "ada_77")
        until(lambda: not exported.files_with("ada_77"))
    assert exported.ask("SELECT count(*) FROM units") == [(2,)]


@pytest.mark.nightly
def test_a_running_export_rests_after_a_comparison_beyond_its_savings(play, tmp_path, monkeypatch):
    exported = Exported(play, tmp_path / "out")
    monkeypatch.setattr("export.comparisons.tables.MAX_QUICK_COST", DAY)  # so that one lane has both comparisons
    began_at = []

    def compute(_children, task):
        began_at.append(exported.clock.ahead)
        return task()._replace(cpu=15 * MINUTE)

    def has_compared_again():
        exported.clock.ahead += MINUTE if lane.is_resting() else 0
        lane.wake.set()
        time.sleep(0.1)  # a lane that did not rest would begin meanwhile
        return len(began_at) > 1

    with process_of(exported, monkeypatch, compute) as process:
        lane = process.lanes["quick"]
        until(lane.is_resting)
        play.call(play.now, "dee_11", "control")
        play.work()
        until(has_compared_again)
    assert began_at[1] / MINUTE == pytest.approx(41, abs=1.5)


class PacedLane:
    """A lane of an export that the test steps itself. Its comparisons claim a CPU time."""

    def __init__(self, play, folder, monkeypatch, speed):
        self.exported = Exported(play, folder)
        self.exported.export.open()
        self._cpu = 0
        monkeypatch.setattr(export_process, "_compute_in_child", lambda _children, task: task()._replace(cpu=self._cpu))
        self.process = ExportProcess(self.exported.settings, self.exported.export, DAY)
        if speed == "slow":
            self.compare(31 * SECOND, self.process.lanes["quick"])
        self._lane = self.process.lanes[speed]

    def compare(self, cpu, lane):
        self._cpu = cpu
        play = self.exported.play
        play.call(play.now, "cy_99", "control")
        play.work(close=False)
        assert lane.advance()

    def step(self, cpu):
        self.compare(cpu, self._lane)

    def rest(self):
        """Wait until the lane is ready, and return the whole minutes."""
        minutes = 0
        while self._lane.is_resting():
            self.exported.clock.ahead += MINUTE
            minutes += 1
        return minutes


@pytest.mark.nightly
def test_filling_the_store_causes_no_rest_but_repeats_stay_within_their_share(play, tmp_path, monkeypatch):
    lane = PacedLane(play, tmp_path / "out", monkeypatch, "slow")
    rests = []
    for cpu_s in (280, 50, 50, 50):
        lane.step(cpu_s * SECOND)
        rests.append(lane.rest())
    assert rests == [0, 0, pytest.approx(4, abs=1), pytest.approx(9, abs=1)]
    assert sum(export_process.CPU_SHARES.values()) <= 1 / 4


@pytest.mark.nightly
@pytest.mark.parametrize(("speed", "minutes"), [("quick", 40), ("slow", 90)])
def test_an_idle_lane_saves_at_most_an_hour_of_its_share(play, tmp_path, monkeypatch, speed, minutes):
    lane = PacedLane(play, tmp_path / "out", monkeypatch, speed)
    lane.exported.clock.ahead += DAY
    lane.step(15 * MINUTE)
    assert lane.rest() == pytest.approx(minutes, abs=2)


@pytest.mark.nightly
def test_rests_that_deletions_have_ended_do_not_add_up(play, tmp_path, monkeypatch):
    lane = PacedLane(play, tmp_path / "out", monkeypatch, "slow")
    for _ in range(3):
        lane.step(10 * MINUTE)
    assert lane.rest() == pytest.approx(100, abs=2)


@pytest.mark.nightly
def test_a_failing_comparison_is_reported_and_keeps_no_forgotten_unit_beyond_the_deadline(play, tmp_path, monkeypatch):
    def fail(_children, _task):
        raise ReadoutAborted("no memory")

    exported = Exported(play, tmp_path / "out")
    exported.run()
    forget(play, "ada_77")
    with process_of(exported, monkeypatch, fail) as process:
        until(lambda: process.problems and len(exported.files_with("ada_77")) == 2)
        until(lambda: "no memory" in read_exports(play.storage)[0].problem)
        exported.clock.ahead += ERASURE_DEADLINE - 1
        until(lambda: read_exports(play.storage)[0].seen_at == exported.clock.now())
        assert exported.ask("SELECT count(*) FROM units") == [(3,)]

        exported.clock.ahead += DAY
        until(lambda: not exported.files_with("ada_77"))
        samples = {(name, *labels): value for name, labels, value in monitor_of(process).samples()}
    assert {name for name, *_ in samples} < EXPORT_METRICS.keys()
    assert samples["evidence_export_delay_seconds", "comparisons"] * SECOND > MAX_DELAY


@pytest.mark.nightly
def test_the_disk_limit_of_readouts_does_not_stop_a_sweep(tmp_path, monkeypatch):
    play = Play(tmp_path / "lake")
    for day in range(8):
        play.call(day + 0.1, "ada_77", "control")
    play.work()
    exported = Exported(play, tmp_path / "out")
    exported.settings = Settings(lake=str(play.root), readout_disk_limit=1)
    with process_of(exported, monkeypatch) as process:
        until(lambda: process.problems or exported.export.daily.reflected, 60)
        assert process.problems == []
    assert exported.ask("SELECT count(*) FROM requests") == [(8,)]


@pytest.mark.nightly
def test_prometheus_gets_todays_spend(tmp_path, monkeypatch):
    play = Play(tmp_path / "lake")
    for day, unit in ((1.2, "yesterday"), (2.2, "ada"), (2.3, "bob")):
        play.expose(day, unit, "control", eventId=unit, modelRoute="gpt-4o")
        fields = {"event": "ai_model_call", "eventId": f"{unit}.call", "unitId": unit, "estimatedCost": 450}
        fields |= {"flagKey": "route", "variation": "control", "timestamp": at(day).isoformat()}
        play.lab.publish("outcomes", json.dumps(fields).encode())
    play.work()
    with process_of(Exported(play, tmp_path / "out"), monkeypatch) as process:
        spend = ("evidence_export_spend_today_dollars", ["gpt-4o"], 900)
        until(lambda: spend in monitor_of(process).samples())
