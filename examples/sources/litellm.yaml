# LiteLLM's standard logging payload: one record per attempt of a call. Prompts and answers are not mapped.
# Callers name the assignment in their request: metadata: {flagKey: …, variation: …, unitId: …}
topic: litellm.logs
events:
  - kind: exposure
    where:
      metadata.requester_metadata.flagKey: {not: null}
    set: {event: model_called, assignmentUnit: conversation}
    fields:
      eventId: id
      unitId: metadata.requester_metadata.unitId
      timestamp: startTime
      flagKey: metadata.requester_metadata.flagKey
      variation: metadata.requester_metadata.variation
      modelRoute: model  # with `models` in the flag file, an answer of another model counts as a fallback
      failed: {from: status, map: {success: false, failure: true}}
      traceId: trace_id

  - kind: outcome
    where:
      metadata.requester_metadata.flagKey: {not: null}
      status: success
    set: {event: model_answered}
    fields:
      eventId: id
      unitId: metadata.requester_metadata.unitId
      timestamp: endTime
      flagKey: metadata.requester_metadata.flagKey
      variation: metadata.requester_metadata.variation
      cost: response_cost
      latencyMs: {from: response_time, times: 1000}  # of a stream: the time to its first token
      inputTokens: prompt_tokens
      outputTokens: completion_tokens
