"""The flags of the generated streams have all that flag files can say."""

from contracts.aggregates import AGGREGATES
from tests.support.join.flags import CONTRACTS


def test_the_flags_have_every_aggregate() -> None:
    used = {metric.aggregate for contract in CONTRACTS.values() for metric in contract.fact_metrics}
    assert used == {*AGGREGATES}, "give each aggregate to a metric in tests/support/join/flags.py"
