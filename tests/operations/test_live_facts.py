"""Open fact windows can be queried at once, and show the facts that they will get."""

import random

import pytest

import evidence_pipeline
from contracts.flags import load_contract
from pipeline.join.close import close
from pipeline.join.open_events import count_rows
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import FLAG, Lab, exposure, outcome
from tests.support.readout.lakes import joined


def test_a_long_window_has_a_row_at_once_and_says_when_it_is_final(tmp_path):
    lab = Lab(contracts=(load_contract(FLAG.replace("window: 24h", "window: 28d"), "route.yaml"),))
    lab.publish("exposures", exposure("u", 0))
    lab.publish("outcomes", outcome("u", 0))
    lake = evidence_pipeline.open_lake(joined(tmp_path, lab))

    [row] = lake.sql("SELECT metrics['resolved'], is_final, final_at::VARCHAR FROM live_facts").to_pylist()
    assert [*row.values()] == [1, False, "2026-07-05 01:01:00+00"]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("condition", "units", "joined_events"),
    [
        ("unit_id = 'u1'", 1, 1),
        ("unit_id = 'u1' AND NOT is_final AND variation = 'control'", 1, 1),
        ("unit_id = 'nobody'", 0, 0),
        ("unit_id = 'u1' OR variation = 'control'", 3, 3),
    ],
)
def test_a_query_of_one_unit_joins_only_its_events(tmp_path, monkeypatch, condition, units, joined_events):
    lab = Lab()
    lab.publish("exposures", *(exposure(f"u{number}", 0) for number in range(3)))
    lake = evidence_pipeline.open_lake(joined(tmp_path, lab))
    counts = []

    def count_and_close(inputs, *arguments):
        counts.append(count_rows(inputs.sources))
        return close(inputs, *arguments)

    monkeypatch.setattr("operations.live_facts.close", count_and_close)
    assert len(lake.sql(f"FROM live_facts WHERE {condition}")) == units
    assert sum(counts) == joined_events


@pytest.mark.nightly
@pytest.mark.slow_variations
@pytest.mark.parametrize("seed", range(3))
def test_the_rows_are_the_facts_after_all_windows_have_closed(tmp_path, seed):
    """Events are duplicated, late, and of both variations."""
    rng = random.Random(seed)  # noqa: S311
    lab, storage = Lab(), LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    writer = lab.writer(storage)
    for day in range(4):
        for topic, event in [("exposures", exposure), ("outcomes", outcome)] * 30:
            hour = rng.randrange(24 * day + 24)
            lab.publish(topic, event(f"u{rng.randrange(8)}", hour, rng.choice(["control", "candidate"])))
        lab.read_all(writer)
        lab.checkpoint(writer, close=day < 3)

    lake = evidence_pipeline.open_lake(tmp_path)
    live = lake.sql("FROM live_facts ORDER BY ALL")
    assert {*live["is_final"].to_pylist()} == {True, False}

    of_one_unit = lake.sql("FROM live_facts WHERE unit_id = 'u1' AND exposures > 0 ORDER BY ALL")
    assert of_one_unit.to_pylist() == [row for row in live.to_pylist() if row["unit_id"] == "u1"]

    lab.checkpoint(writer, close=True, everything=True)
    final = lake.sql("FROM facts ORDER BY ALL").drop("checkpoint")
    assert live.select(final.column_names).to_pylist() == final.to_pylist()
