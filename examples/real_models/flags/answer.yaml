# The same model with 4 and with 8 bits per weight. The times are for a trial: do not deploy them.
flag:
  key: answer
  type: string
  variations: {q4: smollm2-Q4_0, q8: smollm2-Q8_0}
  assignment: {unit: user}
  rollback: {defaultVariation: q4}
experiment:
  key: answer_8_bits
  owner: your_team
  cleanup: Stop the server of the variation that has lost
  control: q4
  offlineGate:
    correct: {goal: increase, margin: 0.05}
  release: {canary: 30%, canaryTime: 30s, test: 20m, finishAfter: 90s, automatic: [canary, ab, expand, finish]}
  allocation: {q4: 0.5, q8: 0.5}
  metrics:
    solved: {event: task_done, field: solved, kind: mean, aggregate: mean, goal: increase, window: 20s, margin: 0.05}
    latency: {event: ai_model_call, field: latencyMs, kind: mean, aggregate: mean, goal: decrease, window: 20s, margin: 500}
    # These models have no price, so tokens stand in for the cost.
    tokens: {event: ai_model_call, field: outputTokens, kind: mean, aggregate: mean, goal: decrease, window: 20s, margin: 50%}
  primaryMetric: solved
  guardrailMetrics: [latency, tokens]
  rollbackWhen:
    gross_harm: {unusable: true, latencyFactor: 3}
    failures: {failed: true, cancelled: true, above: 0.05, window: 5m, minimumUnits: 20}
    missing_telemetry: {for: 5m}
    # A fixed limit needs no control, so it also guards the winner when that has all users.
    slow: {metric: latency, above: 5000, window: 5m, minimumUnits: 50}
