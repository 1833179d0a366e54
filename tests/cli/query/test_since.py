"""`evidence query --since` reads only recent days, and says so."""

import json

import pytest
import typer
from typer.testing import CliRunner

from cli.query.cli import query
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.pipeline.lab import exposure, outcome


@pytest.fixture
def lake(tmp_path, monkeypatch):
    """Give a lake with a unit on 7, 10, 11 and twice on 13 June. The last two are open."""
    lab = lab_on_disk(tmp_path)
    for hour in (1, 73, 97, 145, 147):
        lab.publish("exposures", exposure(f"u{hour}", hour))
        lab.publish("outcomes", *[outcome(f"u{hour}", hour)] * 2)
    lab.checkpoint(lab.reader(), close=True)
    monkeypatch.setenv("EVIDENCE_LAKE", str(tmp_path))
    return tmp_path


def count(views, since):
    app = typer.Typer()
    app.command()(query)
    sql = "SELECT " + ", ".join(f"(SELECT count(*) FROM {view}) AS {view}" for view in views)  # noqa: S608
    result = CliRunner().invoke(app, [sql, "--json", "--since", since], catch_exceptions=False)
    assert f"leaves out events and facts from before {since}" in result.stderr
    return [*json.loads(result.stdout).values()]


def test_files_of_old_days_are_not_opened(lake):
    old_files = [*lake.glob("tables/*/dt=2026-06-07/*")]
    assert old_files
    for file in old_files:
        file.write_bytes(b"unreadable")
    assert count(["facts", "live_facts", "events_once"], "2026-06-11T01:00:00Z") == [1, 3, 6]


@pytest.mark.slow
def test_open_events_are_cut_too_but_units_stay_complete(lake):
    assert count(["facts", "live_facts", "events_once", "units_route"], "2026-06-13T02:00:00Z") == [0, 1, 2, 5]
