"""Evenly spaced requests and their flag file, for tests of the rules on requests."""

import numpy as np

from benchmarks.error_rates.canaries.traffic import Requests

FLAG = """\
flag:
  key: answer
  type: string
  variations: {control: a, candidate: b}
  rollback: {defaultVariation: control}
experiment:
  key: test
  states: [{state: STATE, from: 2020-01-01T00:00:00Z}]
  rollbackWhen:
    gross_harm: {unusable: true, OPTIONS}
"""


def steady(apart=1.0, since=-900, until=300, control_apart=0.25):
    """Return requests of one second and one cent, each by another user. `luck` goes round in twentieths."""
    starts = [np.arange(since, until, gap) for gap in (apart, control_apart)]
    count = sum(map(len, starts))
    return Requests(
        start=np.concatenate(starts),
        user=np.arange(count),
        is_candidate=np.arange(count) < len(starts[0]),
        seconds=np.ones(count),
        cost=np.full(count, 0.01),
        ending=np.zeros(count, int),
        luck=np.arange(count) * 7 % 20 / 20 + np.arange(count) * 1e-9,
        is_harmed=np.zeros(count, bool),
    )


def harmed(requests, share=1.0, since=0, until=np.inf, **values):
    return requests.changed(requests.is_candidate & requests.during(since, until) & (requests.luck < share), **values)
