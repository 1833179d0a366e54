# Track calls from Segment's Kafka destination. Its default mapping sends whole events as JSON, without a key.
topic: segment.events
events:
  # Segment's A/B testing spec.
  - kind: exposure
    where:
      type: track
      event: Experiment Viewed
      properties.experiment_name: [support_answer_model_route]  # those with a flag file; others are skipped
    set: {event: experiment_viewed, assignmentUnit: user}
    fields:
      eventId: messageId
      unitId: [userId, anonymousId]  # use the ID that your experiment assigns by
      timestamp: timestamp
      flagKey: properties.experiment_name
      variation: properties.variation_name
      attributes.locale: context.locale

  # The same as GrowthBook's guide spells it.
  - kind: exposure
    where: {type: track, event: Experiment Viewed, properties.experiment_name: null, properties.experimentId: [support_answer_model_route]}
    set: {event: experiment_viewed, assignmentUnit: user}
    fields:
      eventId: messageId
      unitId: [userId, anonymousId]
      timestamp: timestamp
      flagKey: properties.experimentId
      variation: properties.variationId
      attributes.locale: context.locale

  # One entry per event that a metric reads. It names no flag, so it counts for every flag of its user.
  - kind: outcome
    where: {type: track, event: Ticket Closed}
    set: {event: task_done}  # the outcome in the file from `evidence init`
    fields:
      eventId: messageId
      unitId: [userId, anonymousId]
      timestamp: timestamp
      solved: properties.resolved
