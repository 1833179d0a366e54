flag:
  key: route
  type: json
  owner: support_ai
  variations:
    control: {modelRoute: a, promptVersion: p, retrievalProfile: r}
    candidate: {modelRoute: b, promptVersion: p, retrievalProfile: r}
  assignment:
    unit: user
    exclusions: [staff]
experiment:
  key: route_test
  owner: support_ai
  states:
    - {state: internal, from: 2026-06-01T00:00:00Z}
    - {state: ab, from: 2026-06-07T00:00:00Z}
  allocation: {control: 0.5, candidate: 0.5}
  attributes: [plan]
  metrics:
    resolved: {event: done, field: resolved, kind: proportion, aggregate: last, window: 24h, goal: increase}
    cost: {event: done, field: cost, kind: mean, aggregate: sum, window: 2h, goal: decrease}
  primaryMetric: resolved
  guardrailMetrics: [cost]
