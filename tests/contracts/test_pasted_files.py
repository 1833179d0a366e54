"""Flag files that were pasted from elsewhere work, or get an error that leads to a valid file."""

import pytest

from contracts.errors import ContractError
from contracts.flags import load_contract
from contracts.releases.planned_flags import PlannedFlag

FLAG = "flag:\n  key: f\n  type: string\n  variations: {control: a, candidate: b}\n"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("flag:\nkey: f\na:\nmodelRoute: a\nb:\nmodelRoute: b", "1: flag: is empty, because the lines below"),
        (FLAG + "rollback_when:\nslow: too slow", "5: rollback_when: is empty, because the lines below"),
        (FLAG + "rollback_when: {}", "move it under experiment, as rollbackWhen$"),
        (FLAG + "  rollbackWhen: {}", "move it under experiment$"),
        (FLAG + "  experiment: {key: e}", "move it to the top level$"),
        (FLAG + "  defaultVariation: control", "move it under flag.rollback$"),
        (FLAG + "experiment: {key: e, metric: {}}", "did you mean metrics"),
        (FLAG + "experiment: {key: e, rollbackWhen: {slow: too slow}}", "must be a rule with fields"),
        (FLAG + "defaults: &defaults {window: 1d}", "rename it to x-defaults"),
        (FLAG + "experiment: {<<: 5}", "<< needs a block"),
        (FLAG + "x-a: &a {owner: 5}\nexperiment: {<<: *a, key: e}", "5: experiment.owner: must be text"),
    ],
)
def test_the_error_names_the_cause(text, problem):
    with pytest.raises(ContractError, match=problem):
        load_contract(text, "f.yaml")


def test_merged_fields_are_kept_in_the_steps_of_a_plan():
    text = f"""{FLAG}
x-call: &call
  event: call  # of the client
  kind: mean
  aggregate: mean
  goal: decrease
  window: 1d
experiment:
  key: e
  release: {{canary: 5%, test: 7d}}
  allocation: {{control: 0.5, candidate: 0.5}}
  metrics:
    cost: {{<<: *call, field: cost}}
    latency:
      <<: *call
      field: ms
      window: 1s
"""
    metrics = PlannedFlag(load_contract(text, "f.yaml")).contract().fact_metrics
    assert [(metric.event, metric.window_us) for metric in metrics] == [("call", 86_400 * 10**6), ("call", 10**6)]
