"""The flags of the generated streams cover every aggregate and step rule that a flag file can use."""

from typing import get_args

from contracts.metrics.aggregates import AGGREGATES
from contracts.metrics.request_fields import StepRule
from tests.support.join.flags import CONTRACTS


def test_the_test_flags_cover_every_aggregate() -> None:
    used = {metric.aggregate for contract in CONTRACTS.values() for metric in contract.fact_metrics}
    assert used == {*AGGREGATES}, "give each aggregate to a metric in tests/support/join/flags.py"


def test_the_test_flags_cover_every_way_to_combine_steps() -> None:
    used = {metric.step_rule for contract in CONTRACTS.values() for metric in contract.fact_metrics}
    assert used == {None, *get_args(StepRule)}, "give each step rule to a metric in tests/support/join/flags.py"
