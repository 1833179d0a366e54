"""The fast reader of stored flag files gives what the validating reader gives."""

import pytest

from contracts.flags import load_contract
from sinks.committing.stored_flags import load_validated_contract


@pytest.mark.parametrize("value", ["on", "No", "true", "010", "0x1F", "1e3", "1:30", "2026-01-01", "'5'", "a:b", "5%"])
def test_values_and_merged_fields_mean_the_same(value):
    text = f"""\
x-route: &route {{modelRoute: a, promptVersion: p}}
flag:
  key: route
  type: json
  variations:
    on: *route
    2: {{<<: *route, modelRoute: b, settings: {{effort: {value}}}}}
"""
    assert load_validated_contract(text, "route.yaml").flag == load_contract(text, "route.yaml").flag
