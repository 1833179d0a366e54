# The flag of docker-compose.yml. Its A/B test has no end, and its short windows give results within minutes.
flag:
  key: support_answer_model_route
  type: json
  owner: ai_platform
  variations:
    control: {modelRoute: support_model_a, promptVersion: support_v3, retrievalProfile: baseline}
    candidate: {modelRoute: support_model_b, promptVersion: support_v3, retrievalProfile: baseline}
    fallback: {modelRoute: support_model_a, promptVersion: support_v3, retrievalProfile: safe_fallback}
  assignment: {unit: conversation_id}
  rollback: {defaultVariation: fallback}
experiment:
  key: support_answer_model_route_2026_06
  states:
    - {state: ab, from: 2026-01-01T00:00:00Z}
  allocation: {control: 0.5, candidate: 0.5}
  minimumUnits: 2000
  attributes: [locale, plan]
  metrics:
    resolved: {event: support_conversation_outcome, field: resolvedWithoutEscalation, kind: proportion, aggregate: last, window: 10m, goal: increase}
    latency: {event: support_conversation_outcome, field: latencyMs, kind: quantile, quantile: 0.95, aggregate: each_weighted, window: 10m, goal: decrease}
    cost: {event: support_conversation_outcome, field: estimatedCost, kind: mean, aggregate: sum, window: 10m, goal: decrease}
  primaryMetric: resolved
  guardrailMetrics: [latency, cost]
  rollbackWhen:
    severe_quality_issue: {guardrails: [unsafe_answer, materially_wrong_answer], confirmed: true}
    telemetry_missing: {for: 10m}
    gross_harm: {unusable: true, latencyFactor: 3, costFactor: 3}
    unanswered_requests: {failed: true, cancelled: true, above: 0.05, window: 15m, minimumUnits: 50}
    latency_guardrail: {metric: latency, above: 4000, window: 15m, minimumUnits: 200}
    quality: {metric: resolved, worseBy: 0.03}
    spend: {metric: cost, worseBy: 10%}
    fallback_guardrail: {above: 0.05, window: 15m, minimumUnits: 200}
