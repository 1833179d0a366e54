"""A second import replaces the first, adds to it, gets its own flag, or is refused. Nothing counts twice."""

import pytest

from contracts.errors import SettingsError, UnreadableTable
from operations.importing import replacing
from operations.importing.job import ImportDialogue, ImportJob, ImportRequest
from sinks.imports import import_findings, read_imports
from sinks.storage import open_storage
from tests.support.importing_user import at, tickets

TOTALS = "SELECT count(*), sum(cost) FROM units_x"


def costing(cost, count=20, **columns):
    return tickets(count, cost=lambda *_: cost, **columns)


@pytest.mark.nightly
@pytest.mark.slow
def test_reimporting_with_other_options_replaces_only_that_file(user):
    user.imports("other.csv", *costing(5))
    user.imports("x.csv", *costing(1, ticket=None, person=lambda n, _: f"p{n}"))
    (user.folder / "lake" / "tables" / "refunds.csv").write_text("mine")

    result = user.imports("x.csv", columns={"unit": "person"})
    assert result.replaced == [str(user.folder / "x.csv")]
    assert user.query("SELECT min(unit_id), count(*), sum(cost) FROM units_x") == [("p0", 20, 20)]
    assert user.query("SELECT count(*), sum(cost) FROM units_other") == [(20, 100)]
    assert (user.folder / "lake" / "tables" / "refunds.csv").read_text() == "mine"
    assert user.imports("x.csv").events == 0  # with the options of last time


@pytest.mark.slow
def test_a_later_export_replaces_the_earlier_one(user):
    user.imports("x.csv", *costing(1))
    user.imports("x.csv", *costing(2, count=30))
    assert user.query(TOTALS) == [(30, 60)]


@pytest.mark.nightly
@pytest.mark.slow
def test_importing_a_corrected_file_clears_its_skipped_rows(user):
    rows = costing(1)
    user.imports("x.csv", *rows[:5], rows[5] | {"ticket": ""}, *rows[6:])
    user.imports("x.csv", *rows)
    assert user.query(TOTALS) == [(20, 20)]
    assert user.query("SELECT count(*) FROM refused") == [(0,)]


@pytest.mark.slow
def test_a_file_that_overlaps_an_earlier_import_adds_only_its_new_rows(user):
    rows = costing(1, count=30)
    user.imports("x.csv", *rows[:20])
    assert user.imports("x.csv", *rows[10:]).known_events == 20
    assert user.query(TOTALS) == [(30, 30)]


@pytest.mark.nightly
@pytest.mark.slow
def test_changed_rows_in_a_renamed_file_require_replace(user):
    user.imports("x.csv", *costing(1))
    with pytest.raises(SettingsError, match="add --replace"):
        user.imports("x_v2.csv", *costing(2))
    assert user.query(TOTALS) == [(20, 20)]
    user.imports("x_v2.csv", replaces=True)
    assert user.query(TOTALS) == [(20, 40)]


def test_two_conflicting_exports_in_one_import_are_refused(user):
    request = ImportRequest([user.save("x.csv", *costing(1)), user.save("y.csv", *costing(2))], local=True)
    with pytest.raises(UnreadableTable, match="the same rows with other values"):
        ImportJob(user.settings, request, ImportDialogue()).run()


@pytest.mark.slow
def test_data_of_another_experiment_gets_its_own_flag(user):
    user.imports("x.csv", *costing(1))
    assert user.imports("y.csv", *costing(2, time=lambda n, _: at(9_000 + n))).flags == ["y"]
    assert user.query(TOTALS) == [(20, 20)]


@pytest.mark.nightly
@pytest.mark.slow
def test_nothing_is_replaced_if_another_import_would_be_lost(user):
    user.imports("other.csv", *costing(5, ticket=lambda n, _: f"o{n}"))
    user.imports("x.csv", *costing(1))
    (user.folder / "other.csv").unlink()
    with pytest.raises(SettingsError, match=r"other\.csv, which has changed or is gone"):
        user.imports("x.csv", *costing(2))
    assert user.query(TOTALS) == [(20, 20)]


@pytest.mark.slow
def test_an_edited_flag_file_answers_open_questions_and_is_kept(user):
    assert user.imports("x.csv", *tickets(20, solved=None, score=lambda _, x: x)).findings.open_questions
    file = user.settings.flags / "x.yaml"
    edited = file.read_text().replace("goal: increase", "goal: decrease")
    file.write_text(edited)
    user.imports("x.csv")
    assert import_findings(read_imports(open_storage(user.settings.lake)), "x").open_questions == []
    assert file.read_text() == edited


@pytest.mark.slow
def test_open_questions_remain_open_in_a_new_lake(user):
    user.imports("x.csv", *tickets(20, solved=None, score=lambda _, x: x))
    user.settings = user.settings.model_copy(update={"lake": str(user.folder / "second")})
    assert user.imports("x.csv").findings.open_questions


@pytest.mark.nightly
@pytest.mark.slow
def test_an_interrupted_replacement_is_finished_by_the_next_import(user, monkeypatch):
    def fail(*_, **__):
        raise KeyboardInterrupt

    user.imports("x.csv", *costing(1))
    with monkeypatch.context() as patch:
        patch.setattr(replacing.shutil, "copytree", fail)
        with pytest.raises(KeyboardInterrupt):
            user.imports("x.csv", *costing(2))
    assert user.imports("x.csv").events == 0
    assert user.query(TOTALS) == [(20, 40)]
