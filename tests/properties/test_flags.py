"""The flags of the generated streams cover every aggregate that a flag file can use."""

from contracts.metrics.aggregates import AGGREGATES
from tests.support.join.flags import CONTRACTS


def test_the_test_flags_cover_every_aggregate() -> None:
    used = {metric.aggregate for contract in CONTRACTS.values() for metric in contract.fact_metrics}
    assert used == {*AGGREGATES}, "give each aggregate to a metric in tests/support/join/flags.py"
