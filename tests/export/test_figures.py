"""The first query that comes to mind gives the readout's figures, in each format and with each tool."""

import pandas as pd
import polars as pl
import pytest
from deltalake import DeltaTable

from export.specs import TABLES
from tests.support.exported_tables import Exported
from tests.support.readout.ramp import nearly, played
from tests.support.readout.releases import COST, SOLVED, Play, at

pytestmark = pytest.mark.slow

FIGURES = "SELECT candidate, metric, variation, sum(numerator) / sum(denominator) FROM unit_metrics GROUP BY ALL"


def assert_figures_of_readout(exported, result):
    expected = {}
    for row in result.metrics:
        for variation, value in ((result.control, row.control_value), (row.variation, row.value)):
            expected[row.variation, row.name, variation] = None if row.kind == "quantile" else value
    assert {(*key,): value for *key, value in exported.ask(FIGURES)} == nearly(expected)
    assert dict(exported.ask("SELECT variation, count(*) FROM units GROUP BY ALL")) == result.units
    assert exported.ask("SELECT count(DISTINCT unit_id) = count(*) FROM units") == [(True,)]

    rows = [(row.variation, row.name, row.value, row.low, row.verdict, result.state) for row in result.metrics]
    assert exported.ask("SELECT variation, name, value, low, verdict, state FROM results") == rows


@pytest.mark.nightly
def test_all_kinds_of_metrics_under_a_changed_split(tmp_path):
    play = played(tmp_path / "lake", seed=1)
    result = play.read()
    exported = Exported(play, tmp_path / "tables")
    exported.run()

    assert len({row.kind for row in result.metrics}) == 4
    assert_figures_of_readout(exported, result)
    assert exported.ask("SELECT bool_and(value > 0) FROM unit_metrics WHERE metric = 'latency'") == [(True,)]


@pytest.mark.nightly
def test_two_candidates_share_the_units_of_control(tmp_path):
    shares = {"control": 0.4, "candidate": 0.3, "third": 0.3}
    play = Play(tmp_path / "lake", allocation=shares)
    play.traffic(0, 2, 300, shares)
    result = play.read()
    exported = Exported(play, tmp_path / "tables", "delta")
    exported.run()
    assert_figures_of_readout(exported, result)


@pytest.mark.nightly
def test_units_after_the_planned_end_have_no_weight_in_a_final_analysis(tmp_path):
    metrics = {"solved": SOLVED, "cost": COST | {"margin": "1%"}}
    play = Play(tmp_path / "lake", metrics=metrics, decisionDate=at(3).date().isoformat())
    play.traffic(0, 3, 400)
    play.traffic(4, 5, 100, base=0.1)
    result = play.read()
    exported = Exported(play, tmp_path / "tables")
    exported.run()

    assert any(row.is_final for row in result.metrics)
    assert_figures_of_readout(exported, result)


@pytest.mark.nightly
def test_a_flag_file_without_metrics_has_its_units(tmp_path):
    play = Play(tmp_path / "lake", metrics=None, primaryMetric=None, guardrailMetrics=None)
    play.traffic(0, 1, 20)
    units = play.read().units
    exported = Exported(play, tmp_path / "tables")
    exported.run()
    assert dict(exported.ask("SELECT variation, count(*) FROM units GROUP BY ALL")) == units
    of_join = {"requests": 20, "model_calls": 20, "facts": 0, "record_problems": 0}
    assert (
        exported.result.rows
        == {"events_once": 40, "units": 20, "unit_metrics": 0, "results": 0, "segments": 0, "results_over_time": 0}
        | of_join
    )


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["parquet", "delta"])
@pytest.mark.parametrize("units", [0, 60])
def test_pandas_polars_and_duckdb_find_the_same_rows_and_columns(tmp_path, table_format, units):
    play = Play(tmp_path / "lake")
    play.traffic(0, 2, units, ran={"attributes": {"plan": "free"}})
    if units:
        play.send("outcomes", 1, "u1", "misspelt", event="done")
    play.work()
    exported = Exported(play, tmp_path / "my tables", table_format)
    exported.run()

    for spec in TABLES:
        folder = str(exported.folder / spec.name)
        if table_format == "delta":
            frames = [DeltaTable(folder).to_pandas(engine="datafusion"), pl.read_delta(folder)]
        else:
            frames = [pd.read_parquet(folder), pl.read_parquet(folder)]
        columns = [*spec.schema.names, *["dt"] * spec.is_daily]
        rows = exported.result.rows[spec.name]
        assert [([*frame.columns], len(frame)) for frame in frames] == [(columns, rows)] * 2
        assert [name for name, *_ in exported.ask(f"DESCRIBE {spec.name}")] == columns
        assert len(exported.ask(f"FROM {spec.name} SELECT 1")) == rows
        assert bool(rows) == bool(units)


def test_the_columns_of_events_are_those_of_the_view(tmp_path):
    play = Play(tmp_path / "lake")
    play.work()
    exported = Exported(play, tmp_path / "tables")
    exported.run()
    of_view = [column[:2] for column in play.ask("DESCRIBE events_once") if column[0] not in {"fate", "reason"}]
    assert [column[:2] for column in exported.ask("DESCRIBE events_once")] == [*of_view, ("dt", "DATE")]
