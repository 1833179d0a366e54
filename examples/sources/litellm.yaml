# LiteLLM's standard logging payload: one record per attempt of a call. Prompts and answers are not mapped.
# Callers name the assignment in their request: metadata: {flagKey: …, variation: …, unitId: …}
# An agent adds userRequestId, with the same value in all calls for one request of a user. Make it a UUID, because a
# turn's number or a session's ID would merge requests. Outside the proxy, callers that give LiteLLM a session's ID
# need it too.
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
  userRequestId: metadata.requester_metadata.userRequestId
# Outside the proxy, LiteLLM's retries and fallbacks share only the trace. In the proxy they share the call's ID, and
# the trace is a session's ID if the caller has sent one.
x-in-library: &in_library {<<: *assigned, metadata.user_api_key_request_route: null}
x-in-proxy: &in_proxy {<<: *assigned, metadata.user_api_key_request_route: {not: null}}
x-by-call: &by_call {userRequestId: [metadata.requester_metadata.userRequestId, litellm_call_id]}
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
  - &answer
    kind: exposure
    where: {<<: *in_library, status: {not: failure}}
    set: {event: model_called, assignmentUnit: user, failed: false}
    fields: &answer_fields {<<: *attempt, modelRoute: model}
  - {<<: *answer, where: {<<: *in_proxy, status: {not: failure}}, fields: {<<: [*by_call, *answer_fields]}}

  # A failure may be logged under the gateway's alias, which is no model.
  - &failure
    kind: exposure
    where: {<<: *in_library, status: failure}
    set: {event: model_called, assignmentUnit: user, failed: true}
    fields: &failure_fields
      <<: *attempt
      modelRoute: {from: model, unless: model_group}
      errorType: [error_information.error_class, error_information.error_code]
  - {<<: *failure, where: {<<: *in_proxy, status: failure}, fields: {<<: [*by_call, *failure_fields]}}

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
