"""The generated streams follow the contract, and one wide stream reaches every rule of the join.

The cost of a close hardly depends on its size. So one stream of many units finds more than many streams of two units.
"""

from dataclasses import replace
from itertools import compress

import pytest

from contracts.events import MODELS
from contracts.fates import MARKS, UNJOINED_REASONS
from contracts.wire.columns import EVENT, KINDS
from contracts.wire.markers import VERSION_MARKER
from operations.audit.rows import fact_key, position
from pipeline.join.preview import preview_join
from tests.support.join.events import EPOCH, coded_table
from tests.support.join.flags import STEADY
from tests.support.join.running import disagreements, oracle_rows, with_last_close
from tests.support.join.streams import Arrive, Close, Seeded, any_steps, draw_events

FIX = "let tests/support/join/streams.py draw values for these"

COLUMN_OF_FIELD = {"timestamp": "event_time", "value": "values", "experiment_key": "flag_key"}
NOT_STORED = {"reason"}
"""Fields of the contract that the join never sees."""
NOT_FROM_RECORDS = {"origin_generation", "origin_partition"}
"""Columns that only a change of topics sets."""


@pytest.fixture(scope="module")
def steps():
    """Give a stream of 80 units. Each unit is drawn alone, so that its events meet at the edges of its windows."""
    choices = Seeded(0)
    events = [
        replace(event, unit_id=f"u{unit}", key=b"u%d" % unit)
        for unit in range(80)
        for event in draw_events(choices, 24, units=1, contracts=STEADY if unit % 4 == 0 else ())
    ]
    return with_last_close(any_steps(choices, events))


@pytest.fixture(scope="module")
def events(steps):
    return [step.event for step in steps if isinstance(step, Arrive)]


def constant_columns(events, columns) -> set[str]:
    return {name for name in columns if len({repr(getattr(event, name, None)) for event in events}) < 2}


@pytest.mark.parametrize("kind", KINDS)
def test_streams_vary_every_field_of_the_contract(events, kind) -> None:
    columns = {COLUMN_OF_FIELD.get(name, name) for name in MODELS[kind].model_fields} - NOT_STORED
    assert not constant_columns([event for event in events if event.kind == kind], columns), FIX


def test_streams_vary_every_column_of_events(events) -> None:
    assert constant_columns(events, EVENT.names) == NOT_FROM_RECORDS, FIX


def test_streams_have_corrections(events) -> None:
    assert len({event.values.get(VERSION_MARKER) for event in events if event.event_id}) > 2


def test_a_wide_stream_has_every_mark_fate_and_metric(steps) -> None:
    rows = oracle_rows(steps)
    assert {mark for fact in rows.facts for mark in fact["flags"]} == {*MARKS}
    assert {row["reason"] for row in rows.unjoined} == {*UNJOINED_REASONS}
    metrics = {metric.name for contract in STEADY for metric in contract.fact_metrics}
    assert {name for fact in rows.facts for name in fact["metrics"]} == metrics


def test_the_close_of_a_wide_stream_equals_the_oracle(steps) -> None:
    assert not disagreements(steps)


def test_a_preview_agrees_with_one_close_of_all_events(events) -> None:
    rows = oracle_rows([*map(Arrive, events), Close(EPOCH, everything=True)])
    preview = preview_join(coded_table(events), STEADY)

    def marked(mask):
        return {(event.topic, event.offset) for event in compress(events, mask)}

    duplicates = marked(preview.is_duplicate)
    assert duplicates == {position(row) for row in rows.unjoined if row["reason"] == "duplicate"}
    assert marked(preview.is_mismatched) - duplicates == {position(row) for row in rows.events if row["mismatched"]}

    crossovers = {fact_key(fact) for fact in rows.facts if "crossover" in fact["flags"]}
    crossing = [row for row in rows.events if fact_key(row | {"variation": row["fact_variation"]}) in crossovers]
    assert marked(preview.crosses) - duplicates == {*map(position, crossing)}
