# LiteLLM's standard logging payload: one record per attempt of a call. Prompts and answers are not mapped.
# Callers name the assignment in their request: metadata: {flagKey: …, variation: …, unitId: …}
# An agent adds userRequestId, with the same value in all calls for one request of a user. Make it a UUID, because a
# turn's number or a session's ID would merge requests. Outside the proxy, callers that give LiteLLM a session's ID
# need it too.
# A call without a flagKey is a request without a variation. If a client of ours records the same call, send that run's
# unitId and userRequestId, or the call counts twice.
# The names of the events and fields are those of the file from `evidence init`.
topic: litellm.logs

x-assigned: &assigned
  metadata.requester_metadata.flagKey: {not: null}
# The models that really cost nothing, as the log names them.
x-free-models: &free_models [our-free-model]
# The five kinds of bill. LiteLLM logs an unknown price as 0, and a cache hit with the tokens of the stored answer.
x-cached: &cached {cache_hit: true}
x-priced: &priced {cache_hit: {not: true}, response_cost: {not: [0, null]}}  # even if its stream broke
x-no-cost: &no_cost {cache_hit: {not: true}, response_cost: [0, null]}
x-of-free-model: &of_free_model {<<: *no_cost, prompt_tokens: {not: [0, null]}, model: *free_models}
x-unpriced: &unpriced {<<: *no_cost, prompt_tokens: {not: [0, null]}, model: {not: *free_models}}
x-no-usage: &no_usage {<<: *no_cost, prompt_tokens: [0, null]}  # such as a rate-limited call
x-names: &names
  # A call that is logged twice counts once. The proxy's retries and fallbacks share this ID, but begin later.
  eventId: {from: litellm_call_id, append: startTime}
  unitId: metadata.requester_metadata.unitId
x-flag: &flag
  flagKey: metadata.requester_metadata.flagKey
  variation: metadata.requester_metadata.variation
x-attempt: &attempt
  <<: *names
  timestamp: startTime
  traceId: trace_id
  userRequestId: metadata.requester_metadata.userRequestId
# Outside the proxy, LiteLLM's retries and fallbacks share only the trace. In the proxy they share the call's ID, and
# the trace is a session's ID if the caller has sent one.
x-in-library: &in_library {metadata.user_api_key_request_route: null}
x-in-proxy: &in_proxy {metadata.user_api_key_request_route: {not: null}}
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
  cacheWriteTokens: metadata.usage_object.cache_creation_input_tokens
  outputTokens: completion_tokens
  reasoningTokens: metadata.usage_object.completion_tokens_details.reasoning_tokens
x-cost: &cost {<<: *usage, estimatedCost: response_cost}
x-free: &free {estimatedCost: 0, freeCall: true, modelCalls: 1}
x-cache-hit: &cache_hit {<<: *free, modelCalls: 0, inputTokens: 0, cachedInputTokens: 0, cacheWriteTokens: 0, outputTokens: 0, reasoningTokens: 0}
x-error: &error [error_information.error_class, error_information.error_code]
x-unassigned: &unassigned
  metadata.requester_metadata.flagKey: null
x-logged: &logged {event: ai_unassigned_request, evidence.gateway: true}
x-request: &request
  <<: *attempt
  failed: {from: status, map: {failure: true}, otherwise: false}
  attributes.modelRoute: model
  attributes.errorType: *error

events:
  # With `models` in the flag file, an answer of another model counts as a fallback.
  - &answer
    kind: exposure
    where: {<<: [*assigned, *in_library], status: {not: failure}}
    set: {event: model_called, assignmentUnit: user, failed: false}
    fields: &answer_fields {<<: [*attempt, *flag], modelRoute: model}
  - {<<: *answer, where: {<<: [*assigned, *in_proxy], status: {not: failure}}, fields: {<<: [*by_call, *answer_fields]}}

  # A failure may be logged under the gateway's alias, which is no model.
  - &failure
    kind: exposure
    where: {<<: [*assigned, *in_library], status: failure}
    set: {event: model_called, assignmentUnit: user, failed: true}
    fields: &failure_fields
      <<: [*attempt, *flag]
      modelRoute: {from: model, unless: model_group}
      errorType: *error
  - {<<: *failure, where: {<<: [*assigned, *in_proxy], status: failure}, fields: {<<: [*by_call, *failure_fields]}}

  # The call outcome, for each kind of bill.
  - kind: outcome
    where: {<<: [*assigned, *cached]}
    set: {<<: *cache_hit, event: ai_model_call}
    fields: {<<: [*ending, *flag]}
  - kind: outcome
    where: {<<: [*assigned, *priced]}
    set: {event: ai_model_call, modelCalls: 1}
    fields: {<<: [*cost, *flag]}
  - kind: outcome
    where: {<<: [*assigned, *of_free_model]}
    set: {<<: *free, event: ai_model_call}
    fields: {<<: [*usage, *flag]}
  - kind: outcome
    where: {<<: [*assigned, *unpriced]}
    set: {event: ai_model_call, modelCalls: 1}
    fields: {<<: [*usage, *flag]}
  - kind: outcome
    where: {<<: [*assigned, *no_usage]}
    set: {event: ai_model_call}
    fields: {<<: [*ending, *flag]}

  # Without a flag, one event has the attempt and its bill. Each kind of bill needs a second entry for the proxy.
  - &cached_request
    kind: outcome
    where: {<<: [*unassigned, *in_library, *cached]}
    set: {<<: [*logged, *cache_hit]}
    fields: {<<: [*request, *ending]}
  - <<: *cached_request
    where: {<<: [*unassigned, *in_proxy, *cached]}
    fields: {<<: [*by_call, *request, *ending]}
  - &priced_request
    kind: outcome
    where: {<<: [*unassigned, *in_library, *priced]}
    set: {<<: *logged, modelCalls: 1}
    fields: {<<: [*request, *cost]}
  - <<: *priced_request
    where: {<<: [*unassigned, *in_proxy, *priced]}
    fields: {<<: [*by_call, *request, *cost]}
  - &of_free_model_request
    kind: outcome
    where: {<<: [*unassigned, *in_library, *of_free_model]}
    set: {<<: [*logged, *free]}
    fields: {<<: [*request, *usage]}
  - <<: *of_free_model_request
    where: {<<: [*unassigned, *in_proxy, *of_free_model]}
    fields: {<<: [*by_call, *request, *usage]}
  - &unpriced_request
    kind: outcome
    where: {<<: [*unassigned, *in_library, *unpriced]}
    set: {<<: *logged, modelCalls: 1}
    fields: {<<: [*request, *usage]}
  - <<: *unpriced_request
    where: {<<: [*unassigned, *in_proxy, *unpriced]}
    fields: {<<: [*by_call, *request, *usage]}
  - &no_usage_request
    kind: outcome
    where: {<<: [*unassigned, *in_library, *no_usage]}
    set: {<<: *logged}
    fields: {<<: [*request, *ending]}
  - <<: *no_usage_request
    where: {<<: [*unassigned, *in_proxy, *no_usage]}
    fields: {<<: [*by_call, *request, *ending]}
