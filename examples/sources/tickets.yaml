# A helpdesk's own topic in Avro, which knows nothing of experiments. It needs EVIDENCE_SCHEMA_REGISTRY_URL.
topic: helpdesk.tickets
format: avro
events:
  - kind: outcome
    where: {type: [closed, merged]}
    set: {event: task_done}  # the outcome in the file from `evidence init --unit conversation`
    fields:
      eventId: id  # of this record; a ticket's ID repeats when the ticket is closed again
      unitId: [ticket.conversation_id, ticket.id]
      timestamp: closed_at
      solved: {from: status, map: {solved: true, escalated: false}}
      cost: {from: cost_cents, times: 0.01}
      attributes.plan: account.plan
