# Evaluations from the Kafka exporter of GO Feature Flag. They say what was assigned, not what ran.
topic: go-feature-flag-events
events:
  - kind: exposure
    where:
      kind: feature
      key: [support_answer_model_route]  # the flags that have a flag file
      default: {not: true}  # true if the evaluation failed, and the caller's default was served
    set: {event: flag_evaluated, assignmentUnit: user}  # what your targeting key identifies
    fields:
      unitId: userKey
      timestamp: creationDate
      flagKey: key
      variation: variation
