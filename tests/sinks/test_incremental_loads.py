"""The manual's script loads each fact once, while workers add files to old days and merge them."""

import re

import duckdb

from tests.support import ROOT
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.pipeline.lab import HOUR, exposure


def test_each_fact_is_loaded_once_across_compactions(tmp_path, monkeypatch):
    section = (ROOT / "docs" / "other-tools.md").read_text().partition("## Incremental loads")[2]
    script = re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]
    monkeypatch.chdir(tmp_path)
    lab = lab_on_disk(tmp_path / "lake")
    writer = lab.writer()

    replaced = 0
    for step in range(12):
        lab.now += 8 * HOUR
        lab.publish("exposures", *(exposure(f"u{step}-{number}", 8 * step) for number in range(3)))
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)
        if step % 2:
            replaced += lab.compact(writer)
        exec(script, {})  # noqa: S102 - our own manual

    with duckdb.connect("warehouse.duckdb") as warehouse:
        loaded = [unit for (unit,) in warehouse.sql("SELECT unit_id FROM facts").fetchall()]
    assert replaced
    assert len(loaded) == 24
    assert sorted(loaded) == sorted(fact["unit_id"] for fact in lab.rows("facts"))
