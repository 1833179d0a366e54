"""Facts, the views that readouts ask, and rollback rules give a metric the same value for the same events."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa
import pytest

from contracts.aggregates import AGGREGATES, traits
from contracts.flags import Contract
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from sinks.committing.lineage import open_lake
from sinks.query.unit_views import units_query
from sinks.storage import LocalStorage
from sinks.views import connect
from tests.pipeline.lab import FLAG, HOUR, NOON, Lab, contract, exposure, outcome

VALUES: Final[dict[str, list[dict[str, Any]]]] = {
    "yes": [{"v": True}],
    "no": [{"v": False}],
    "down": [{"v": -1}],
    "little": [{"v": 0.3}],
    "much": [{"v": 7}],
    "null": [{"v": None}],
    "missing": [{}],
    "text": [{"v": "1"}],
    "changed": [{"v": 1}, {"v": -1}, {"v": 0.25}],
    "late yes": [{"v": 0}, {"v": None}, {"v": 3}],
    "twice": [{"v": 2}, {"v": 2}],
    "silent": [],
}
"""The outcomes of each unit, ten minutes apart."""

METRICS: Final = {
    f"{aggregate}_{kind}": (aggregate, kind)
    for aggregate in AGGREGATES
    for kind in ("proportion", "mean")
    if (traits(aggregate).is_answer if kind == "proportion" else aggregate not in {"any", "all", "happened"})
}


RULES: Final = [f"{name}_{side}" for name in METRICS for side in ("above", "below")]
RULES.remove("happened_proportion_below")  # units without an event cannot be counted there
"""Rules that compare each metric with 0.4."""


def flag() -> str:
    """Return the lab's flag with these metrics and rules."""
    lines = [
        f"    {name}: {{event: done, {'field: v, ' * (aggregate != 'happened')}kind: {kind}, aggregate: {aggregate}, "
        "window: 24h, goal: increase}\n"
        for name, (aggregate, kind) in METRICS.items()
    ]
    rules = [
        f"    {rule}: {{metric: {rule.rpartition('_')[0]}, {rule.rpartition('_')[2]}: 0.4, window: 3h}}\n"
        for rule in RULES
    ]
    return "".join([FLAG, *lines, "  rollbackWhen:\n", *rules])


class Answered(NamedTuple):
    """A lake with a unit for each of `VALUES`."""

    contract: Contract
    events: pa.Table
    """As rules read them."""
    facts: dict[str, dict[str, float]]
    """The metrics of each unit."""
    connection: duckdb.DuckDBPyConnection


def written(home: Path, of: Contract, *, close: bool) -> pa.Table:
    """Write the outcomes of all units to a lake, and return them as rules read them."""
    storage, lab = LocalStorage(home), Lab(contracts=(of,))
    open_lake(storage, lambda: "lake")
    for unit, values in VALUES.items():
        lab.publish("exposures", exposure(unit, 12))
        lab.publish("outcomes", *(outcome(unit, 12 + (place + 1) / 6, **each) for place, each in enumerate(values)))
    writer = lab.writer(storage)
    lab.read_all(writer)
    return pa.Table.from_batches(lab.checkpoint(writer, close=close, everything=close).events).unify_dictionaries()


@pytest.fixture(scope="module")
def answered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Answered]:
    home, of = tmp_path_factory.mktemp("lake"), contract(flag())
    events = written(home, of, close=True)
    with closing(connect(home)) as connection:
        facts = dict(connection.sql("SELECT unit_id, metrics FROM facts").fetchall())
        yield Answered(of, events, facts, connection)


def test_readouts_ask_for_what_facts_have(answered: Answered) -> None:
    rows = answered.connection.sql("SELECT * FROM units_route").to_arrow_table().to_pylist()
    missing = {name: answered.contract.metric(name).missing for name in METRICS}
    expected = {unit: [of.get(name, missing[name]) for name in METRICS] for unit, of in answered.facts.items()}
    assert {row["unit_id"]: [row[name] for name in METRICS] for row in rows} == expected


def test_segment_rules_ask_for_it_while_windows_are_open(answered: Answered, tmp_path: Path) -> None:
    metrics = {name: answered.contract.metric(name) for name, (of, _) in METRICS.items() if not traits(of).grows}
    written(tmp_path, answered.contract, close=False)
    with closing(connect(tmp_path)) as connection:
        rows = connection.sql(units_query("route", [answered.contract], metrics, so_far=True)).to_arrow_table()
    expected = {unit: [of.get(name) for name in metrics] for unit, of in answered.facts.items()}
    assert {row["unit_id"]: [row[name] for name in metrics] for row in rows.to_pylist()} == expected


@pytest.mark.parametrize("rule", RULES)
def test_rules_and_their_queries_count_what_readouts_count(rule: str, answered: Answered) -> None:
    name, _, side = rule.rpartition("_")
    # That a unit has no event yet does not show that it has too few.
    missing = answered.contract.metric(name).missing if side == "above" else None
    values = [value for of in answered.facts.values() if (value := of.get(name, missing)) is not None]
    if name.endswith("_proportion"):
        values = [float(value > 0.4 if side == "above" else value < 0.4) for value in values]
    [detector] = [each for each in detectors_of(answered.contract) if each.name == rule]
    watches = detector.watch(detector.observe(answered.events), TimeRange(NOON + HOUR, NOON + 2 * HOUR))
    [watched] = [each for each in watches if each.variation == "control"]
    numbers = {key: each[-1] for key, each in watched.numbers.items()}
    assert (numbers["units"], numbers.get("mean", numbers.get("share"))) == (len(values), pytest.approx(fmean(values)))
    query = detector.query(watched.signal(-1))
    assert answered.connection.sql(query).fetchall() == [("control", len(values), pytest.approx(fmean(values)))]
