# LiteLLM's standard logging payload: one record per attempt of a call. Prompts and answers are not mapped.
# Callers name the assignment in their request: metadata: {flagKey: …, variation: …, unitId: …}
# An agent adds userRequestId, with the same value in all calls for one request of a user. Make it a UUID, because a
# turn's number or a session's ID would merge requests. A router outside the proxy needs it too, or each of its
# retries and fallbacks is a request of its own.
# The names of the events and fields are those of the file from `evidence init`.
topic: litellm.logs

x-assigned: &assigned
  metadata.requester_metadata.flagKey: {not: null}
x-unpriced: &unpriced
  {<<: *assigned, cache_hit: {not: true}, response_cost: [0, null], prompt_tokens: {not: [0, null]}}
x-names: &names
  # A call that is logged twice counts once. The proxy's retries and fallbacks share this ID, but begin later.
  eventId: {from: litellm_call_id, append: startTime}
  unitId: metadata.requester_metadata.unitId
  flagKey: metadata.requester_metadata.flagKey
  variation: metadata.requester_metadata.variation
x-attempt: &attempt
  <<: *names
  timestamp: startTime
  traceId: trace_id
  # The trace cannot stand for the request: LiteLLM puts a session's ID there, if the caller has sent one.
  userRequestId: [metadata.requester_metadata.userRequestId, litellm_call_id]
x-ending: &ending
  <<: *names
  timestamp: endTime
  latencyMs: {from: endTime, minus: startTime, times: 1000}  # `response_time` ends at a stream's first token
  timeToFirstTokenMs: {from: completionStartTime, unless: endTime, minus: startTime, times: 1000}
  truncated:
    from: &reason [response.choices.0.finish_reason, response.stop_reason, response.incomplete_details.reason, response.status]
    map: {length: true, max_tokens: true, max_output_tokens: true}
    otherwise: false
  filtered: {from: *reason, map: {content_filter: true}, otherwise: false}
x-usage: &usage
  <<: *ending
  inputTokens: prompt_tokens
  cachedInputTokens: metadata.usage_object.prompt_tokens_details.cached_tokens
  outputTokens: completion_tokens
x-free: &free {event: ai_model_call, estimatedCost: 0, freeCall: true}
# The models that really cost nothing, as the log names them.
x-free-models: &free_models [our-free-model]

events:
  # With `models` in the flag file, an answer of another model counts as a fallback.
  - kind: exposure
    where: {<<: *assigned, status: {not: failure}}
    set: {event: model_called, assignmentUnit: user, failed: false}
    fields: {<<: *attempt, modelRoute: model}

  # A failure may be logged under the gateway's alias, which is no model.
  - kind: exposure
    where: {<<: *assigned, status: failure}
    set: {event: model_called, assignmentUnit: user, failed: true}
    fields:
      <<: *attempt
      modelRoute: {from: model, unless: model_group}
      errorType: [error_information.error_class, error_information.error_code]

  # A cache hit repeats the tokens of the stored answer, but is free.
  - kind: outcome
    where: {<<: *assigned, cache_hit: true}
    set: {<<: *free, modelCalls: 0, inputTokens: 0, cachedInputTokens: 0, outputTokens: 0}
    fields: *ending

  # A call with a price, even if its stream broke.
  - kind: outcome
    where: {<<: *assigned, cache_hit: {not: true}, response_cost: {not: [0, null]}}
    set: {event: ai_model_call, modelCalls: 1}
    fields: {<<: *usage, estimatedCost: response_cost}

  - kind: outcome
    where: {<<: *unpriced, model: *free_models}
    set: {<<: *free, modelCalls: 1}
    fields: *usage

  # LiteLLM also logs an unknown price as 0.
  - kind: outcome
    where: {<<: *unpriced, model: {not: *free_models}}
    set: {event: ai_model_call, modelCalls: 1}
    fields: *usage

  # A call without usage, such as a rate-limited call.
  - kind: outcome
    where: {<<: *assigned, cache_hit: {not: true}, response_cost: [0, null], prompt_tokens: [0, null]}
    set: {event: ai_model_call}
    fields: *ending
