"""A forgotten ID leaves all files, whoever has written them. Otherwise the export names the file."""

import os
import shutil

import pytest
from deltalake import DeltaTable

from export.comparisons.tables import ComparisonLane
from export.destination.delta_table import DeltaFiles
from export.erasure import ERASURE_DEADLINE
from tests.support.exported_tables import Exported, forget
from tests.support.readout.releases import Play

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def exported_as(tmp_path, table_format):
    play = Play(tmp_path / "lake")
    for day, unit in ((0.1, "ada_77"), (0.2, "bob_88"), (2.1, "cy_99")):
        play.call(day, unit, "control")
    play.work()
    exported = Exported(play, tmp_path / "tables", table_format)
    exported.run()
    return exported


@pytest.mark.parametrize("has_round_between", [False, True])
def test_a_file_that_another_writer_has_merged_is_deleted(tmp_path, has_round_between):
    exported = exported_as(tmp_path, "delta")
    assert DeltaTable(exported.folder / "events_once").optimize.compact()["numFilesAdded"] == 1
    if has_round_between:
        exported.anew().run()

    forget(exported.play, "ada_77")
    exported.run()
    assert (exported.files_with("ada_77"), exported.result.problems) == ([], [])
    assert exported.ask("SELECT count(*) FROM events_once") == [(4,)]


def test_the_uploads_of_a_killed_export_are_deleted(tmp_path, monkeypatch):
    exported = exported_as(tmp_path, "delta")
    exported.play.call(0.1, "dan_11", "control")
    exported.play.work()
    with monkeypatch.context() as patch:
        patch.setattr(DeltaFiles, "_commit", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            exported.run()
    draft = exported.folder / f".02.parquet.{16 * 'a'}"
    draft.write_text("dan_11")
    os.utime(draft, (draft.stat().st_mtime - 1,) * 2)
    assert len(exported.files_with("dan_11")) == 2

    forget(exported.play, "dan_11")
    exported.anew().run()
    assert exported.files_with("dan_11") == []


def test_a_file_that_no_log_has_listed_is_named_and_never_deleted(tmp_path):
    exported = exported_as(tmp_path, "delta")
    own = exported.folder / "units" / "copy.parquet"
    shutil.copy(next(own.parent.glob("first-*.parquet")), own)
    metadata = exported.folder / "units" / "metadata" / "v1.metadata.json"
    metadata.parent.mkdir()
    metadata.write_text("{}")
    exported.run()
    assert exported.result.problems == []

    forget(exported.play, "ada_77")
    for export in (exported, exported.anew()):
        export.run()
        assert export.result.problems == [f"{own} may have a forgotten ID, and no export has written it; delete it"]
    assert (exported.files_with("ada_77"), metadata.exists()) == (["copy.parquet"], True)

    own.unlink()
    exported.run()
    assert exported.result.problems == []


def test_the_rows_that_stay_beside_a_missing_file_lose_the_forgotten_id(tmp_path):
    exported = exported_as(tmp_path, "parquet")
    play = exported.play
    play.call(2.15, "dan_11", "control", ran={"attributes": {"invited_by": "ada_77"}})
    play.work(close=False)
    exported.run()
    forget(play, "ada_77")
    for file in (*play.root.glob("tables/events/*/*.parquet"), *play.root.glob("segments/*/*.arrow")):
        file.unlink()

    exported.export.update_events()
    units = "SELECT DISTINCT unit_id FROM events_once UNION SELECT unit_id FROM requests ORDER BY 1"
    assert exported.ask(units) == [("bob_88",), ("cy_99",), ("dan_11",)]
    exported.run()
    assert exported.files_with("ada_77") == []
    assert "of events_once and requests and model_calls and record_problems may mention a forgotten ID" in " ".join(
        exported.result.problems
    )


def test_a_restart_does_not_put_off_the_deadline(tmp_path):
    exported = exported_as(tmp_path, "delta")
    forget(exported.play, "ada_77")
    assert exported.export.erasure.enforce() == []

    exported.clock.ahead += ERASURE_DEADLINE - 1
    forget(exported.play, "bob_88")  # nor does a further request
    erasure = exported.anew().export.erasure
    assert (erasure.enforce(), erasure.problems) == ([], [])

    exported.clock.ahead += 1
    restarted = exported.anew()
    erasure = restarted.export.erasure
    [message] = erasure.enforce()
    assert message.startswith("the units of first are removed")
    assert erasure.problems == [
        f"the files in {exported.folder}/*/dt=* may have a forgotten ID until a round is complete"
    ]
    assert exported.ask("SELECT DISTINCT (FROM units SELECT count(*)), explanation FROM results") == [(0, None)]

    restarted.round()
    assert (erasure.enforce(), erasure.problems, erasure.notice()) == ([], [], False)
    assert exported.files_with("ada_77") == exported.files_with("bob_88") == []


def test_an_old_request_removes_no_units_when_results_are_missing(tmp_path):
    exported = exported_as(tmp_path, "parquet")
    forget(exported.play, "ada_77")
    exported.run()
    shutil.rmtree(exported.folder / "results")

    exported.clock.ahead += 2 * ERASURE_DEADLINE
    erasure = exported.anew().export.erasure
    assert (erasure.enforce(), erasure.problems) == ([], [])
    assert exported.ask("SELECT count(*) FROM units", "units") == [(2,)]


@pytest.mark.parametrize(("waited", "alarms"), [(0, 0), (ERASURE_DEADLINE, 1)])
def test_two_requests_in_quick_succession_get_their_whole_deadline(tmp_path, waited, alarms):
    exported = exported_as(tmp_path, "parquet")
    forget(exported.play, "ada_77")
    exported.run()
    exported.clock.ahead += 2 * ERASURE_DEADLINE

    forget(exported.play, "bob_88")
    exported.round()
    exported.export.update_comparisons(ComparisonLane("any", lambda task: task()))
    forget(exported.play, "cy_99")
    erasure = exported.export.erasure
    erasure.notice()
    exported.clock.ahead += waited
    assert (len(erasure.enforce()), len(erasure.problems)) == (alarms, alarms)


@pytest.mark.parametrize(("folder", "alarms"), [("new", 0), ("tables", 1)])
def test_a_long_first_round_is_overdue_only_in_a_folder_from_before_the_request(tmp_path, folder, alarms):
    exported = exported_as(tmp_path, "parquet")
    forget(exported.play, "ada_77")
    export = exported.anew(tmp_path / folder).export
    export.open()
    export.erasure.enforce()

    exported.clock.ahead += ERASURE_DEADLINE
    export.erasure.enforce()
    assert len(export.erasure.problems) == alarms


@pytest.mark.parametrize(("is_restored", "units"), [(True, 3), (False, 2)])
def test_a_lake_from_before_its_first_request_raises_no_alarm(tmp_path, is_restored, units):
    exported = exported_as(tmp_path, "parquet")
    lake = exported.play.root
    shutil.copytree(lake, tmp_path / "backup")
    forget(exported.play, "ada_77")
    exported.run()
    if is_restored:
        shutil.rmtree(lake)
        shutil.copytree(tmp_path / "backup", lake)

    restarted = exported.anew()
    restarted.run()
    assert (restarted.result.problems, restarted.result.rows["units"]) == ([], units)
