# LiteLLM's standard logging payload: one record per attempt of a call. Prompts and answers are not mapped.
# Callers name the assignment in their request: metadata: {flagKey: …, variation: …, unitId: …}
# An agent adds userRequestId, with the same value in all calls for one request of a user. Make it a UUID, because a
# turn's number or a session's ID would merge requests.
# `id` is not used as eventId: it comes from the model server, and caches and some servers repeat it. The default, the
# record's position, is unique.
# The names of the events and fields are those of the file from `evidence init`.
topic: litellm.logs
events:
  - kind: exposure
    where:
      metadata.requester_metadata.flagKey: {not: null}
    set: {event: model_called, assignmentUnit: user}
    fields:
      unitId: metadata.requester_metadata.unitId
      timestamp: startTime
      flagKey: metadata.requester_metadata.flagKey
      variation: metadata.requester_metadata.variation
      modelRoute: model  # with `models` in the flag file, an answer of another model counts as a fallback
      failed: {from: status, map: {success: false, failure: true}}
      traceId: trace_id  # LiteLLM's own retries and fallbacks share it
      userRequestId: metadata.requester_metadata.userRequestId

  - kind: outcome
    where:
      metadata.requester_metadata.flagKey: {not: null}
      status: success
    set: {event: ai_model_call}
    fields:
      unitId: metadata.requester_metadata.unitId
      timestamp: endTime
      flagKey: metadata.requester_metadata.flagKey
      variation: metadata.requester_metadata.variation
      estimatedCost: response_cost
      latencyMs: {from: response_time, times: 1000}  # of a stream: the time to its first token
      modelCalls: {from: cache_hit, map: {true: 0}, otherwise: 1}  # a cache hit is free, and does not lack a price
      inputTokens: prompt_tokens
      outputTokens: completion_tokens
      truncated: {from: response.choices.0.finish_reason, map: {length: true}, otherwise: false}
      filtered: {from: response.choices.0.finish_reason, map: {content_filter: true}, otherwise: false}
