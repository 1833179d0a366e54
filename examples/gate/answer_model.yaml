# A release before its first traffic. results.csv has synthetic results of 300 evaluation cases.
flag:
  key: answer_model
  type: json
  owner: support_ai
  variations:
    control: {modelRoute: gpt-4.1, promptVersion: v3}
    candidate: {modelRoute: gpt-5-mini, promptVersion: v3}
  assignment: {unit: conversation_id}
experiment:
  key: answer_model_mini
  offlineGate:
    correct: {goal: increase, margin: 0.05}
    cost: {goal: decrease, margin: 20%}
  states:
    - {state: offline, from: 2026-05-18T00:00:00Z}
  metrics:
    solved: {event: ticket_closed, field: solved, kind: proportion, aggregate: last, window: 24h, goal: increase}
  primaryMetric: solved
  rollbackWhen:
    gross_harm: {unusable: true, latencyFactor: 3, costFactor: 3}
    unanswered_requests: {failed: true, cancelled: true, above: 0.05, window: 15m, minimumUnits: 50}
