# The flag: how a unit gets its variation, and what each variation runs.
flag:
  key: support_answer_model_route
  type: json
  owner: ai_platform
  variations:
    control:
      modelRoute: support_model_a
      promptVersion: support_v3
      retrievalProfile: baseline
    candidate:
      modelRoute: support_model_b
      promptVersion: support_v3
      retrievalProfile: baseline
    fallback:
      modelRoute: support_model_a
      promptVersion: support_v3
      retrievalProfile: safe_fallback
  assignment:
    unit: conversation_id
    eligibleSegment: paid_support_chat
    exclusions:
      - incident_accounts
      - regulated_accounts
  rollback:
    defaultVariation: fallback

# The experiment: what is measured, for how long, and when to roll back. A flag file without this block is valid:
# its events are joined with the default metric window and no metrics.
experiment:
  key: support_answer_model_route_2026_06
  owner: support_ai
  decisionDate: 2026-06-29
  cleanup: remove the losing route from the gateway, archive the flag
  states:                       # the stages of the release, with their start times
    - {state: internal, from: 2026-05-25T00:00:00Z}
    - {state: canary, from: 2026-06-01T00:00:00Z}
    - {state: ab, from: 2026-06-05T00:00:00Z}
    - {state: decision, from: 2026-06-29T00:00:00Z}
    - {state: cleanup, from: 2026-07-13T00:00:00Z}
  allocation: {control: 0.5, candidate: 0.5}
  minimumUnits: 2000            # per variation, before a readout may name a winner
  attributes: [locale, plan]    # the attributes of exposures that define segments
  metrics:
    resolved:
      {event: support_conversation_outcome, field: resolvedWithoutEscalation, kind: proportion, aggregate: last, window: 24h, goal: increase}
    human_correction:
      {event: support_conversation_outcome, field: humanCorrection, kind: proportion, aggregate: any, window: 24h, goal: decrease}
    latency:
      {event: support_conversation_outcome, field: latencyMs, kind: quantile, quantile: 0.95, aggregate: each_weighted, window: 1h, goal: decrease}
    cost:
      {event: support_conversation_outcome, field: estimatedCost, kind: mean, aggregate: sum, window: 24h, goal: decrease}
    reopened:                   # from the ticket system, which does not know the flag
      {event: ticket_reopened, kind: proportion, aggregate: happened, window: 24h, goal: decrease, margin: 0.02}
  primaryMetric: resolved
  guardrailMetrics: [human_correction, latency, cost, reopened]
  rollbackWhen:
    severe_quality_issue: {guardrails: [unsafe_answer, materially_wrong_answer], confirmed: true}
    telemetry_missing: {for: 10m}
    unanswered_requests: {failed: true, cancelled: true, above: 0.05, window: 15m, minimumUnits: 50}
    latency_guardrail: {metric: latency, above: 4000, window: 15m, minimumUnits: 200}
    fallback_guardrail: {above: 0.05, window: 15m, minimumUnits: 200}
    segment_harm: {attribute: plan, segments: [enterprise], metric: resolved, worseBy: 0.05, minimumUnits: 200}
    quality: {metric: resolved, worseBy: 0.03}
    gross_harm: {unusable: true, latencyFactor: 3, costFactor: 3}
  rollbackAction:
    immediate: set support_answer_model_route default to fallback
    scoped: exclude affected segment from candidate eligibility
    aftercare: preserve evidence, review traces, decide whether to restart
