"""`where` means the same for records, stored events and tables."""

import duckdb
import pyarrow as pa
import pytest

from contracts.flags import Metric
from contracts.metrics.conditions import Condition
from sinks.formats.arrays import meet_conditions
from unit_metrics.lake.conditions import cell_matches_sql, conditions_sql

VALUES = [None, "", "a", "A", "1", "1.1", "1.10", "yes", "t", 0, 1, 1.1, True]

MATCHES = [
    ("a", ["a"]),
    (["a", None], [None, "", "a"]),
    (True, ["1", "yes", "t", 1, True]),
    (1, ["1", "yes", "t", 1, True]),
    ("1", ["1", 1, True]),
    ("1.1", ["1.1", 1.1]),
    ("1.10", ["1.10", 1.1]),
    (1.1, ["1.1", "1.10", 1.1]),
    (None, [None, ""]),
]


@pytest.mark.slow_variations
@pytest.mark.parametrize(("wanted", "matching"), MATCHES)
@pytest.mark.parametrize("is_negated", [False, True])
def test_where_conditions_give_the_same_result_in_python_arrow_and_sql(wanted, matching, is_negated):
    condition = Condition.of("f", {"not": wanted} if is_negated else wanted)
    expected = [(value in matching) != is_negated for value in VALUES]
    assert [*map(condition.matches, VALUES)] == expected

    texts = [{"f": value} if isinstance(value, str) else {} for value in VALUES]
    numbers = [{"f": float(value)} if isinstance(value, int | float) else {} for value in VALUES]
    schema = {"attributes": pa.map_(pa.string(), pa.string()), "values": pa.map_(pa.string(), pa.float64())}
    events = pa.table([texts, numbers], pa.schema(schema))
    assert meet_conditions([condition], events).tolist() == expected

    metric = Metric("m", "done", None, "mean", "count", 1, "increase", where=(condition,))
    assert [
        bool(is_met) for (is_met,) in duckdb.from_arrow(events).select(conditions_sql(metric)).fetchall()
    ] == expected
    assert [in_table(value, condition) for value in VALUES] == expected


def in_table(value, condition):
    return bool(
        duckdb.from_arrow(pa.table({"cell": [value]})).select(cell_matches_sql("cell", condition)).fetchall()[0][0]
    )


@pytest.mark.parametrize("spell", [int, str])
def test_long_ids_are_compared_exactly(spell):
    condition = Condition.of("f", spell(2**60))
    for value in (2**60, str(2**60), 2**60 + 1, str(2**60 + 1)):
        assert condition.matches(value) == in_table(value, condition) == (int(value) == 2**60)
