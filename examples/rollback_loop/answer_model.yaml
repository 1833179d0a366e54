flag:
  key: answer_model
  type: string
  variations: {control: gpt-4o, candidate: gpt-4.1}
  assignment: {unit: conversation_id}
  rollback: {defaultVariation: control}
experiment:
  key: answer_model_test
  allocation: {control: 0.5, candidate: 0.5}
  metrics:  # the client publishes ai_model_call
    latency: {event: ai_model_call, field: latencyMs, kind: quantile, quantile: 0.95, aggregate: each_weighted, window: 1m, goal: decrease}
    cost: {event: ai_model_call, field: estimatedCost, kind: mean, aggregate: sum, window: 1m, goal: decrease}
  primaryMetric: cost
  guardrailMetrics: [latency]
  rollbackWhen:
    gross_harm: {unusable: true, latencyFactor: 3, costFactor: 3}
    spend: {metric: cost, worseBy: 10%}
    fallbacks: {above: 0.05, window: 5m, minimumUnits: 20}
    failures: {failed: true, cancelled: true, above: 0.05, window: 5m, minimumUnits: 20}
